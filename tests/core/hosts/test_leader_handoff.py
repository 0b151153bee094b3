"""Tests the leader's handling of grants, fencing tokens, tombstones and overdue members."""

from __future__ import annotations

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
from tests.support.leader_driver import NAME, SETTINGS, LeaderDriver, all_held, moved, one_host, record, two_hosts

TICK_MS = SETTINGS.tick_ms
WAIT_MS = SETTINGS.wait_ms()
TIMEOUT_MS = SETTINGS.failure_timeout_ms
OVERDUE_MS = overdue_after_ms(SETTINGS)


# ---- releases and grants


def test_a_member_is_granted_the_slots_of_a_type_that_it_adds() -> None:
    driver, first = one_host()
    driver.now_ms += TICK_MS
    driver.hello(1, record("a", "cart", "user"), first)
    driver.commit_all()
    assert "user" in {held.actor_type for _, held in driver.granted()}


def test_a_slot_waits_until_all_of_its_earlier_owners_have_released_it() -> None:
    driver, first, second = two_hosts()
    driver.join(3, record("c"))
    assert (first, second) in driver.namespace.grants["cart"].pending.values()
    driver.renew(2, second, 1)
    assert (driver.proposals, driver.granted()) == ({}, [])


def test_grants_per_message_are_bounded() -> None:
    driver = LeaderDriver(limits=LeaderLimits(grants_max=2))
    driver.join(1, record("a", "A", "B", "C"))
    assert [held.actor_type for _, held in driver.granted()] == ["A", "B"]


def test_nothing_is_granted_to_a_host_without_a_stream() -> None:
    driver, first, _ = two_hosts()
    driver.end(2)
    driver.renew(1, first, 2, taken=all_held(driver, first))
    driver.commit_all()
    assert (moved(driver), driver.granted()) == ([], [])


# ---- actors that earlier owners retain


def grants_without(driver: LeaderDriver) -> list[tuple[int, int, tuple[str, ...], tuple[int, ...]]]:
    """Pushed grants that leave actors out: the owner, the slot, these actors, and the hosts that retain them."""
    return [(who, held.first, held.without, held.retained_by) for who, held in driver.granted() if held.without]


def test_a_slot_is_granted_without_the_actors_that_its_earlier_owner_retains() -> None:
    driver, first, second = two_hosts()
    slot = moved(driver)[0]
    busy = (RetainedActors("cart", slot, ("x", "y")),)
    driver.renew(1, first, 2, taken=all_held(driver, first), retained=busy)
    assert grants_without(driver) == [(second, slot, ("x", "y"), (first, first))]
    driver.commit_all()
    assert moved(driver) == [slot], "all others are clear"
    driver.renew(1, first, 3, base=2, retained=busy)
    assert driver.granted() == [], "nothing has changed"
    driver.renew(1, first, 4, base=3, retained=(RetainedActors("cart", slot, ("y",)),))
    assert grants_without(driver) == [(second, slot, ("y",), (first,))]
    driver.renew(1, first, 5, base=4, retained=(RetainedActors("cart", slot, ()),))
    assert driver.granted()
    assert grants_without(driver) == []
    driver.commit_all()
    assert moved(driver) == []


def test_a_grant_names_no_host_for_actors_that_the_earlier_owner_reports_no_more() -> None:
    """No correct host takes a slot back that it released. The leader goes on, and does not send callers to it."""
    driver, first, second = two_hosts()
    slot = moved(driver)[0]
    driver.renew(1, first, 2, taken=all_held(driver, first), retained=(RetainedActors("cart", slot, ("x",)),))
    driver.renew(1, first, 3, taken=(*all_held(driver, first), HeldSpan("cart", slot, 1, 1, 1)))
    driver.renew(2, second, 1)
    driver.check_quorum()
    driver.check_quorum()
    (granted,) = driver.replies()[-1].grants
    assert (granted.first, granted.without, granted.retained_by) == (slot, ("x",), (0,))


def test_an_actor_is_retained_even_while_no_host_has_its_type() -> None:
    driver = LeaderDriver()
    first = driver.join(1, record("a", "cart", "user"))
    driver.now_ms += SETTINGS.tick_ms
    driver.hello(1, record("a", "user"), first)
    driver.commit_all()
    driver.renew(1, first, 1, retained=(RetainedActors("cart", 3, ("x",)),))
    assert driver.granted() == [], "slots of carts have no owner"
    driver.commit_all()
    second = driver.join(2, record("b"))
    driver.renew(1, first, 2, base=1)
    assert grants_without(driver) == [(second, 3, ("x",), (first,))]


# ---- removed tombstones


