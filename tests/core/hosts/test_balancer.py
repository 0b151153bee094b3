"""Runs the balancer against the replicated state, with exact reports of a given load."""

from typing import Any

import pytest
from attrs import evolve
from hypothesis import given
from hypothesis import strategies as st

from callboard.core.hosts import balancer
from callboard.core.hosts.balancer import CORE, LASTING_MS, History, Report, SlotLoads, plan_swaps
from callboard.core.state.commands import CommitHostBatch, Removal
from callboard.core.state.records import ResultCode
from callboard.core.state.slot_membership import SWAPS_MAX
from callboard.core.state.slot_records import Balance, HostMark, MoveCause, SlotSwap
from callboard.core.state.snapshot import decode_state, encode_state
from callboard.core.state.versions import Policy
from callboard.protos.convert import decode_usage
from callboard.protos.generated import host_pb2
from harness.seeded_bugs import BUGS, inject_bug
from spec.model.balancing import list_overloaded
from tests.support.fleet import KINDS, Fleet, Loads


def make_cpu_loads(*loads: float, step: int = 1) -> dict[int, int]:
    return {step * number: round(CORE * load) for number, load in enumerate(loads)}


WEIGHTS = st.lists(st.sampled_from([100, 100, 30, 250]), min_size=2, max_size=6)
SLOTS = st.integers(0, 31)
CROWDED = {"K": {0: 1, 2: 1, 4: 1, 6: 1}}
"""A load in which the first of two hosts has all four owned keys."""


