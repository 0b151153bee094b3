"""Tests the leader's operator views of pending handoffs, overdue hosts and leases."""

from attrs import evolve

from callboard.core.hosts.leader_events import RenewalReceived, StateChanged
from callboard.core.hosts.leases import overdue_after_ms
from callboard.core.hosts.messages import HeldSpan, Renewal, RetainedActors
from callboard.core.hosts.views import THE_LEADER, LeaseState, PendingHandoff, PreviousOwner
from callboard.core.state.commands import CommitHostBatch
from callboard.core.state.slot_records import SlotGrants, SlotTable, StoreOwnership
from tests.support.leader_driver import (
    GAP_MS,
    NAME,
    SETTINGS,
    SLOT_BITS,
    START_MS,
    list_granted_spans,
    list_pending_slots,
    record,
    set_up_one_host,
    set_up_two_hosts,
)

TICK_MS = SETTINGS.tick_ms
SLOTS = 1 << SLOT_BITS
TIMEOUT_MS = SETTINGS.failure_timeout_ms
OVERDUE_MS = overdue_after_ms(SETTINGS)


def test_handoff_view_lists_awaited_owners() -> None:
    driver, first, second = set_up_two_hosts()
    since = driver.namespace.version.wire
    waited_from_ms = driver.now_ms - GAP_MS
    heard_ms = START_MS + TICK_MS
    now_ms = driver.now_ms + 30
    found = driver.protocol.views.list_handoffs(now_ms)
    assert sum(each.count for each in found) == SLOTS // 2
    giver = PreviousOwner(first, "a", "not heard", heard_ms + TIMEOUT_MS - now_ms)
    assert {each.givers for each in found} == {(giver,)}
    assert {(each.owner, each.since, each.waited_ms) for each in found} == {(second, since, now_ms - waited_from_ms)}
    assert driver.protocol.views.list_handoffs(waited_from_ms - 1)[0].waited_ms == 0
    assert driver.protocol.views.list_handoffs(heard_ms + TIMEOUT_MS + 1)[0].givers[0].remaining_ms == 0
    driver.now_ms += 50
    driver.renew(1, first, 2, base=1)
    draining = driver.protocol.views.list_handoffs(driver.now_ms + 10)
    assert draining[0].givers == (PreviousOwner(first, "a", "handing over", OVERDUE_MS - 10),)
    overdue = driver.protocol.views.list_handoffs(driver.now_ms + OVERDUE_MS)
    assert overdue[0].givers == (PreviousOwner(first, "a", "overdue", None),)
    driver.renew(1, first, 3, taken=list_granted_spans(driver, first))
    released = driver.protocol.views.list_handoffs(driver.now_ms)
    assert released[0].givers == (PreviousOwner(first, "a", "released", 0),)
    assert isinstance(released[0], PendingHandoff)
    assert [each.slots for each in found] == [list_pending_slots(driver)]
    driver.new_leader()
    assert {each.waited_ms for each in driver.protocol.views.list_handoffs(driver.now_ms + 30)} == {30}


def test_handoff_view_shows_remaining_lease_wait() -> None:
    driver, first, _ = set_up_two_hosts()
    over_ms = driver.now_ms - GAP_MS - TICK_MS + SETTINGS.wait_ms()
    driver.remove(first)
    for now_ms, remaining_ms in ((over_ms - 5, 5), (over_ms + 5, 0)):
        found = driver.protocol.views.list_handoffs(now_ms)
        assert {each.givers for each in found} == {(PreviousOwner(first, "a", "removed", remaining_ms),)}


