"""Tests that slots return to a name, and the record of past owners. The table machine compares both with the model."""

from collections import Counter
from itertools import count, pairwise, permutations

import pytest
from attrs import evolve

from callboard.core.hosts.balancer import list_restarting
from callboard.core.state import owner_history
from callboard.core.state.commands import (
    CommitHostBatch,
    CreateHostNamespace,
    RaiseFeatureLevel,
    Removal,
    RemoveTombstones,
    SwapSlots,
    TakeStore,
    encoded_bytes,
)
from callboard.core.state.feature_levels import SHARDS_LEVEL
from callboard.core.state.loans import RETURN_S
from callboard.core.state.owner_history import iter_owner_steps
from callboard.core.state.slot_records import (
    AutoDrain,
    Cause,
    HostFault,
    HostMark,
    HostNamespace,
    HostRecord,
    MoveCause,
    OwnerCause,
    SlotSwap,
)
from callboard.core.state.snapshot import decode_state, encode_state
from callboard.core.state.versions import Policy
from tests.support.log_driver import Log

SLOTS = 64


class Hosts(Log):
    """The hosts of two actor types. They joined one by one, a long time ago. Each batch takes a second."""

    def __init__(self, names: str = "abcd", level: int = SHARDS_LEVEL) -> None:
        super().__init__(RaiseFeatureLevel(1, level), CreateHostNamespace("n", Policy.EXCLUSIVE, 6))
        self.now_s, self._processes = 1000, count()
        for name in names:
            self.join(name)
        self.now_s += 1000

    @property
    def namespace(self) -> HostNamespace:
        return self.state.host_namespaces["n"]

    @property
    def owners(self) -> list[str]:
        names = {member.incarnation: name for name, member in self.namespace.members.items()}
        return [names.get(owner, "") for owner in self.namespace.tables["T"].owners]

    def batch(self, **changes: object) -> None:
        self.now_s += 1
        assert self.add(CommitHostBatch(1, "n", at_s=self.now_s, **changes)).succeeded  # type: ignore[arg-type]

    def join(self, name: str) -> None:
        self.batch(upserts=(HostRecord(name, f"{name}:1", ("T", "U"), f"p{next(self._processes)}"),))

    def begin_leaving(self, name: str) -> None:
        self.batch(upserts=(evolve(self.namespace.members[name].host, leaving=True),))

    def remove(self, name: str, cause: Cause = Cause.SILENT) -> None:
        incarnation = self.namespace.members[name].incarnation
        self.batch(removals=(Removal(name, incarnation, cause),))
        self.add(RemoveTombstones("n", (incarnation,)))

    def list_causes(self) -> set[tuple[str, OwnerCause, str]]:
        step = next(iter_owner_steps(self.namespace, "T"))
        assert (step.at_s, step.fence) == (self.now_s, self.namespace.fence)
        return {(each.name, each.cause, each.detail) for each in step.losses}


@pytest.mark.parametrize("names", ["abcd", "abcdefg"])
def test_rolling_restart_moves_each_slot_twice_and_ends_where_it_began(names: str) -> None:
    hosts = Hosts(names)
    home = hosts.owners
    for name in names:
        if name != "c":
            hosts.begin_leaving(name)
        hosts.remove(name)
        hosts.state = decode_state(encode_state(hosts.state))
        hosts.join(name)
        assert hosts.owners == home
    steps = [step for step in iter_owner_steps(hosts.namespace, "T") if step.at_s > 2000]
    assert Counter(slot for step in steps for each in step.losses for slot in each.slots) == Counter(
        [*range(SLOTS)] * 2
    )
    assert hosts.namespace.tables["T"] is hosts.namespace.tables["U"]
    assert not hosts.namespace.loans


def test_full_stop_ends_where_it_began_in_any_order() -> None:
    for order in permutations("abcd"):
        hosts = Hosts()
        home = hosts.owners
        for name in "abcd":
            hosts.remove(name)
        for name in order:
            hosts.join(name)
        assert hosts.owners == home, order


@pytest.mark.parametrize("is_graceful", [False, True])
@pytest.mark.parametrize("order", ["abcd", "dcba"])
def test_rolling_restart_ends_where_it_began_if_a_return_shares_its_batch_with_a_departure(
    order: str, *, is_graceful: bool
) -> None:
    hosts = Hosts()
    home = hosts.owners
    hosts.remove(order[0])
    for returning, departing in pairwise(order):
        record, member = HostRecord(returning, f"{returning}:1", ("T", "U"), "new"), hosts.namespace.members[departing]
        if is_graceful:
            hosts.batch(upserts=(record, evolve(member.host, leaving=True)))
            hosts.remove(departing, Cause.LEFT)
        else:
            hosts.batch(upserts=(record,), removals=(Removal(departing, member.incarnation, Cause.CRASHED),))
    hosts.join(order[-1])
    assert hosts.owners == home


def test_host_gets_back_what_it_inherited_from_one_that_is_gone() -> None:
    hosts = Hosts("abcde")
    hosts.remove("a")
    home = hosts.owners
    hosts.remove("b")
    hosts.join("b")
    assert hosts.owners == home


