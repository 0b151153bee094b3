"""Tests the leader's handling of grants, fencing tokens, tombstones and overdue members."""

import pytest

from callboard.core.hosts.leader_events import LeaderLimits, ProposalFailed, SendGone, SendTable
from callboard.core.hosts.leases import overdue_after_ms
from callboard.core.hosts.messages import HeldSpan, RenewalReply, RetainedActors
from callboard.core.state.commands import (
    CommitHostBatch,
    ConfirmClear,
    EntryBudget,
    Removal,
    RemoveTombstones,
    SlotSpan,
)
from callboard.core.state.slot_records import Cause
from callboard.core.state.versions import Policy
from tests.support.leader_driver import (
    GAP_MS,
    NAME,
    SETTINGS,
    LeaderDriver,
    list_granted_spans,
    list_pending_slots,
    record,
    set_up_one_host,
    set_up_two_hosts,
)

TICK_MS = SETTINGS.tick_ms
WAIT_MS = SETTINGS.wait_ms()
TIMEOUT_MS = SETTINGS.failure_timeout_ms
OVERDUE_MS = overdue_after_ms(SETTINGS)


# ---- releases and grants


def test_a_member_is_granted_the_slots_of_a_type_that_it_adds() -> None:
    driver, first = set_up_one_host()
    driver.now_ms += TICK_MS
    driver.hello(1, record("a", "cart", "user"), first)
    driver.commit_all()
    assert "user" in {held.actor_type for _, held in driver.granted()}


def test_grant_waits_for_all_earlier_owners() -> None:
    driver, first, second = set_up_two_hosts()
    driver.join(3, record("c"))
    assert (first, second) in driver.namespace.grants["cart"].pending.values()
    driver.renew(2, second, 1)
    assert (driver.proposals, driver.granted()) == ({}, [])


def test_grants_per_message_are_bounded() -> None:
    driver = LeaderDriver(limits=LeaderLimits(grants_max=2))
    driver.join(1, record("a", "A", "B", "C"))
    assert [held.actor_type for _, held in driver.granted()] == ["A", "B"]


def test_nothing_is_granted_to_a_host_without_a_stream() -> None:
    driver, first, _ = set_up_two_hosts()
    driver.end(2)
    driver.renew(1, first, 2, taken=list_granted_spans(driver, first))
    driver.commit_all()
    assert (list_pending_slots(driver), driver.granted()) == ([], [])


# ---- actors that earlier owners retain


def list_partial_grants(driver: LeaderDriver) -> list[tuple[int, int, tuple[str, ...], tuple[int, ...]]]:
    """Return (owner, slot, excluded actors, retaining hosts) for each sent grant that excludes actors."""
    return [(who, held.first, held.without, held.retained_by) for who, held in driver.granted() if held.without]


def test_grant_excludes_retained_actors() -> None:
    driver, first, second = set_up_two_hosts()
    slot = list_pending_slots(driver)[0]
    busy = (RetainedActors("cart", slot, ("x", "y")),)
    driver.renew(1, first, 2, taken=list_granted_spans(driver, first), retained=busy)
    assert list_partial_grants(driver) == [(second, slot, ("x", "y"), (first, first))]
    driver.commit_all()
    assert list_pending_slots(driver) == [slot], "only the slot with retained actors should be pending"
    driver.renew(1, first, 3, base=2, retained=busy)
    assert driver.granted() == [], "an unchanged report caused a new grant"
    driver.renew(1, first, 4, base=3, retained=(RetainedActors("cart", slot, ("y",)),))
    assert list_partial_grants(driver) == [(second, slot, ("y",), (first,))]
    driver.renew(1, first, 5, base=4, retained=(RetainedActors("cart", slot, ()),))
    assert driver.granted()
    assert list_partial_grants(driver) == []
    driver.commit_all()
    assert list_pending_slots(driver) == []


def test_callers_are_not_sent_to_host_that_reclaims_a_released_slot() -> None:
    # Only a faulty host reports a released slot as held again.
    driver, first, second = set_up_two_hosts()
    slot = list_pending_slots(driver)[0]
    driver.renew(1, first, 2, taken=list_granted_spans(driver, first), retained=(RetainedActors("cart", slot, ("x",)),))
    driver.renew(1, first, 3, taken=(*list_granted_spans(driver, first), HeldSpan("cart", slot, 1, 1, 1)))
    driver.renew(2, second, 1)
    driver.check_quorum()
    driver.check_quorum()
    granted = driver.replies()[-1].grants[0]
    assert (granted.first, granted.without, granted.retained_by) == (slot, ("x",), (0,))