def test_deregistration_of_an_unknown_incarnation_waits_for_a_quorum_check() -> None:
    """The incarnation may be a member under a later leader, which has to receive the deregistration."""
    driver, first, _ = two_hosts()
    unknown = first + 50
    assert driver.deregistration(1, unknown) == [], "the stream's hello names another incarnation"
    assert driver.deregistration(9, unknown) == [], "a stream without a hello has no host"
    driver.hello(9, record("c", process="p3"), unknown)
    driver.check_quorum()
    assert [each.gone.incarnation for each in driver.of(SendGone)] == [unknown]
    driver.now_ms += TICK_MS
    driver.renew(1, first, 2, base=1)
    driver.deregistration(9, unknown)
    driver.confirm_quorum()
    assert driver.replies()
    assert not driver.of(SendGone), "this check began before the deregistration came"
    driver.check_quorum()
    assert [each.gone.incarnation for each in driver.of(SendGone)] == [unknown], "the host deregisters once more"


def test_a_repeated_deregistration_is_acknowledged_after_its_tombstone_is_gone() -> None:
    driver, _, second = two_hosts()
    driver.deregistration(2, second)
    driver.commit_all()
    assert not driver.namespace.tombstones
    driver.deregistration(2, second)
    assert [each.gone.incarnation for each in driver.of(SendGone)] == [second]


def test_each_tombstone_expires_independently_and_ends_the_wait_for_its_host() -> None:
    driver, first, second = two_hosts()
    driver.remove(first, second)
    driver.deregistration(2, second)
    assert driver.proposed(RemoveTombstones) == [RemoveTombstones(NAME, (second,))]
    driver.at(driver.now_ms + WAIT_MS)
    driver.commit_all()
    assert driver.protocol.next_deadline_ms() is None
    driver.hello(1, record("a"), first)
    assert [each.gone.awaits_deregistration for each in driver.of(SendGone)] == [False]


def test_the_leader_pauses_for_a_tick_after_a_proposal_that_failed_or_changed_nothing() -> None:
    driver, first, second = two_hosts()
    over_ms = driver.now_ms - TICK_MS + WAIT_MS
    driver.remove(first, second)
    driver.deregistration(2, second)
    driver.fail()
    assert not driver.proposals
    driver.at(driver.now_ms + TICK_MS)
    driver.log(*driver.proposals.values())
    assert driver.protocol.next_deadline_ms() is None, "the next proposal waits for the answer to this one"
    driver.commit()
    assert driver.protocol.next_deadline_ms() == driver.now_ms + TICK_MS
    driver.now_ms += TICK_MS
    driver.event(ProposalFailed(99))
    assert driver.protocol.next_deadline_ms() == over_ms, "no such proposal was in flight"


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


def test_a_member_that_gets_a_table_again_is_not_mistaken_for_one_that_did_not_install_it() -> None:
    """A relay repeats a hello, which may be older than the host's last report."""
    driver, first = one_host()
    driver.renew(1, first, 1)
    driver.hello(2, record("a"), first, by_relay=True)
    assert driver.of(SendTable)
    for number in range(2, 12):
        driver.now_ms += TIMEOUT_MS // 5
        driver.renew(2, first, number, base=number - 1)
    assert not driver.proposals


def test_a_host_that_does_not_release_slots_is_removed_as_overdue() -> None:
    driver, first, _ = two_hosts()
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
    assert len(driver.checks) == checks, "its renewals are refused"


def owing() -> tuple[LeaderDriver, int, int]:
    """Host a has just reported the table that took half of its slots, and still holds them. Returns the leader, the
    incarnation of a, and when it becomes overdue."""
    driver, first, _ = two_hosts()
    driver.renew(1, first, 2, base=1)
    driver.confirm_quorum()
    return driver, first, driver.now_ms + OVERDUE_MS


def test_a_host_that_owes_slots_of_two_tables_is_overdue_by_the_older_one() -> None:
    driver, first, overdue_ms = owing()
    driver.join(3, record("c"))
    driver.renew(1, first, 3, base=2)
    driver.at(overdue_ms)
    assert driver.proposed(CommitHostBatch)[0].removals == (Removal("a", first, Cause.OVERDUE),)


@pytest.mark.parametrize("by_former_leader", [False, True])
def test_a_host_owes_nothing_from_when_its_release_is_reported_or_in_the_log(by_former_leader: bool) -> None:
    driver, first, overdue_ms = owing()
    if by_former_leader:
        driver.log(ConfirmClear(NAME, (SlotSpan("cart", 0, driver.namespace.slots, driver.namespace.version.wire),)))
    else:
        driver.renew(1, first, 3, taken=all_held(driver, first))
    driver.check_quorum()
    assert (driver.protocol.next_deadline_ms() or 0) > overdue_ms
    assert driver.protocol._releases.overdue_ms(driver.protocol._hosts[first], overdue_ms) is None