@pytest.mark.slow
@given(
    weights=WEIGHTS,
    kinds=st.dictionaries(st.integers(3, 6), st.sets(st.sampled_from(KINDS), min_size=1).map(sorted).map(tuple)),
    marks=st.lists(st.sampled_from([HostMark("h1", cordoned=True), HostMark("h3", draining=True)]), max_size=2),
    loads=st.fixed_dictionaries(
        dict.fromkeys("AB", st.dictionaries(SLOTS, st.integers(0, CORE // 2)))
        | dict.fromkeys(("K", "K2"), st.dictionaries(SLOTS, st.integers(1, 4)))
        | dict.fromkeys(KINDS[4:], SLOTS.map(lambda slot: {slot: 1}))
    ),
)
def test_balancing_terminates(
    weights: list[int], kinds: dict[int, tuple[str, ...]], marks: list[HostMark], loads: Loads
) -> None:
    fleet = Fleet(*weights, kinds=kinds)
    fleet.add(CommitHostBatch(1, "n", marks=tuple(marks)))
    fleet.finish_handoffs()
    fleet.balance(loads)


@pytest.mark.catches("any_swap_is_accepted")
def test_endless_swapping_is_detected() -> None:
    with inject_bug(BUGS["any_swap_is_accepted"]), pytest.raises(AssertionError, match="BalancingEnds"):
        Fleet(100, 100).balance({"K": {0: 3}})


@pytest.mark.slow
@given(weights=WEIGHTS, slots=st.sets(st.integers(0, 127), min_size=2, max_size=60))
def test_keys_are_spread_by_host_weight(weights: list[int], slots: set[int]) -> None:
    fleet, loads = Fleet(*weights, slot_bits=7), {"K": dict.fromkeys(slots, 1)}
    fleet.balance(loads)
    assert not list_overloaded(fleet.sum(loads), dict(enumerate(weights, 1)))


def test_types_are_balanced_separately() -> None:
    fleet, loads = Fleet(100, 100), {"K": {0: 1, 2: 1}, "K2": {1: 1, 3: 1}}
    fleet.balance(loads)
    assert fleet.sum({"K": loads["K"]}) == fleet.sum({"K2": loads["K2"]}) == {1: 1, 2: 1}


def test_singletons_are_balanced_together() -> None:
    fleet, loads = Fleet(100, 100, 100, 100), {kind: {0: 1} for kind in KINDS[4:]}
    fleet.balance(loads)
    assert fleet.sum(loads) == dict.fromkeys((1, 2, 3, 4), 1)


def test_balance_mode_selects_whether_keys_and_cpu_are_balanced() -> None:
    loads = CROWDED | {"A": make_cpu_loads(0.4, 0.4, step=2)}
    causes = [{each.cause for each in Fleet(100, 100).plan(loads, mode)} for mode in Balance]
    assert causes == [set(), {MoveCause.KEYS}, {MoveCause.KEYS, MoveCause.CPU}]


@pytest.mark.parametrize(
    "loads",
    [
        pytest.param({"K": {0: 5}}, id="keys in one slot"),
        pytest.param({"A": make_cpu_loads(0.2, 0.2, step=2)}, id="not busy"),
        pytest.param({"A": make_cpu_loads(0.4, 0.3, 0.4, 0.3)}, id="near the mean"),
        pytest.param({"A": make_cpu_loads(0.3, 0.29, 0.3)}, id="would only reverse"),
        pytest.param({"A": make_cpu_loads(0.8, 0.1, step=2)}, id="one hot actor"),
    ],
)
def test_no_swap_without_benefit(loads: Loads) -> None:
    assert not Fleet(100, 100).plan(loads)


def test_overloaded_host_keeps_its_dominant_actor_and_sheds_the_others() -> None:
    assert {each.slot for each in Fleet(*[100] * 4).plan({"A": make_cpu_loads(0.6, 0.15, 0.15, step=4)})} == {4, 8}


def test_two_hot_actors_are_separated() -> None:
    assert len(Fleet(*[100] * 8).plan({"A": make_cpu_loads(0.46, 0.44, step=8)})) == 1


def test_idle_hosts_of_other_actor_types_cause_no_swaps() -> None:
    fleet = Fleet(*[100] * 6, kinds=dict.fromkeys(range(3, 7), ("B",)))
    assert not fleet.plan({"A": make_cpu_loads(*[0.05, 0.04] * 16), "B": {0: 1}})


def test_balancing_waits_for_handoffs_and_leases_of_removed_hosts() -> None:
    fleet = Fleet(100, 100, 100)
    fleet.add(fleet.swap(SlotSwap("A", 0, 1, MoveCause.OPERATOR, "")))
    loads = {"K": {0: 1, 3: 1, 6: 1}}
    assert not fleet.plan(loads)
    fleet.finish_handoffs()
    assert fleet.plan(loads)
    fleet.add(CommitHostBatch(1, "n", removals=(Removal("h3", 3),)))
    fleet.finish_handoffs()
    assert not fleet.plan(loads)


def test_balancing_waits_for_current_load_reports_from_all_hosts() -> None:
    fleet = Fleet(100, 100)
    reports = fleet.report(CROWDED)
    assert plan_swaps(fleet.namespace, reports)
    assert not plan_swaps(fleet.namespace, {1: reports[1]})
    assert not plan_swaps(fleet.namespace, reports | {2: evolve(reports[2], version=0)})


@pytest.mark.parametrize("loads", [CROWDED, {"A": make_cpu_loads(0.4, 0.4, step=2)}], ids=["keys", "cpu"])
def test_silent_host_blocks_balancing_only_of_its_actor_types(loads: Loads) -> None:
    fleet = Fleet(100, 100, 100, kinds={3: ("B", "K2")})
    reports = fleet.report({**loads, "K2": {0: 1, 3: 1, 6: 1}})
    del reports[3]
    assert {each.actor_type for each in plan_swaps(evolve(fleet.namespace, balance=Balance.CPU), reports)} == {*loads}


def test_host_load_includes_actor_types_that_cannot_be_balanced() -> None:
    fleet = Fleet(100, 100, 100, kinds={3: ("B",)})
    reports = fleet.report({"A": make_cpu_loads(0.4, 0.4, step=2), "B": {1: 8 * CORE // 10}})
    del reports[3]
    assert not plan_swaps(evolve(fleet.namespace, balance=Balance.CPU), reports)


@pytest.mark.parametrize("loads", [CROWDED, {"A": make_cpu_loads(0.4, 0.4, step=2)}], ids=["keys", "cpu"])
@pytest.mark.parametrize(
    ("rounds", "swaps"),
    [("111", True), ("11", False), ("11-11", False), ("11211", False), ("1???1", False), ("1?1?1", True)],
)
def test_only_sustained_imbalance_causes_swaps(loads: Loads, rounds: str, swaps: bool) -> None:
    # Each character of `rounds` is one round: host 1 or 2 has all load, "-" is no load, and "?" is no reports.
    fleet, history = Fleet(100, 100), History()
    reversed_loads = {kind: {slot + 1: load for slot, load in each.items()} for kind, each in loads.items()}
    reports = {"1": fleet.report(loads), "2": fleet.report(reversed_loads), "-": fleet.report({}), "?": {}}
    namespace = evolve(fleet.namespace, balance=Balance.CPU)
    *earlier, last = (plan_swaps(namespace, reports[each], history, LASTING_MS // 2) for each in rounds)
    assert (any(earlier), bool(last)) == (False, swaps)


def test_only_first_balancing_after_a_reassignment_skips_the_delay() -> None:
    fleet, history = Fleet(100, 100), History(reassigned={"A", "K"})
    namespace = evolve(fleet.namespace, balance=Balance.CPU)
    reports = fleet.report(CROWDED | {"K2": CROWDED["K"], "A": make_cpu_loads(0.4, 0.4, step=2)})
    assert {each.actor_type for each in plan_swaps(namespace, reports, history)} == {"K"}
    assert not plan_swaps(namespace, fleet.report({}), history)
    assert not plan_swaps(namespace, reports, history)


def test_balancing_creates_a_bounded_number_of_distinct_tables(monkeypatch: pytest.MonkeyPatch) -> None:
    fleet = Fleet(100, 100)
    monkeypatch.setattr(balancer, "TABLE_SLOTS_MAX", 3 * fleet.namespace.slots)
    fleet.balance(dict.fromkeys(KINDS[2:], CROWDED["K"]))
    assert len({id(each) for each in fleet.namespace.tables.values()}) == 3
    history = History(reassigned={*KINDS})
    reports = fleet.report({kind: {20: 1, 22: 1} for kind in ("K", "S4")})
    assert {each.actor_type for each in plan_swaps(fleet.namespace, reports, history)} == {"K"}, (
        "only K, which already has its own table, should be balanced"
    )
    assert history.unsplit == {"S4"}


def test_balancing_waits_until_hosts_agree_on_the_number_of_keys() -> None:
    fleet = Fleet(100, 100)
    newer, older = fleet.report({"K": dict.fromkeys(range(32), 1)}), fleet.report({"K": {0: 1, 1: 1}})
    assert not plan_swaps(fleet.namespace, {1: newer[1], 2: older[2]})


def test_load_reported_for_slots_of_another_host_is_ignored() -> None:
    fleet = Fleet(100, 100)
    lie = Report(fleet.namespace.version.wire, {"K": SlotLoads(4, {1: 2, 3: 2}), "unknown": SlotLoads(9, {0: 9})})
    assert not plan_swaps(fleet.namespace, fleet.report({}) | {1: lie})


def test_swaps_per_balancing_round_are_bounded() -> None:
    fleet = Fleet(100, 100, slot_bits=10)
    crowded = dict.fromkeys(range(0, 1024, 2), 1) | {1: 1}
    assert len(fleet.plan({"K": crowded})) == SWAPS_MAX


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"slots": [1], "loads": []}, "1 slots and 0 loads"),
        ({"slots": [1] * 33, "loads": [0] * 33}, "the limit is 32"),
        ({"slots": [16], "loads": [0]}, "names slot 16"),
        ({"slots": [1], "loads": [5]}, "has total 0"),
    ],
)
def test_invalid_load_report_is_rejected(fields: dict[str, Any], error: str) -> None:
    with pytest.raises(ValueError, match=error):
        decode_usage(host_pb2.Usage(cpu=[host_pb2.SlotLoads(actor_type="A", **fields)]), 16)


def test_load_report_with_too_many_actor_types_is_rejected() -> None:
    with pytest.raises(ValueError, match="1001 actor types; the limit is 1000"):
        decode_usage(host_pb2.Usage(keys=[host_pb2.SlotLoads()], cpu=[host_pb2.SlotLoads()] * 1000), 16)


def test_swap_starts_a_handoff() -> None:
    fleet = Fleet(100, 100)
    before = fleet.namespace
    fleet.add(fleet.swap(SlotSwap("A", 0, 1, MoveCause.OPERATOR, "why")))
    after = fleet.namespace
    assert (after.version, after.tables["A"].owners[:3]) == (before.version.next(), (2, 1, 1))
    assert after.grants["A"].pending == {0: (1,), 1: (2,)}
    assert after.grants["A"].fences[:3] == (before.fence + 1, before.fence + 1, before.fence)
    assert after.tables["B"] is before.tables["B"]
    assert [(each.giver, each.taker, each.swap.reason) for each in after.moves] == [("h1", "h2", "why")]
    assert decode_state(encode_state(fleet.state)) == fleet.state


@pytest.mark.parametrize(
    ("swaps", "error"),
    [
        ([], "0 swaps"),
        ([("A", 0, 1)] * (SWAPS_MAX + 1), f"1 to {SWAPS_MAX}"),
        ([("unknown", 0, 1)], "no member hosts"),
        ([("A", 0, 32)], "not within 0 to 31"),
        ([("A", -1, 0)], "not within 0 to 31"),
        ([("A", 0, 1), ("A", 3, 1)], "repeated"),
        ([("A", 0, 3)], "same owner"),
        ([("A", 0, 2)], "no owner that may receive"),
    ],
)
def test_invalid_swaps_are_rejected(swaps: list[tuple[str, int, int]], error: str) -> None:
    fleet = Fleet(100, 100, 100)
    fleet.add(CommitHostBatch(1, "n", marks=(HostMark("h3", cordoned=True),)))
    fleet.assert_rejected(
        fleet.swap(*(SlotSwap(*each, MoveCause.KEYS, "") for each in swaps)), ResultCode.INVALID, error
    )


def test_outdated_swap_is_rejected() -> None:
    fleet = Fleet(100, 100)
    command = fleet.swap(*fleet.plan(CROWDED))
    fleet.add(command)
    fleet.assert_rejected(command, ResultCode.CONFLICT, "the table changed")


def test_eventual_policy_has_no_swaps() -> None:
    fleet = Fleet(100, 100, policy=Policy.EVENTUAL)
    assert fleet.namespace.balance is Balance.OFF
    fleet.assert_rejected(fleet.swap(SlotSwap("A", 0, 1, MoveCause.OPERATOR, "")), ResultCode.INVALID, "two hosts")