def test_an_actor_is_retained_even_while_no_host_has_its_type() -> None:
    driver = LeaderDriver()
    first = driver.join(1, record("a", "cart", "user"))
    driver.now_ms += SETTINGS.tick_ms
    driver.hello(1, record("a", "user"), first)
    driver.commit_all()
    driver.renew(1, first, 1, retained=(RetainedActors("cart", 3, ("x",)),))
    assert driver.granted() == [], "a slot without an owner was granted"
    driver.commit_all()
    second = driver.join(2, record("b"))
    driver.renew(1, first, 2, base=1)
    assert list_partial_grants(driver) == [(second, 3, ("x",), (first,))]


# ---- removed tombstones


def test_unknown_deregistration_waits_for_quorum_check() -> None:
    """The leader must confirm its quorum before acknowledging an unknown incarnation, which a newer leader may know."""
    driver, first, _ = set_up_two_hosts()
    unknown = first + 50
    assert driver.deregistration(1, unknown) == [], "a stream deregistered an incarnation other than its own"
    assert driver.deregistration(9, unknown) == [], "a stream without a hello got a response"
    driver.hello(9, record("c", process="p3"), unknown)
    driver.check_quorum()
    assert [each.gone.incarnation for each in driver.of(SendGone)] == [unknown]
    driver.now_ms += TICK_MS
    driver.renew(1, first, 2, base=1)
    driver.deregistration(9, unknown)
    driver.confirm_quorum()
    assert driver.replies()
    assert not driver.of(SendGone), "a quorum check that preceded the deregistration confirmed it"
    driver.check_quorum()
    assert [each.gone.incarnation for each in driver.of(SendGone)] == [unknown], (
        "the deregistration was not acknowledged"
    )


def test_deregistration_is_acknowledged_without_tombstone() -> None:
    driver, _, second = set_up_two_hosts()
    driver.deregistration(2, second)
    driver.commit_all()
    assert not driver.namespace.tombstones
    driver.deregistration(2, second)
    assert [each.gone.incarnation for each in driver.of(SendGone)] == [second]


def test_tombstones_expire_independently() -> None:
    driver, first, second = set_up_two_hosts()
    driver.remove(first, second)
    driver.deregistration(2, second)
    assert driver.proposed(RemoveTombstones) == [RemoveTombstones(NAME, (second,))]
    driver.at(driver.now_ms + WAIT_MS)
    driver.commit_all()
    assert driver.protocol.next_deadline_ms() is None
    driver.hello(1, record("a"), first)
    assert [each.gone.awaits_deregistration for each in driver.of(SendGone)] == [False]


def test_leader_pauses_after_a_proposal_fails_or_changes_nothing() -> None:
    driver, first, second = set_up_two_hosts()
    over_ms = driver.now_ms - GAP_MS - TICK_MS + WAIT_MS
    driver.remove(first, second)
    driver.deregistration(2, second)
    driver.fail()
    assert not driver.proposals
    driver.at(driver.now_ms + TICK_MS)
    driver.log(*driver.proposals.values())
    assert driver.protocol.next_deadline_ms() is None, "a timer is set while a proposal is in flight"
    driver.commit()
    assert driver.protocol.next_deadline_ms() == driver.now_ms + TICK_MS
    driver.now_ms += TICK_MS
    driver.event(ProposalFailed(99))
    assert driver.protocol.next_deadline_ms() == over_ms, "the failure of an unknown proposal changed the deadline"


def test_one_command_removes_as_many_tombstones_as_fit() -> None:
    driver = LeaderDriver()
    joined = [driver.join(stream_id, record(name)) for stream_id, name in enumerate("abc", start=1)]
    driver.remove(*joined)
    whole = EntryBudget.for_command(RemoveTombstones(NAME, ()), 0)
    driver.protocol.limits = LeaderLimits(command_bytes_max=2 - whole.bytes_max)
    driver.at(driver.now_ms + 2 * WAIT_MS)
    assert driver.proposed(RemoveTombstones) == [RemoveTombstones(NAME, tuple(joined[:2]))]
    driver.commit()
    assert driver.proposed(RemoveTombstones) == [RemoveTombstones(NAME, tuple(joined[2:]))]


