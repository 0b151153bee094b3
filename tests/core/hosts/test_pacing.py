"""Tests that nothing but messages lies between one owner's stop and the next one's start, and the limits on haste."""

import pytest
from attrs import evolve

from callboard.core.hosts.host_events import Drained, SendRenewal
from callboard.core.hosts.leader_events import RequestQuorumCheck, SendGrants, SendTable, SendWelcome
from callboard.core.hosts.messages import HeldSpan, SlotRun
from callboard.core.hosts.pacing import BURST, Pace
from callboard.core.state.commands import CommitHostBatch, ConfirmClear
from tests.support import host_driver
from tests.support.host_driver import ME, OTHER, make_serving_host, view
from tests.support.leader_driver import (
    GAP_MS,
    NAME,
    SETTINGS,
    LeaderDriver,
    list_granted_spans,
    list_pending_slots,
    record,
    set_up_one_host,
)

HOST_GAP_MS = host_driver.SETTINGS.tick_ms // 8


def test_pace_allows_a_burst_and_then_one_action_in_each_gap() -> None:
    pace, times_ms = Pace(), [0]
    for _ in range(BURST + 2):
        times_ms.append(max(times_ms[-1], pace.compute_next_ms(80)))
        pace.take(times_ms[-1], 80)
    assert times_ms[1:] == [0] * BURST + [10, 20]


def test_regular_actions_leave_no_debt() -> None:
    pace = Pace()
    for _ in range(100):
        pace.take(0, 80)
    assert pace.compute_next_ms(80) == 10


# ---- hosts


def test_a_release_is_reported_at_once_even_after_a_regular_renewal() -> None:
    driver = make_serving_host()
    driver.run_until(driver.now_ms + 2 * HOST_GAP_MS)
    assert any(isinstance(each, SendRenewal) for each in driver.at(driver.protocol.next_deadline_ms()))
    driver.install(view(5, {"cart": (OTHER, ME, OTHER, OTHER)}, {"cart": (5, 4, 4, 4)}))
    assert not driver.of(SendRenewal), "the table should share the release's renewal"
    driver.event(Drained("cart", (0,)))
    assert [(each.renewal.version, each.renewal.dropped) for each in driver.of(SendRenewal)] == [
        (5, (SlotRun("cart", 0, 1),))
    ]


def test_a_table_and_a_grant_are_reported_after_a_gap() -> None:
    driver = make_serving_host()
    driver.run_until(driver.now_ms + 4 * HOST_GAP_MS)
    driver.install(view(5, {"cart": (OTHER, ME, ME, OTHER)}, {"cart": (5, 4, 5, 4)}))
    assert not driver.run_until(driver.now_ms + HOST_GAP_MS - 1)
    driver.at(driver.now_ms + 1)
    assert [each.renewal.version for each in driver.of(SendRenewal)] == [5]
    driver.grant(granted := HeldSpan("cart", 2, 1, 5, 6))
    assert not driver.of(SendRenewal)
    driver.at(driver.now_ms + HOST_GAP_MS)
    assert [each.renewal.taken for each in driver.of(SendRenewal)] == [(granted,)]


# ---- the leader


def begin_join() -> tuple[LeaderDriver, int, int]:
    """Return a leader that has just committed b's join, and the incarnations of a, which holds all slots, and b."""
    driver, first = set_up_one_host()
    driver.renew(1, first, 1, taken=list_granted_spans(driver, first))
    driver.confirm_quorum()
    return driver, first, driver.join(2, record("b"))


def test_a_new_host_is_welcomed_before_the_others_hear_of_it() -> None:
    driver, _, _ = begin_join()
    assert [(type(each), each.stream_id) for each in driver.effects] == [
        (SendWelcome, 2),
        (SendTable, 2),
        (SendTable, 1),
    ]


def test_a_released_slot_is_granted_once_and_before_anything_is_written() -> None:
    driver, first, second = begin_join()
    moved = list_pending_slots(driver)
    driver.renew(1, first, 2, taken=list_granted_spans(driver, first))
    assert [type(each) for each in driver.effects] == [SendGrants]
    assert [(owner, held.first, held.count) for owner, held in driver.granted()] == [(second, moved[0], len(moved))]
    assert driver.protocol.next_deadline_ms() == driver.now_ms + GAP_MS
    driver.at(driver.now_ms + GAP_MS)
    assert driver.of(RequestQuorumCheck)
    driver.commit_all()
    assert (list_pending_slots(driver), driver.granted()) == ([], [])


def test_a_new_leader_confirms_a_slot_that_its_predecessor_granted() -> None:
    driver, first, second = begin_join()
    kept = list_granted_spans(driver, first)
    driver.renew(1, first, 2, taken=kept)
    ((_, granted),) = driver.granted()
    driver.new_leader()
    driver.hello(4, record("b"), second, 2)
    driver.renew(4, second, 1, connection=2, taken=(granted,))
    assert (driver.closed(), driver.proposals) == ([], {})
    driver.hello(3, record("a"), first, 2)
    driver.renew(3, first, 3, connection=2, taken=kept)
    driver.commit_all()
    assert (list_pending_slots(driver), driver.granted()) == ([], [])


def test_further_tables_do_not_postpone_waiting_work() -> None:
    driver, first, _ = begin_join()
    due_ms = driver.now_ms + GAP_MS
    driver.renew(1, first, 2, taken=list_granted_spans(driver, first))
    driver.now_ms += 1
    driver.log(CommitHostBatch(driver.state.epoch, NAME, (record("c", "user"),)))
    driver.at(due_ms)
    assert driver.of(RequestQuorumCheck)
    assert driver.proposed(ConfirmClear)


def test_releases_for_many_owners_share_their_grants() -> None:
    driver, first = set_up_one_host()
    driver.renew(1, first, 1, taken=list_granted_spans(driver, first))
    driver.now_ms += SETTINGS.tick_ms
    for stream_id, name in enumerate("bcd", start=2):
        driver.hello(stream_id, record(name))
    driver.commit_all()
    driver.at(driver.now_ms + SETTINGS.tick_ms)
    driver.commit_all()
    owners = driver.namespace.tables["cart"].owners
    for incarnation, stream_id in ((first + 1, 2), (first + 2, 3), (first + 3, 4)):
        driver.renew(stream_id, incarnation, 1)
    by_owner = [[slot for slot, owner in enumerate(owners) if owner == first + each] for each in (1, 2, 3)]
    counts = []
    for number, slots in enumerate(zip(*by_owner, strict=True), start=2):
        dropped = tuple(SlotRun("cart", slot, 1) for slot in sorted(slots))
        driver.renew(1, first, number, base=number - 1, dropped=dropped)
        counts.append(len(driver.of(SendGrants)))
    assert counts == [3, 0, 0, 0]
    assert driver.protocol.next_deadline_ms() == driver.now_ms + 2
    driver.at(driver.now_ms + 2)
    assert (len(driver.of(SendGrants)), sum(held.count for _, held in driver.granted())) == (3, 12)


@pytest.mark.parametrize("has_successor", [False, True])
def test_a_leaving_host_hurries_a_check_only_for_slots_that_cannot_move(has_successor: bool) -> None:
    driver, first = set_up_one_host()
    if has_successor:
        driver.join(2, record("b"))
    driver.now_ms += SETTINGS.tick_ms
    driver.renew(1, first, 1, taken=list_granted_spans(driver, first))
    driver.confirm_quorum()
    driver.hello(1, evolve(record("a"), leaving=True), first)
    driver.commit_all()
    driver.renew(1, first, 2, base=1)
    assert bool(driver.of(RequestQuorumCheck)) != has_successor