def test_handoff_view_groups_slots_by_awaited_hosts() -> None:
    # Two slots wait for the first host, three for the second, one for both, and two for an unknown host.
    driver, first, second = set_up_two_hosts()
    third = 99
    table = SlotTable((third,) * 8 + (first,) * 8, (5,) * 7 + (6,) + (1,) * 8)
    pending = {0: (first,), 1: (first,), 2: (second,), 3: (second,), 4: (second,), 5: (first, second), 7: (77,)}
    pending[9] = (77,)
    grants = SlotGrants(driver.namespace.grants["cart"].fences, pending)
    namespace = evolve(driver.namespace, tables={"cart": table}, grants={"cart": grants})
    driver.event(StateChanged(namespace, driver.state.epoch))
    found = driver.protocol.views.list_handoffs(driver.now_ms)
    names = [(each.slots[0], each.count, each.since, [giver.name for giver in each.givers]) for each in found]
    assert names == [(0, 2, 5, ["a"]), (2, 3, 5, ["b"]), (5, 1, 5, ["a", "b"]), (7, 1, 6, [""]), (9, 1, 1, [""])]
    assert found[-1].givers == (PreviousOwner(77, "", "not heard", None),)


def test_handoff_view_lists_retained_actors() -> None:
    """The operator's view of a handoff must list busy actors as retained only if their slot has been released."""
    driver, first, _ = set_up_two_hosts()
    held, *released = list_pending_slots(driver)
    busy = tuple(RetainedActors("cart", slot, ("bob", "ada")) for slot in (held, released[0]))
    taken = (*list_granted_spans(driver, first), HeldSpan("cart", held, 1, 1, 1))
    version = driver.namespace.version.wire
    renewal = Renewal(number=2, incarnation=first, connection=1, epoch=1, version=version, taken=taken, retained=busy)
    driver.event(RenewalReceived(1, renewal))
    found = {each.slots[0]: each for each in driver.protocol.views.list_handoffs(driver.now_ms)}
    assert found[held].givers == (PreviousOwner(first, "a", "handing over", OVERDUE_MS),)
    assert not found[held].is_served
    assert found[released[0]].givers == (PreviousOwner(first, "a", "finishing turns", None, ("ada", "bob")),)
    served = found[released[0]]
    for other, is_served in ((PreviousOwner(8, "c", "released", 0), True), (found[held].givers[0], False)):
        assert evolve(served, givers=(*served.givers, other)).is_served is is_served


def test_lease_view_shows_connection_and_time_until_removal() -> None:
    driver, first, second = set_up_two_hosts()
    now_ms = driver.now_ms + 20
    one, two = driver.protocol.views.list_leases(now_ms)
    heard_ms = START_MS + TICK_MS
    margin_ms = TIMEOUT_MS - (now_ms - heard_ms)
    assert one == LeaseState(first, "a", True, now_ms - heard_ms, margin_ms)
    assert (two.incarnation, two.connected) == (second, True)
    driver.end(2)
    assert not driver.protocol.views.list_leases(now_ms)[1].connected
    assert driver.protocol.views.list_leases(now_ms + 10 * TIMEOUT_MS)[0].margin_ms == 0


def test_handoff_view_lists_slots_awaiting_fencing_tokens() -> None:
    driver, incarnation = set_up_one_host()
    lost = list_granted_spans(driver, incarnation)
    driver.renew(1, incarnation, 1, requests=lost)
    asked_ms = driver.now_ms
    assert driver.protocol.views.list_handoffs(asked_ms - 1)[0].waited_ms == 0
    driver.fail()
    driver.now_ms += TICK_MS
    driver.renew(1, incarnation, 2, base=1, requests=lost)
    found = driver.protocol.views.list_handoffs(asked_ms + 700)
    assert sum(each.count for each in found) == SLOTS
    assert {(each.owner, each.waited_ms, each.givers, each.is_served) for each in found} == {
        (incarnation, 700, (THE_LEADER,), False)
    }
    driver.commit_all()
    assert driver.protocol.views.list_handoffs(asked_ms + 700) == []
    driver.renew(1, incarnation, 3, base=2, requests=list_granted_spans(driver, incarnation))
    assert {each.waited_ms for each in driver.protocol.views.list_handoffs(driver.now_ms + 5)} == {5}, (
        "the wait did not restart after a second lease expiry"
    )
    other_store = evolve(record("b", "user"), store_id="db", store_floor=StoreOwnership(fence=1 << 32))
    driver.log(CommitHostBatch(1, NAME, (other_store,)))
    assert driver.protocol.views.list_awaiting_fence(driver.now_ms) == [], (
        "slots are still waiting after the namespace was reset"
    )