# ---- silent, lagging and overdue members


def test_host_is_not_removed_for_ignoring_a_table_it_already_has() -> None:
    # The leader resends the table after a relayed hello, which may be older than the host's last report.
    driver, first = set_up_one_host()
    driver.renew(1, first, 1)
    driver.hello(2, record("a"), first, by_relay=True)
    assert driver.of(SendTable)
    for number in range(2, 12):
        driver.now_ms += TIMEOUT_MS // 5
        driver.renew(2, first, number, base=number - 1)
    assert not driver.proposals


def test_host_that_keeps_moved_slots_is_removed() -> None:
    driver, first, _ = set_up_two_hosts()
    reported_ms = driver.now_ms = driver.now_ms + TICK_MS
    driver.renew(1, first, 2, base=1)
    driver.confirm_quorum()
    driver.now_ms = reported_ms + OVERDUE_MS - 1
    driver.renew(1, first, 3, base=2)
    driver.confirm_quorum()
    assert driver.replies()
    assert not driver.proposals
    assert driver.protocol.next_deadline_ms() == reported_ms + OVERDUE_MS
    driver.at(reported_ms + OVERDUE_MS)
    (batch,) = driver.proposed(CommitHostBatch)
    assert (batch.removals, batch.reason) == (
        (Removal("a", first, Cause.OVERDUE),),
        "a did not release its slots in time",
    )
    checks = len(driver.checks)
    driver.now_ms += TICK_MS
    driver.renew(1, first, 4, base=3)
    assert len(driver.checks) == checks, "the renewal of an overdue host started a quorum check"


def start_pending_release() -> tuple[LeaderDriver, int, int]:
    """Make host a report the table that moved half of its slots, without releasing them.

    Returns the leader, the host's incarnation and the time at which the host becomes overdue.
    """
    driver, first, _ = set_up_two_hosts()
    driver.renew(1, first, 2, base=1)
    driver.confirm_quorum()
    return driver, first, driver.now_ms + OVERDUE_MS


def test_later_handoff_does_not_extend_deadline_for_releasing_slots() -> None:
    driver, first, overdue_ms = start_pending_release()
    driver.join(3, record("c"))
    driver.renew(1, first, 3, base=2)
    driver.at(overdue_ms)
    assert driver.proposed(CommitHostBatch)[0].removals == (Removal("a", first, Cause.OVERDUE),)


@pytest.mark.parametrize("by_former_leader", [False, True])
def test_releasing_slots_cancels_the_deadline_for_removing_the_host(by_former_leader: bool) -> None:
    driver, first, overdue_ms = start_pending_release()
    if by_former_leader:
        driver.log(ConfirmClear(NAME, (SlotSpan("cart", 0, driver.namespace.slots, driver.namespace.version.wire),)))
    else:
        driver.renew(1, first, 3, taken=list_granted_spans(driver, first))
    driver.check_quorum()
    assert (driver.protocol.next_deadline_ms() or 0) > overdue_ms
    assert driver.protocol._releases.overdue_ms(driver.protocol._hosts[first], overdue_ms) is None


@pytest.mark.parametrize("is_removed", [False, True])
def test_departing_host_is_not_also_removed_as_overdue(is_removed: bool) -> None:
    driver, first, overdue_ms = start_pending_release()
    if is_removed:
        driver.remove(first)
        driver.renew(2, first + 1, 1)
    else:
        driver.renew(1, first, 3, base=2, leaving=True)
        driver.fail()
    driver.at(overdue_ms)
    causes = [each.cause for batch in driver.proposed(CommitHostBatch) for each in batch.removals]
    assert causes == ([] if is_removed else [Cause.LEFT])