def test_slots_return_when_a_drain_ends() -> None:
    hosts = Hosts()
    home = hosts.owners
    hosts.batch(marks=(HostMark("b", draining=True),))
    hosts.join("b")  # a restart during the drain
    assert "b" not in hosts.owners
    hosts.batch(marks=(HostMark("b"),))
    assert hosts.owners == home


@pytest.mark.parametrize(("away_s", "returns"), [(RETURN_S, True), (RETURN_S + 1, False), (-RETURN_S - 1, False)])
def test_loan_lasts_ten_minutes(away_s: int, returns: bool) -> None:
    hosts = Hosts()
    home = hosts.owners
    hosts.remove("a")
    hosts.now_s += away_s - 1
    hosts.join("a")
    assert (hosts.owners == home) == returns


def test_names_that_never_return_get_the_owners_of_level_2_in_bounded_space() -> None:
    fleets = Hosts(), Hosts(level=2)
    names = [*"abcd", *(f"n{number}" for number in range(60))]
    for old, new in zip(names, names[4:], strict=False):
        for hosts in fleets:
            hosts.remove(old)
            hosts.join(new)
        assert fleets[0].namespace.tables == fleets[1].namespace.tables
        assert sum(len(loan.slots) for loan in fleets[0].namespace.loans["T"]) <= 2 * SLOTS
    assert not fleets[1].namespace.loans
    assert not fleets[1].namespace.owner_history.steps


def test_balancer_expects_a_host_back_until_it_is_removed_replaced_or_late() -> None:
    def lose_host() -> Hosts:
        hosts = Hosts()
        hosts.remove("a")
        assert list_restarting(hosts.namespace, hosts.now_s + RETURN_S) == {"T", "U"}
        return hosts

    late, back, replaced, acknowledged, removed, surged = (*(lose_host() for _ in range(4)), Hosts(), Hosts())
    late.now_s += RETURN_S + 1
    back.join("a")
    replaced.join("e")
    acknowledged.batch(removals=(Removal("a", 1),))
    removed.remove("a", Cause.REMOVED)
    surged.join("e")
    surged.remove("a", Cause.LEFT)
    for hosts in (late, back, replaced, acknowledged, removed, surged):
        assert not list_restarting(hosts.namespace, hosts.now_s)


def test_record_names_the_cause_of_each_move() -> None:
    hosts = Hosts("")
    hosts.join("a")
    assert hosts.list_causes() == {("", OwnerCause.UNOWNED, "")}
    hosts.join("b")
    assert hosts.list_causes() == {("a", OwnerCause.EVENED_OUT, "")}
    hosts.join("b")
    assert hosts.list_causes() == {("b", OwnerCause.REPLACED, "")}
    hosts.batch(drains=(AutoDrain("b", HostFault.APPLICATION),))
    assert hosts.list_causes() == {("b", OwnerCause.FAULT, "application")}
    hosts.batch(drains=(AutoDrain("b", HostFault.APPLICATION, is_active=False),))
    assert hosts.list_causes() == {("a", OwnerCause.RETURNED, "")}
    hosts.batch(marks=(HostMark("a", draining=True),))
    assert hosts.list_causes() == {("a", OwnerCause.DRAINED, "")}
    hosts.batch(marks=(HostMark("a"),))
    swap = SlotSwap("T", 0, SLOTS - 1, MoveCause.CPU, "why")
    hosts.add(SwapSlots("n", hosts.namespace.version.wire, (swap,), hosts.now_s))
    assert hosts.list_causes() == {(name, OwnerCause.CPU, "why") for name in "ab"}
    assert hosts.namespace.owner_history.steps[-1].actor_types == ("T",)
    hosts.begin_leaving("a")
    assert hosts.list_causes() == {("a", OwnerCause.SHUTTING_DOWN, "")}
    hosts.remove("b", Cause.CRASHED)
    assert hosts.list_causes() == {("b", OwnerCause.CRASHED, "")}
    hosts.join("c")
    hosts.add(TakeStore("n", hosts.now_s))
    assert hosts.list_causes() == {("c", OwnerCause.REMOVED, "")}


def test_imported_table_may_name_an_unknown_owner() -> None:
    hosts = Hosts()
    members = {name: member for name, member in hosts.namespace.members.items() if name != "a"}
    hosts.state = evolve(hosts.state, host_namespaces={"n": evolve(hosts.namespace, members=members)})
    hosts.join("e")
    assert hosts.list_causes() == {("", OwnerCause.UNOWNED, "")}


def test_every_cause_of_a_departure_or_swap_can_be_recorded() -> None:
    assert {*Cause, *MoveCause} <= {*OwnerCause}


def test_record_is_bounded_and_says_where_it_begins(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(owner_history, "HISTORY_BYTES", 2000)
    hosts = Hosts()
    assert hosts.namespace.owner_history.begins_s == 1001
    for _ in range(40):
        hosts.join("a")
    history = hosts.namespace.owner_history
    assert 1800 < history.size == sum(map(encoded_bytes, history.steps)) <= 2000
    assert history.begins_s == history.steps[0].at_s - 1
