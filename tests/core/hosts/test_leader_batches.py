"""Tests how a leader batches host changes, retries rejected batches and limits command size."""

from itertools import pairwise

import pytest
from attrs import evolve

from callboard.core.hosts.joins import Joins
from callboard.core.hosts.leader import INSTALL_TICKS, STORE_TAKEOVERS_MAX
from callboard.core.hosts.leader_events import LeaderLimits, ProposalDone
from callboard.core.hosts.liveness import BLACKOUT_TIMEOUTS
from callboard.core.hosts.messages import SlotRun
from callboard.core.state.commands import (
    LATEST_S,
    CommitHostBatch,
    ConfirmClear,
    EntryBudget,
    RemoveTombstones,
    SlotSpan,
    encoded_bytes,
)
from callboard.core.state.records import NAME_LENGTH_MAX, CommandResult, ResultCode
from callboard.core.state.slot_membership import REASON_LENGTH_MAX
from callboard.core.state.slot_records import EARLIER_HOSTS, HostMember, HostRecord, StoreOwnership
from tests.support.leader_driver import NAME, SETTINGS, LeaderDriver, list_pending_slots, record, set_up_two_hosts
from tests.support.store_owners import host as host_with_store

TICK_MS = SETTINGS.tick_ms
HOST = HostRecord("h", "h:1", ("T",), "p")


def make_host(name: str) -> HostRecord:
    return evolve(HOST, name=name)


def queue_joins(*names: str, items: int = 100) -> Joins:
    joins = Joins(items)
    for stream_id, name in enumerate(names, start=1):
        assert joins.add(make_host(name), stream_id) is None
    return joins


def next_batch(joins: Joins, bytes_max: int = 1 << 20) -> tuple[HostRecord, ...]:
    """Return the hosts of the next batch, whose command has room for `bytes_max` bytes."""
    return joins.next_batch(EntryBudget(bytes_max), removed=())


def join_names(batch: tuple[HostRecord, ...]) -> str:
    return "".join(each.name for each in batch)


def test_rejected_batch_is_retried_per_host() -> None:
    joins = queue_joins("a", "b", "c")
    assert join_names(next_batch(joins)) == "abc"
    assert joins.on_rejected() is None
    assert join_names(next_batch(joins)) == "a"
    joins.settle({"a": HostMember(make_host("a"), 1)})
    joins.on_committed()
    assert join_names(next_batch(joins)) == "b"
    assert joins.on_rejected() == 2
    joins.forget_stream(2)
    assert join_names(next_batch(joins)) == "c"
    joins.settle({"c": HostMember(make_host("c"), 3)})
    joins.on_committed()
    for stream_id, name in enumerate("xyz", start=10):
        joins.add(make_host(name), stream_id)
    assert join_names(next_batch(joins)) == "xyz"
    assert joins.on_rejected() is None
    assert join_names(next_batch(joins)) == "x"


def test_joins_are_batched_again_after_being_retried_individually() -> None:
    joins, tried = queue_joins("a", "b", "c"), []
    next_batch(joins)
    joins.on_rejected()
    for waiting in ("de", "f", "gh"):
        for name in waiting:
            joins.add(make_host(name), ord(name))
        while len(joins):
            tried.append(join_names(next_batch(joins)))
            joins.forget_stream(joins.on_rejected() or 0)
    assert tried == ["a", "b", "c", "de", "d", "e", "f", "gh", "g", "h"]


def test_the_record_of_former_processes_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("callboard.core.hosts.joins.FORMER_PROCESSES_MAX", 2)
    joins, process = Joins(9), [evolve(HOST, process=f"p{number}") for number in range(5)]
    memberships = [{}, *({"h": HostMember(each, number)} for number, each in enumerate(process[:4], start=1)), {}]
    former = []
    for before, after in pairwise(memberships):
        joins.follow(before, after)
        joins.follow(after, after)
        former.append([number for number, each in enumerate(process) if joins.was_member(each)])
    assert former == [[], [0], [0, 1], [1, 2], [2, 3]]
    joins.follow({"h": HostMember(process[4], 5)}, {"h": HostMember(evolve(process[4], weight=7), 5)})
    assert not joins.was_member(process[4]), "an updated member was recorded as a former process"
    joins.follow(memberships[3], {})
    joins.follow(memberships[2], {})
    assert joins.was_member(process[2]), "a process that was recorded again did not count as recent"


# ---- batches of a leader