def test_lagging_host_gets_more_time_whenever_it_installs_a_table() -> None:
    driver, first = set_up_one_host()
    second = driver.join(2, record("b", "user"))
    installed_ms = driver.now_ms = driver.now_ms + TICK_MS
    for number in (1, 2):
        driver.renew(1, first, number, version=driver.namespace.version.wire - 1)
        driver.renew(2, second, number)
        assert not driver.proposals
        driver.now_ms = installed_ms + TIMEOUT_MS - 1
    driver.at(installed_ms + TIMEOUT_MS)
    assert driver.proposed(CommitHostBatch)[0].removals == (Removal("a", first, Cause.OVERDUE),)


def test_host_that_installs_no_table_is_removed() -> None:
    driver, first, _ = set_up_two_hosts()
    sent_ms = driver.now_ms - GAP_MS
    old = driver.namespace.version.wire - 1
    number = 1
    while driver.now_ms < sent_ms + TIMEOUT_MS - 300:
        number += 1
        driver.now_ms += 200
        driver.renew(1, first, number, base=number - 1, version=old)
        driver.confirm_quorum()
        assert driver.replies()
    driver.renew(2, driver.namespace.members["b"].incarnation, 1)
    driver.at(sent_ms + TIMEOUT_MS - 1)
    assert not driver.proposals
    assert driver.protocol.views.list_handoffs(driver.now_ms)[0].givers[0].why == "not heard"
    driver.at(sent_ms + TIMEOUT_MS)
    assert driver.proposed(CommitHostBatch)[0].removals == (Removal("a", first, Cause.OVERDUE),)


def test_host_that_is_cut_off_just_after_a_table_was_sent_is_removed_as_silent() -> None:
    driver, first, _ = set_up_two_hosts()
    heard_ms = driver.now_ms = driver.now_ms + TICK_MS
    driver.renew(1, first, 2, base=1, version=driver.namespace.version.wire - 1)  # it crossed the table on the way
    driver.confirm_quorum()
    driver.now_ms = heard_ms + TIMEOUT_MS - 1
    driver.renew(2, driver.namespace.members["b"].incarnation, 1)
    driver.at(heard_ms + TIMEOUT_MS)
    assert driver.proposed(CommitHostBatch)[0].removals == (Removal("a", first, Cause.SILENT),)


