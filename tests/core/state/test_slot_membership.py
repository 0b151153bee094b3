"""Tests how batches change a namespace's members, tables, grants and fencing tokens.

`tests/properties/reference/table_machine.py` compares all of this with a model.
"""

import pytest
from attrs import evolve
from hypothesis import given
from hypothesis import strategies as st

from callboard.core.state import slot_membership
from callboard.core.state.commands import (
    CommitHostBatch,
    ConfirmClear,
    CreateHostNamespace,
    FenceSpan,
    RaiseFences,
    RaiseGeneration,
    Removal,
    RemoveTombstones,
    SlotSpan,
)
from callboard.core.state.records import ResultCode
from callboard.core.state.slot_assignment import Candidate, assign, empty_table
from callboard.core.state.slot_records import EARLIER_HOSTS, HostMark, SlotGrants, slot_of
from callboard.core.state.versions import Policy
from spec.model.exclusive import Server
from tests.support.leader_driver import record
from tests.support.log_driver import Log, LogDriver
from tests.support.models import agree_on_grants, as_member

SLOTS = 16


# ---- owners


@given(st.lists(st.sampled_from([50, 100, 300]), min_size=1, max_size=7))
def test_a_successor_takes_exactly_its_predecessors_slots(weights: list[int]) -> None:
    hosts = [Candidate(number, weight, cordoned=False, draining=False) for number, weight in enumerate(weights, 1)]
    before = assign(empty_table(64), hosts, 1, {}, joined=True)
    after = assign(before, [*hosts[1:], evolve(hosts[0], incarnation=50)], 9, {1: 50}, joined=False)
    assert list(after.owners) == [50 if owner == 1 else owner for owner in before.owners]


@pytest.mark.parametrize("mark", [HostMark("g", cordoned=True), HostMark("g", draining=True), HostMark("g", weight=1)])
def test_host_regains_slots_when_cordon_drain_or_weight_is_reset(mark: HostMark) -> None:
    log = LogDriver()
    log.batch(*(record(name) for name in "abcdefg"), marks=(mark,))
    assert log.incarnation("g") not in log.owners()
    log.batch(marks=(HostMark("g"),))
    assert log.owners().count(log.incarnation("g")) == SLOTS // 7


def test_no_host_exceeds_its_rounded_up_share() -> None:
    log = LogDriver()
    log.batch(record("strong", weight=1000), *(record(name) for name in "abcdefghij"))
    assert log.owners().count(log.incarnation("strong")) == SLOTS // 2


def test_cordon_or_drain_raises_table_version_only_if_slots_move() -> None:
    log = LogDriver()
    log.batch(record("a", "A", "B"), record("b", "A"))
    codes = [log.batch(marks=(mark,)).code for mark in (HostMark("b", cordoned=True), HostMark("b", draining=True))]
    assert codes == [ResultCode.UNCHANGED, ResultCode.OK]


def test_departure_of_host_without_slots_moves_nothing() -> None:
    # After the departure, host a has 7 slots although its fair share is 8.
    log = LogDriver()
    log.batch(record("idle"), marks=(HostMark("idle", cordoned=True),))
    assert log.namespace.grants["cart"] == SlotGrants((0,) * SLOTS), "a slot that never had an owner has a grant"
    log.batch(record("b", weight=56), record("c", weight=44), record("leaves", weight=1))
    log.batch(record("a"))
    before = log.namespace
    assert log.owners().count(log.incarnation("a")) == 7
    log.batch(removed="leaves")
    assert (log.namespace.tables, log.namespace.fence) == (before.tables, before.fence)


# ---- members


def test_a_late_removal_removes_no_other_incarnation() -> None:
    log = LogDriver()
    log.batch(record("a"), record("a", process="p2"))
    late = CommitHostBatch(1, "shop", removals=(Removal("a", 1), Removal("stranger", 2)))
    assert log.add(late).code is ResultCode.UNCHANGED