@pytest.mark.parametrize("they_install", [True, False])
def test_next_batch_waits_for_hosts_to_install_table(they_install: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader must pace membership changes, so that hosts do not get tables faster than they can install them."""
    monkeypatch.setattr("callboard.core.hosts.liveness.LAGGING_IGNORED", 2)
    driver, hosts = LeaderDriver(), range(1, 7)
    for number in hosts:
        driver.hello(number, record(f"host-{number}"))
    driver.at(driver.now_ms + TICK_MS)
    batch_ms = driver.now_ms
    driver.commit_all()
    assert len(driver.namespace.members) == len(hosts)
    driver.hello(99, record("late"))
    driver.at(driver.now_ms + TICK_MS)
    assert not driver.proposed(CommitHostBatch)
    if they_install:
        for member in list(driver.namespace.members.values())[: len(hosts) // 2]:
            driver.renew(int(member.name[5:]), member.incarnation, 1)
    else:
        while not driver.proposed(CommitHostBatch):
            due_ms = driver.protocol.next_deadline_ms()
            assert due_ms is not None
            driver.at(due_ms)
        assert driver.now_ms == batch_ms + INSTALL_TICKS * TICK_MS
    assert driver.proposed(CommitHostBatch)


def test_other_commits_do_not_interrupt_per_host_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("callboard.core.state.slot_membership.ACTOR_TYPES_PER_NAMESPACE_MAX", 2)
    driver = LeaderDriver()
    leaving = [(stream_id, driver.join(stream_id, record(name))) for stream_id, name in enumerate("wxyz", start=1)]
    driver.hello(9, record("b"))
    for stream_id, name in enumerate("cdef", start=11):
        driver.hello(stream_id, record(name))
    driver.hello(20, record("g", "cart", "x", "y"))
    driver.commit()
    sizes, removed_tombstones = [], 0
    for _ in range(12):
        driver.at(driver.now_ms + TICK_MS)
        while driver.proposals:
            command = next(iter(driver.proposals.values()))
            if isinstance(command, CommitHostBatch) and command.upserts:
                sizes.append(len(command.upserts))
            removed_tombstones += isinstance(command, RemoveTombstones)
            driver.commit()
        if leaving and sizes:
            driver.deregistration(*leaving.pop())
    assert removed_tombstones == 4
    assert sizes == [5, 1, 1, 1, 1, 1]
    for stream_id, name in enumerate("hij", start=31):
        driver.hello(stream_id, record(name))
    driver.commit()
    driver.at(driver.now_ms + TICK_MS)
    assert len(driver.proposed(CommitHostBatch)[0].upserts) == 2, "batching did not resume"


def test_repeatedly_rejected_hosts_do_not_block_evictions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("callboard.core.state.slot_membership.ACTOR_TYPES_PER_NAMESPACE_MAX", 1)
    driver = LeaderDriver()
    driver.join(1, record("a"))
    driver.now_ms += SETTINGS.failure_timeout_ms
    driver.hello(2, record("b", "order"))
    assert driver.commit().code is ResultCode.LIMIT
    assert driver.closed() == [(2, "RESOURCE_EXHAUSTED")]
    driver.hello(3, record("b", "order"), connection=2)
    driver.at(driver.now_ms + TICK_MS)
    assert driver.commit().succeeded
    assert not driver.namespace.members


def test_removals_are_retried_without_joins_after_a_rejected_batch() -> None:
    joins, removed = queue_joins("a"), {("z", "p")}
    assert join_names(joins.next_batch(EntryBudget(1 << 20), removed)) == "a"
    for end in (joins.on_committed, joins.on_rejected):
        assert joins.on_rejected() == 1
        assert join_names(joins.next_batch(EntryBudget(1 << 20), removed)) == ""
        end()
        assert join_names(joins.next_batch(EntryBudget(1 << 20), removed)) == "a"


def test_rejection_of_disconnected_host_closes_no_stream() -> None:
    driver = LeaderDriver()
    driver.hello(1, record("a"))
    driver.end(1)
    assert driver.event(ProposalDone(1, CommandResult(ResultCode.LIMIT))) == []


def test_batch_removals_and_reasons_are_bounded() -> None:
    driver = LeaderDriver(limits=LeaderLimits(batch_items_max=3))
    names = [letter * 100 for letter in "abcd"]
    joined = [driver.join(stream_id, record(name)) for stream_id, name in enumerate(names, start=1)]
    driver.at(driver.now_ms + BLACKOUT_TIMEOUTS * SETTINGS.failure_timeout_ms)
    (batch,) = driver.proposed(CommitHostBatch)
    assert [each.incarnation for each in batch.removals] == joined[:3]
    assert len(batch.reason) == REASON_LENGTH_MAX
    assert driver.commit().succeeded


# ---- commands fit one log entry


def release_alternate_slots(driver: LeaderDriver, first: int) -> list[int]:
    """Release every second slot that the host lost, and return the number of slots in each `ConfirmClear`."""
    released = tuple(SlotRun("cart", slot, 1) for slot in list_pending_slots(driver)[::2])
    driver.renew(1, first, 2, base=1, dropped=released)
    found = []
    while driver.proposed(ConfirmClear):
        (command,) = driver.proposed(ConfirmClear)
        assert all(span.count == 1 for span in command.spans)
        found.append(len(command.spans))
        driver.commit()
    return found


@pytest.mark.parametrize(("spans", "named"), [(0.5, [1] * 4), (1.9, [1] * 4), (2, [2, 2]), (3, [3, 1]), (9, [4])])
def test_each_log_entry_records_as_many_slot_releases_as_fit(spans: float, named: list[int]) -> None:
    driver, first, _ = set_up_two_hosts()
    without = -EntryBudget.for_command(ConfirmClear(NAME, ()), 0).bytes_max
    span_bytes = encoded_bytes(SlotSpan("cart", 1, 1, driver.namespace.version.wire))
    driver.protocol.limits = LeaderLimits(command_bytes_max=without + int(spans * span_bytes))
    assert release_alternate_slots(driver, first) == named


def test_batch_leaves_room_for_timestamp() -> None:
    without = -EntryBudget.for_command(CommitHostBatch(1, NAME, at_s=LATEST_S), 0).bytes_max
    driver = LeaderDriver(limits=LeaderLimits(command_bytes_max=without + 2 * encoded_bytes(record("a")) - 1))
    for stream_id, name in enumerate("abc", start=1):
        driver.hello(stream_id, record(name))
    driver.commit()
    driver.at(driver.now_ms + TICK_MS)
    assert driver.proposed(CommitHostBatch)[0].upserts == (record("b"),)


def test_scattered_released_slots_share_one_span() -> None:
    driver, first, _ = set_up_two_hosts()
    for number, rest in ((2, 0), (3, 1)):
        released = [slot for slot in list_pending_slots(driver) if rest or slot % 2]
        driver.renew(1, first, number, base=number - 1, dropped=tuple(SlotRun("cart", slot, 1) for slot in released))
        (command,) = driver.proposed(ConfirmClear)
        assert len(command.spans) == (1 if rest else len(released)), (
            "spans should merge unless an unreleased slot lies between them"
        )
        driver.commit()
    assert not list_pending_slots(driver)


@pytest.mark.slow
def test_mass_slot_releases_are_split_to_fit_log_entries() -> None:
    # `LeaderDriver` compares the size of each command with the engine's limit.
    driver, first, _ = set_up_two_hosts(slot_bits=13)
    assert sum(release_alternate_slots(driver, first)) == 2048


def test_mass_host_failures_are_split_to_fit_log_entries() -> None:
    driver, names = LeaderDriver(), [f"{number:03}".ljust(NAME_LENGTH_MAX, "é") for number in range(300)]
    for stream_id, name in enumerate(names, start=1):
        driver.hello(stream_id, evolve(record(name), address="a:80"))
    while len(driver.namespace.members) < len(names):
        driver.at(driver.now_ms + SETTINGS.tick_ms)
        driver.commit_all()
    driver.at(driver.now_ms + SETTINGS.failure_timeout_ms)
    while driver.namespace.members:
        driver.commit_all()
        driver.at(driver.now_ms + SETTINGS.tick_ms)


@pytest.mark.parametrize("as_member", [False, True])
def test_joins_wait_while_many_takeovers_do_but_removals_continue(as_member: bool) -> None:
    driver, lease_ms = LeaderDriver(), 10 * SETTINGS.failure_timeout_ms

    def report_new_store(number: int) -> None:
        member = driver.namespace.members.get("a") if as_member else None
        process = member.host.process if member else f"p{number}"
        found = StoreOwnership(fence=10 * number << 32, lease_ms=lease_ms)
        driver.hello(1, host_with_store("a", found, f"memory-{number}", process), member.incarnation if member else 0)
        driver.at(driver.now_ms + TICK_MS)
        driver.commit_all()

    for number in range(1, STORE_TAKEOVERS_MAX + 5):
        report_new_store(number)
    assert [each.name for each in driver.namespace.tombstones.values()].count(EARLIER_HOSTS) == STORE_TAKEOVERS_MAX
    driver.at(driver.now_ms + SETTINGS.failure_timeout_ms)
    driver.commit_all()
    assert not driver.namespace.members
    driver.new_leader()
    driver.hello(2, record("b"))
    assert driver.closed() == [(2, "RESOURCE_EXHAUSTED")]
    driver.at(driver.now_ms + SETTINGS.wait_ms(lease_ms))
    driver.commit_all()
    assert driver.join(3, record("b"))