def test_one_overdue_host_is_removed_per_failure_timeout() -> None:
    """The leader must remove lagging hosts one at a time, because mass removals would worsen an overload."""
    driver = LeaderDriver()
    hosts = [driver.join(number, record(f"host-{number}")) for number in range(1, 6)]
    old = driver.namespace.version.wire - 1
    answered: dict[int, int] = {}
    for number in range(1, 5 * TIMEOUT_MS // (2 * TICK_MS)):
        driver.now_ms += TICK_MS
        for stream_id, incarnation in enumerate(hosts, 1):
            driver.renew(stream_id, incarnation, number, base=number - 1, version=old)
        driver.confirm_quorum()
        answered |= {reply.incarnation: reply.number for reply in driver.replies()}
        driver.commit_all()
    left = [member.incarnation for member in driver.namespace.members.values()]
    assert len(left) == len(hosts) - 2
    assert all(answered[incarnation] >= number - 2 for incarnation in left)


def test_silent_host_is_removed_while_others_renew() -> None:
    driver, first, second = set_up_two_hosts()
    silent_ms = driver.now_ms + TIMEOUT_MS
    driver.now_ms = silent_ms - 2 * TICK_MS
    driver.renew(1, first, 2, base=1)
    driver.at(silent_ms)
    assert driver.proposed(CommitHostBatch)[0].removals == (Removal("b", second, Cause.SILENT),)


def test_relayed_hello_does_not_reset_failure_timeout() -> None:
    driver, incarnation = set_up_one_host()
    driver.renew(1, incarnation, 1)
    driver.confirm_quorum()
    version, digest = driver.namespace.version.wire, driver.protocol._feed.view.digest
    heard_ms = driver.now_ms = driver.now_ms + 500
    driver.hello(2, record("a"), incarnation, 2, have_version=version, have_digest=digest)
    driver.now_ms += 500
    driver.hello(3, record("a"), incarnation, 3, have_version=version, have_digest=digest, by_relay=True)
    driver.at(heard_ms + TIMEOUT_MS - 1)
    assert not driver.proposals
    driver.at(heard_ms + TIMEOUT_MS)
    assert driver.proposed(CommitHostBatch)[0].reason == f"a was silent for {TIMEOUT_MS / 1000:g} s"


def test_a_leader_stall_restarts_the_silence_timeout() -> None:
    """After a stall, the leader must give hosts a full failure timeout, because their renewals may still be unread."""
    driver, _ = set_up_one_host()
    woke_ms = driver.now_ms + 3 * TIMEOUT_MS
    driver.protocol.on_stall(woke_ms)
    driver.at(woke_ms)
    assert driver.protocol.next_deadline_ms() == woke_ms + TIMEOUT_MS
    driver.at(woke_ms + TIMEOUT_MS - 1)
    assert not driver.proposals
    driver.at(woke_ms + TIMEOUT_MS)
    assert driver.proposed(CommitHostBatch)[0].reason == f"a was silent for {TIMEOUT_MS / 1000:g} s"


def make_two_hosts_overdue() -> tuple[LeaderDriver, list[int]]:
    """Return a leader whose hosts a and b still hold slots that moved to c, and the three incarnations.

    Host a became overdue a millisecond ago, and host b becomes overdue now. The leader has not ticked since. A quorum
    check is running for a renewal of host a.
    """
    driver = LeaderDriver()
    first, second = driver.join(1, record("a")), driver.join(2, record("b"))
    driver.now_ms += GAP_MS
    driver.renew(1, first, 1)
    driver.commit_all()
    for stream_id, incarnation in ((1, first), (2, second)):
        driver.renew(stream_id, incarnation, 2, taken=list_granted_spans(driver, incarnation))
    third = driver.join(3, record("c"))
    driver.check_quorum()
    driver.check_quorum()
    for stream_id, incarnation in ((1, first), (2, second)):
        driver.now_ms += 1
        driver.renew(stream_id, incarnation, 3, base=2)
    driver.now_ms += OVERDUE_MS // 2
    for stream_id, incarnation, base in ((1, first, 3), (2, second, 3), (3, third, 0)):
        driver.renew(stream_id, incarnation, 4, base=base)
    driver.now_ms += OVERDUE_MS - OVERDUE_MS // 2
    return driver, [first, second, third]


def test_overdue_hosts_are_removed_oldest_first() -> None:
    driver, (first, second, third) = make_two_hosts_overdue()
    removed_ms = driver.now_ms
    driver.at(removed_ms)
    assert driver.proposed(CommitHostBatch)[0].removals == (Removal("a", first, Cause.OVERDUE),)
    driver.confirm_quorum()
    assert not driver.replies(), "the lease of overdue host a was renewed"
    driver.now_ms += 1
    for stream_id, incarnation in ((1, first), (2, second), (3, third)):
        driver.renew(stream_id, incarnation, 5, base=4)
    driver.check_quorum()
    assert driver.protocol.next_deadline_ms() == removed_ms + TIMEOUT_MS
    driver.commit_all()
    driver.at(removed_ms + TIMEOUT_MS - 1)
    assert not driver.proposed(CommitHostBatch)
    driver.at(removed_ms + TIMEOUT_MS)
    assert driver.proposed(CommitHostBatch)[0].removals == (Removal("b", second, Cause.OVERDUE),)


def test_a_leader_stall_restarts_the_overdue_timeout() -> None:
    driver, (first, *_) = make_two_hosts_overdue()
    woke_ms = driver.now_ms
    driver.protocol.on_stall(woke_ms)
    driver.at(woke_ms + TIMEOUT_MS - 1)
    assert not driver.proposed(CommitHostBatch)
    driver.at(woke_ms + TIMEOUT_MS)
    assert Removal("a", first, Cause.OVERDUE) in driver.proposed(CommitHostBatch)[0].removals


# ---- policy eventual


def test_eventual_policy_acknowledges_renewals_without_granting_slots() -> None:
    driver = LeaderDriver(Policy.EVENTUAL)
    first = driver.join(1, record("a"))
    assert not driver.granted()
    driver.renew(1, first, 1)
    driver.confirm_quorum()
    newest = driver.namespace.version.wire
    assert driver.replies() == [RenewalReply(1, first, 1, newest, holding_known=True, leaves=False)]
    driver.join(2, record("b"))
    assert not driver.proposals
    assert driver.protocol.views.list_handoffs(driver.now_ms) == []