@pytest.mark.parametrize(("policy", "waits_for"), [(Policy.EXCLUSIVE, [EARLIER_HOSTS]), (Policy.EVENTUAL, [])])
def test_only_exclusive_policy_waits_for_leases_of_former_generation(policy: Policy, waits_for: list[str]) -> None:
    log = Log(RaiseGeneration(1), CreateHostNamespace("shop", policy, 4))
    assert [each.name for each in log.state.host_namespaces["shop"].tombstones.values()] == waits_for
    assert log.state.next_incarnation == 1 + len(waits_for), "the tombstone's incarnation number was not reserved"


def test_members_are_found_by_incarnation() -> None:
    log = LogDriver()
    log.batch(*(record(name) for name in "abc"))
    members = log.namespace.members
    assert [log.namespace.find_member(number) for number in range(1, 5)] == [*(members[name] for name in "abc"), None]


# ---- actor types


@pytest.mark.parametrize("policy", [Policy.EXCLUSIVE, Policy.EVENTUAL])
def test_unserved_actor_types_make_room_for_new_ones(policy: Policy, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slot_membership, "ACTOR_TYPES_PER_NAMESPACE_MAX", 3)
    exclusive = policy is Policy.EXCLUSIVE
    log, model = LogDriver(policy), Server(SLOTS, one_store=exclusive, kinds_max=3)

    def join(name: str, *kinds: str) -> str:
        host = record(name, *kinds)
        assert log.batch(host).succeeded
        model.batch([(name, as_member(host))])
        assert log.namespace.tables.keys() == model.kinds
        if exclusive:
            agree_on_grants(log.namespace, model)
        return "".join(log.namespace.tables)

    join("stays", "S")
    for name, kinds, others, known in (("a", "AB", "C", "ABS"), ("b", "C", "DE", "CS"), ("c", "A", "DE", "ACS")):
        assert join(name, *kinds) == known
        incarnation = log.incarnation(name)
        assert log.batch(record("next", *others), removed=name).code is ResultCode.LIMIT
        log.batch(removed=name)
        model.batch([], [(name, incarnation)])
        if exclusive:
            assert log.batch(record("next", *others)).code is ResultCode.LIMIT, (
                "an actor type was dropped while its host's lease may be valid"
            )
            log.add(RemoveTombstones("shop", (incarnation,)))
            model.remove_tombstones(incarnation)


def test_types_share_table_after_partial_handoff() -> None:
    """Actor types with the same hosts must share one table, so that each change is computed once, not once per type."""
    log = LogDriver()
    for name in "ab":
        log.batch(record(name, "A", "B"))
    log.add(ConfirmClear("shop", (SlotSpan("A", 0, SLOTS, log.namespace.version.wire),)))
    log.batch(record("c", "A", "B"))
    assert log.namespace.tables["A"] is log.namespace.tables["B"]
    assert log.namespace.grants["A"] != log.namespace.grants["B"]


def test_fencing_tokens_rise_only_for_current_grants() -> None:
    log = LogDriver()
    log.batch(record("a", *"ABCD"))
    named = ("A", 1, 1), ("B", 1, 1), ("C", 0, 1), ("D", 1, 0)
    log.add(RaiseFences("shop", tuple(FenceSpan(kind, 0, 1, since, fence) for kind, since, fence in named)))
    assert [each.fences[0] for each in log.namespace.grants.values()] == [2, 2, 1, 1]
    assert log.namespace.grants["A"] is log.namespace.grants["B"]


# ---- slots of actors


def test_the_actor_to_slot_mapping_is_stable() -> None:
    """State and reminders are looked up by slot, so hosts of different releases must compute the same slots."""
    assert [slot_of("Cart", "alice", bits) for bits in (4, 10, 16)] == [9, 583, 37313]
    assert slot_of("", "", 16) == 10078
    assert slot_of("Cart\ud800", "\udfff", 16) == 56945