@pytest.mark.parametrize("is_removed", [False, True])
def test_a_host_that_leaves_or_was_removed_is_not_removed_as_overdue_too(is_removed: bool) -> None:
    driver, first, overdue_ms = owing()
    if is_removed:
        driver.remove(first)
        driver.renew(2, first + 1, 1)
    else:
        driver.renew(1, first, 3, base=2, leaving=True)
        driver.fail()
    driver.at(overdue_ms)
    causes = [each.cause for batch in driver.proposed(CommitHostBatch) for each in batch.removals]
    assert causes == ([] if is_removed else [Cause.LEFT])


def test_a_host_that_installs_one_of_two_tables_has_the_failure_timeout_for_the_other() -> None:
    driver, first = one_host()
    second = driver.join(2, record("b", "user"))
    installed_ms = driver.now_ms = driver.now_ms + TICK_MS
    for number in (1, 2):
        driver.renew(1, first, number, version=driver.namespace.version.wire - 1)
        driver.renew(2, second, number)
        assert not driver.proposals
        driver.now_ms = installed_ms + TIMEOUT_MS - 1
    driver.at(installed_ms + TIMEOUT_MS)
    assert driver.proposed(CommitHostBatch)[0].removals == (Removal("a", first, Cause.OVERDUE),)


def test_a_host_that_renews_but_does_not_install_is_overdue_after_the_failure_timeout() -> None:
    driver, first, _ = two_hosts()
    told_ms = driver.now_ms
    old = driver.namespace.version.wire - 1
    number = 1
    while driver.now_ms < told_ms + TIMEOUT_MS - 300:
        number += 1
        driver.now_ms += 200
        driver.renew(1, first, number, base=number - 1, version=old)
        driver.confirm_quorum()
        assert driver.replies()
    driver.renew(2, driver.namespace.members["b"].incarnation, 1)
    driver.at(told_ms + TIMEOUT_MS - 1)
    assert not driver.proposals
    assert driver.protocol.views.list_handoffs(driver.now_ms)[0].givers[0].why == "not heard"
    driver.at(told_ms + TIMEOUT_MS)
    assert driver.proposed(CommitHostBatch)[0].removals == (Removal("a", first, Cause.OVERDUE),)


def test_one_overdue_host_is_removed_per_failure_timeout() -> None:
    """All of them lag when the cluster has too much to do; to remove them all would give it more."""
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


def test_a_silent_host_is_removed_although_an_older_member_renews() -> None:
    driver, first, second = two_hosts()
    silent_ms = driver.now_ms + TIMEOUT_MS
    driver.now_ms = silent_ms - 2 * TICK_MS
    driver.renew(1, first, 2, base=1)
    driver.at(silent_ms)
    assert driver.proposed(CommitHostBatch)[0].removals == (Removal("b", second, Cause.SILENT),)


def test_a_relayed_hello_does_not_show_that_the_host_lives() -> None:
    driver, incarnation = one_host()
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
    """Messages that hosts sent meanwhile may still wait to be read."""
    driver, _ = one_host()
    woke_ms = driver.now_ms + 3 * TIMEOUT_MS
    driver.protocol.on_stall(woke_ms)
    driver.at(woke_ms)
    assert driver.protocol.next_deadline_ms() == woke_ms + TIMEOUT_MS
    driver.at(woke_ms + TIMEOUT_MS - 1)
    assert not driver.proposals
    driver.at(woke_ms + TIMEOUT_MS)
    assert driver.proposed(CommitHostBatch)[0].reason == f"a was silent for {TIMEOUT_MS / 1000:g} s"


def two_overdue() -> tuple[LeaderDriver, list[int]]:
    """Hosts a and b still hold slots that c owns now. Host b becomes overdue in this millisecond, a did so in the one
    before; the leader has not looked since. A leadership check runs for the newest renewal of a."""
    driver = LeaderDriver()
    first, second = driver.join(1, record("a")), driver.join(2, record("b"))
    driver.renew(1, first, 1)
    driver.commit_all()
    for stream_id, incarnation in ((1, first), (2, second)):
        driver.renew(stream_id, incarnation, 2, taken=all_held(driver, incarnation))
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
    driver, (first, second, third) = two_overdue()
    removed_ms = driver.now_ms
    driver.at(removed_ms)
    assert driver.proposed(CommitHostBatch)[0].removals == (Removal("a", first, Cause.OVERDUE),)
    driver.confirm_quorum()
    assert not driver.replies(), "the lease of a is not renewed any more"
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
    driver, (first, *_) = two_overdue()
    woke_ms = driver.now_ms
    driver.protocol.on_stall(woke_ms)
    driver.at(woke_ms + TIMEOUT_MS - 1)
    assert not driver.proposed(CommitHostBatch)
    driver.at(woke_ms + TIMEOUT_MS)
    assert Removal("a", first, Cause.OVERDUE) in driver.proposed(CommitHostBatch)[0].removals


# ---- policy eventual


def test_under_eventual_renewals_are_heartbeats() -> None:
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
