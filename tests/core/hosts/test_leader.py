"""Tests the leader's handling of streams, members and renewals at exact clock readings."""

from __future__ import annotations

import pytest
from attrs import evolve

from callboard.core.hosts.known_hosts import KnownHost
from callboard.core.hosts.leader import TAKEOVER_AFTER_MS
from callboard.core.hosts.leader_events import (
    CloseStream,
    DeregistrationReceived,
    HelloReceived,
    LeaderLimits,
    Propose,
    RenewalReceived,
    RenewalsReceived,
    RequestQuorumCheck,
    SendGone,
    SendReply,
    SendTable,
    SendWelcome,
)
from callboard.core.hosts.log_requests import RenewalChecks
from callboard.core.hosts.messages import Deregistration, Gone, HeldSpan, Hello, Renewal, SlotRun
from callboard.core.hosts.tables import diff
from callboard.core.state.commands import CommitHostBatch, Removal
from callboard.core.state.slot_records import Cause, StoreOwnership
from callboard.core.state.versions import Policy
from tests.support.leader_driver import NAME, SETTINGS, SLOT_BITS, START_MS, LeaderDriver, one_host, record

TICK_MS = SETTINGS.tick_ms
SLOTS = 1 << SLOT_BITS


# ---- streams and joining


def test_concurrent_joins_share_a_batch() -> None:
    driver = LeaderDriver()
    driver.hello(1, record("a"))
    assert driver.effects == [Propose(1, CommitHostBatch(1, NAME, (record("a"),), keeps_store=True))]
    driver.hello(2, record("b"))
    driver.hello(3, record("c"))
    assert driver.effects == []
    driver.commit()
    assert [each.stream_id for each in driver.of(SendWelcome)] == [1]
    assert not driver.proposals, "batches are a tick apart"
    assert driver.protocol.next_deadline_ms() == START_MS + TICK_MS
    driver.at(START_MS + TICK_MS - 1)
    assert not driver.proposals
    driver.at(START_MS + TICK_MS)
    (batch,) = driver.proposed(CommitHostBatch)
    assert batch.upserts == (record("b"), record("c"))


def test_a_relayed_hello_creates_no_member() -> None:
    driver = LeaderDriver()
    driver.hello(1, record("a"), by_relay=True)
    assert driver.effects == []
    assert len(driver.protocol._streams) == 1
    member, incarnation = one_host()
    member.now_ms += 10 * TICK_MS
    member.hello(2, record("a", process="p2"), by_relay=True)
    assert member.effects == []
    member.hello(3, record("a"), by_relay=True, connection=2)
    assert member.of(SendWelcome)[0].welcome.incarnation == incarnation, "the same process missed its welcome"


def test_a_host_that_leaves_while_the_leader_changes_need_not_say_so_again() -> None:
    """A relay repeats its last hello to the next leader."""
    driver, incarnation = one_host()
    driver.new_leader()
    driver.hello(2, evolve(record("a"), leaving=True), incarnation, 2, by_relay=True)
    driver.commit()
    assert driver.namespace.members["a"].host.leaving
    driver.now_ms += 10 * TICK_MS
    driver.hello(3, record("a"), incarnation, 3, by_relay=True)
    assert not driver.proposals, "this hello is older"


def test_a_late_hello_from_a_former_process_evicts_no_member() -> None:
    driver, _first = one_host()
    driver.take_over(2, record("a", process="p2"))
    driver.commit()
    driver.now_ms += TICK_MS
    for by_relay in (False, True):
        driver.hello(3, record("a"), by_relay=by_relay)
        driver.check_quorum()
        assert driver.of(SendGone) == [SendGone(3, Gone(0, "this process of a was removed", replaced=True))]
        assert not driver.proposals
    driver.take_over(4, record("a", process="p3"))
    assert driver.proposals, "any other process takes the name over"


def test_queued_hellos_cannot_take_a_connected_members_name() -> None:
    driver, incarnation = one_host()
    driver.now_ms += TICK_MS
    other = record("a", process="p2")
    driver.hello(2, other)
    driver.now_ms += TAKEOVER_AFTER_MS - 1
    driver.hello(2, other)
    driver.end(2)
    driver.now_ms += 1
    driver.hello(3, other)
    assert not driver.proposals, "another stream starts over"
    driver.end(3)
    driver.now_ms += TAKEOVER_AFTER_MS
    driver.hello(1, record("a"), incarnation, 2)
    driver.hello(3, other)
    assert not driver.proposals, "as does another one of the same number"
    by_relay, _ = one_host()
    by_relay.hello(4, other, by_relay=True)
    by_relay.now_ms += TAKEOVER_AFTER_MS
    by_relay.hello(4, other, by_relay=True)
    assert not by_relay.proposals, "a relay's word may be old"
    by_relay.hello(4, other)
    assert not by_relay.proposals, "and nothing is counted from it"


def test_a_second_name_takeover_needs_the_full_delay() -> None:
    driver, _ = one_host()
    for stream_id, process in ((2, "p2"), (1, "p3")):
        driver.take_over(stream_id, record("a", process=process))
        driver.commit_all()
    driver.now_ms += TICK_MS
    driver.hello(2, record("a", process="p4"))
    assert driver.namespace.members["a"].host.process == "p3"
    assert not driver.proposed(CommitHostBatch)


@pytest.mark.parametrize("is_member", [False, True])
def test_of_two_streams_that_ask_for_one_name_the_later_one_counts_and_only_a_members_stays(is_member: bool) -> None:
    driver, incarnation = one_host()
    last = record("a", process="p3")
    driver.hello(2, last, by_relay=not is_member)
    driver.now_ms += TAKEOVER_AFTER_MS
    driver.hello(3, record("b"))  # the others wait for this batch
    if is_member:
        driver.hello(1, record("a", weight=50), incarnation)
    else:
        driver.remove(incarnation)
        driver.hello(1, record("a", process="p2"))
    driver.hello(2, last)
    assert driver.closed() == ([] if is_member else [(1, "ABORTED")])
    driver.commit()
    assert [each.stream_id for each in driver.of(SendWelcome)] == [3]
    driver.at(driver.now_ms + TICK_MS)
    assert driver.proposed(CommitHostBatch)[0].upserts == (last,)


def test_a_change_that_a_removed_host_asked_for_does_not_bring_it_back() -> None:
    driver, incarnation = one_host()
    driver.hello(2, record("b"))  # the change waits for this batch
    driver.hello(1, record("a", weight=50), incarnation)
    driver.remove(incarnation)
    driver.commit()
    driver.at(driver.now_ms + TICK_MS)
    assert not driver.proposed(CommitHostBatch)


def test_a_removed_host_learns_immediately_of_its_removal_and_whether_to_deregister() -> None:
    driver, incarnation = one_host()
    gone = Gone(incarnation, "incarnation 1 of a was removed", awaits_deregistration=True)
    assert driver.log(CommitHostBatch(1, NAME, removals=(Removal("a", incarnation),))) == [SendGone(1, gone)]
    assert driver.renew(1, incarnation, 1) == driver.hello(1, record("a"), incarnation) == [SendGone(1, gone)]
    confirmed = SendGone(1, evolve(gone, awaits_deregistration=False))
    assert confirmed in driver.deregistration(1, incarnation)
    assert driver.renew(1, incarnation, 2) == [confirmed]


def test_a_process_that_names_another_incarnation_than_its_own_is_not_a_member() -> None:
    driver, _ = one_host()
    driver.hello(2, record("a"), 50, 2)
    assert driver.confirm_quorum() == [SendGone(2, Gone(50, "incarnation 50 of a was removed", replaced=False))]


@pytest.mark.parametrize("is_corrected", [False, True])
def test_only_the_last_hello_of_a_stream_is_rejected_and_by_a_check_that_began_after_it(is_corrected: bool) -> None:
    driver, incarnation = one_host()
    driver.renew(1, incarnation, 1)
    driver.hello(1, record("a"), incarnation, policy=Policy.EVENTUAL)
    driver.confirm_quorum()
    assert driver.closed() == []
    if is_corrected:
        driver.hello(1, record("a"), incarnation)
    driver.check_quorum()
    assert [type(each) for each in driver.effects] == ([] if is_corrected else [CloseStream])


def test_a_leader_stays_silent_if_the_host_knows_a_newer_epoch() -> None:
    """It may not know the host's incarnation, nor its table, and take it for gone or for out of its mind."""
    for incarnation, version in ((1, 1 << 40), (7, 1)):
        driver, _ = one_host()
        driver.event(RenewalReceived(1, Renewal(1, incarnation, 1, driver.protocol.epoch + 1, version)))
        assert driver.effects == [CloseStream(1, "ABORTED", "leader epoch 1 was superseded by epoch 2")]
        assert len(driver.protocol._streams) == 0


def test_a_deposed_leader_does_not_reject_hosts_admitted_by_its_successor() -> None:
    """Members use another store by now."""
    driver = LeaderDriver()
    first = driver.join(1, evolve(record("a"), store_id="s1"))
    deposed = driver.protocol
    driver.new_leader()
    driver.remove(first)
    other = driver.join(7, evolve(record("b"), store_id="s2"))
    driver.protocol = deposed
    for stream_id, incarnation in ((2, 0), (3, other), (4, first)):
        driver.hello(stream_id, evolve(record("b"), store_id="s2"), incarnation)
        assert driver.closed() == []
    driver.at(driver.now_ms + TICK_MS)
    driver.fail_quorum_check()
    assert driver.closed() == []
    driver.at(driver.now_ms + TICK_MS)
    driver.confirm_quorum()
    assert driver.closed() == [(each, "FAILED_PRECONDITION") for each in (2, 3, 4)], "it leads"


def test_host_updates_are_ignored_until_the_host_knows_its_incarnation() -> None:
    driver, incarnation = one_host()
    driver.now_ms += TICK_MS
    driver.hello(2, record("a", weight=50), connection=2)
    assert [each.welcome.incarnation for each in driver.of(SendWelcome)] == [incarnation]
    assert not driver.proposals


def test_host_rejection_reasons() -> None:
    driver = LeaderDriver(limits=LeaderLimits(streams_max=2))
    driver.hello(1, record("a"), policy=Policy.EVENTUAL)
    assert driver.closed() == [], "if this leader leads"
    driver.confirm_quorum()
    assert driver.closed() == [(1, "FAILED_PRECONDITION")]
    driver.hello(2, evolve(record("a"), actor_types=()))
    assert driver.closed() == [(2, "INVALID_ARGUMENT")]
    driver.hello(2, evolve(record("a"), store_floor=StoreOwnership(fence=-1)))
    assert driver.closed() == [(2, "INVALID_ARGUMENT")]
    driver.hello(3, record("a"))
    driver.hello(4, record("b"))
    assert driver.closed() == []
    driver.hello(5, record("c"))
    assert driver.closed() == [(5, "RESOURCE_EXHAUSTED")]
    assert list(driver.protocol._streams) == [3, 4]
    driver.hello(4, record("b"))
    assert driver.closed() == [], "who is there already may say so again"
    driver.event(HelloReceived(4, Hello("elsewhere", Policy.EXCLUSIVE, record("b"), 0, 1, 0, b"")))
    assert driver.closed() == [(4, "INVALID_ARGUMENT")]


@pytest.mark.parametrize("ends", [False, True])
def test_a_stream_cannot_act_for_another_host(*, ends: bool) -> None:
    """Neither while it waits to join, nor when it has: its host would be looked for under the other name for ever."""
    driver = LeaderDriver()
    driver.hello(1, record("a"))
    driver.hello(2, record("b"))
    driver.hello(2, record("c"))
    assert driver.closed() == [(2, "INVALID_ARGUMENT")]
    driver.hello(1, record("c"))
    assert driver.closed() == [(1, "INVALID_ARGUMENT")]
    if ends:
        driver.end(1)
        driver.end(2)
    driver.commit()
    driver.at(driver.now_ms + TICK_MS)
    assert not driver.proposals
    assert list(driver.namespace.members) == ["a"]
    assert len(driver.protocol._streams) == 0


def test_older_connections_do_not_count() -> None:
    driver, incarnation = one_host()
    driver.hello(2, record("a"), incarnation, 5)
    assert driver.closed() == [(1, "ABORTED")]
    driver.hello(3, record("a"), incarnation, 4)
    assert driver.closed() == [(3, "ABORTED")]
    driver.renew(2, incarnation, 1, connection=4)
    assert not driver.checks
    driver.renew(3, incarnation, 1, connection=5)
    assert driver.closed() == [(3, "FAILED_PRECONDITION")]
    driver.renew(2, incarnation, 1, connection=5)
    assert driver.checks


def test_a_table_is_resent_on_request() -> None:
    driver, incarnation = one_host()
    driver.request_table(1, incarnation)
    assert driver.effects == [SendTable(1, diff(None, driver.protocol._feed.view))]
    driver.now_ms += TICK_MS
    for stream_id, other in ((2, incarnation), (1, incarnation + 7)):
        driver.request_table(stream_id, other)
        assert driver.effects == []
    driver.hello(2, record("a"), incarnation, 2)
    driver.request_table(1, incarnation)
    assert driver.effects == []


def test_snapshot_requests_are_rate_limited() -> None:
    driver, incarnation = one_host()
    snapshots = 0
    for _ in range(100):
        driver.request_table(1, incarnation)
        snapshots += len(driver.of(SendTable))
    assert snapshots == 1
    driver.now_ms += SETTINGS.tick_ms // 2 - 1
    driver.request_table(1, incarnation)
    assert not driver.of(SendTable)
    driver.now_ms += 1
    driver.request_table(1, incarnation)
    assert driver.of(SendTable)


# ---- renewals and leadership checks


def test_renewals_are_collected_for_a_tick_then_confirmed_then_answered() -> None:
    driver, first = one_host()
    second = driver.join(2, record("b"))
    began_ms = driver.now_ms
    driver.renew(1, first, 1)
    assert driver.of(RequestQuorumCheck) == [RequestQuorumCheck(1)], "the first need not wait"
    driver.now_ms += 1
    driver.renew(2, second, 1)
    assert not driver.of(RequestQuorumCheck)
    driver.confirm_quorum()
    assert [each.stream_id for each in driver.of(SendReply)] == [1], "the second came after the check was proposed"
    assert driver.replies()[0].number == 1
    assert driver.protocol.next_deadline_ms() == began_ms + TICK_MS
    assert not driver.of(RequestQuorumCheck)
    driver.renew(1, first, 2, base=1)
    driver.at(began_ms + TICK_MS - 1)
    assert not driver.of(RequestQuorumCheck)
    driver.at(began_ms + TICK_MS)
    assert driver.of(RequestQuorumCheck) == [RequestQuorumCheck(2)]
    driver.confirm_quorum()
    assert [(each.stream_id, each.reply.number) for each in driver.of(SendReply)] == [(2, 1), (1, 2)]
    assert all(each.version == driver.namespace.version.wire for each in driver.replies())


def test_one_check_answers_renewals_that_a_relay_sends_together() -> None:
    driver = LeaderDriver()
    joined = [driver.join(stream_id, record(name)) for stream_id, name in ((1, "a"), (2, "b"))]
    renewals = (RenewalReceived(each, Renewal(1, each, 1, 1, 0)) for each in joined)
    driver.event(RenewalsReceived(tuple(renewals)))
    driver.confirm_quorum()
    assert [each.incarnation for each in driver.replies()] == joined


def test_a_renewal_that_is_repeated_or_overtaken_is_not_answered() -> None:
    driver, incarnation = one_host()
    driver.renew(1, incarnation, 2)
    driver.confirm_quorum()
    for number in (2, 1):
        driver.renew(1, incarnation, number)
        assert driver.check_quorum() == []


@pytest.mark.parametrize("policy", [Policy.EXCLUSIVE, Policy.EVENTUAL])
@pytest.mark.parametrize("cause", [Cause.LEFT, Cause.CRASHED, Cause.REMOVED])
def test_no_renewal_is_answered_after_a_deregistration_or_a_removal(policy: Policy, cause: Cause) -> None:
    """Neither the one in the running check, nor the one that waits for the next."""
    driver = LeaderDriver(policy)
    incarnation = driver.join(1, record("a"))
    driver.now_ms += TICK_MS
    for number in (1, 2):
        driver.renew(1, incarnation, number)
    if cause is Cause.REMOVED:
        driver.remove(incarnation)
    else:
        driver.event(DeregistrationReceived(1, Deregistration(incarnation, has_crashed=cause is Cause.CRASHED)))
        assert driver.proposed(CommitHostBatch)[0].removals == (Removal("a", incarnation, cause),)
    assert driver.confirm_quorum() == driver.at(driver.now_ms + TICK_MS) == []


def test_the_leader_knows_what_a_host_holds_from_a_full_report_until_a_renewal_is_lost_or_the_stream_changes() -> None:
    known = KnownHost(7, "a", "p1", ("cart",), heard_ms=0)
    for number, base, is_news, is_known in ((1, 0, True, True), (2, 1, False, True), (4, 3, False, False)):
        assert known.apply_report(Renewal(number, 7, 1, 1, version=0, base_number=base)) is is_news
        assert known.holding_known is is_known
    known.apply_report(Renewal(5, 7, 1, 1, version=0))
    known.on_connected(stream_id=2, connection=2)
    assert not known.holding_known


def test_a_renewal_before_the_hello_ends_the_stream_and_says_nothing() -> None:
    driver, incarnation = one_host()
    for renewed in (incarnation, incarnation + 7):
        driver.renew(2, renewed, 1)
        assert [type(each) for each in driver.effects] == [CloseStream]
        assert driver.closed() == [(2, "FAILED_PRECONDITION")]


@pytest.mark.parametrize(
    ("held", "why"),
    [
        (HeldSpan("cart", -1, 1, 1, 1), "slots -1 to -1"),
        (HeldSpan("cart", 0, 0, 1, 1), "slots 0 to -1"),
        (HeldSpan("cart", SLOTS - 1, 2, 1, 1), f"slots {SLOTS - 1} to {SLOTS}"),
        (HeldSpan("nothing", 0, 1, 1, 1), "no actor type nothing"),
    ],
)
def test_impossible_renewals_end_the_stream(held: HeldSpan, why: str) -> None:
    for field in ("taken", "requests"):
        driver, incarnation = one_host()
        driver.renew(1, incarnation, 1, taken=(held,) if field == "taken" else (), requests=(held,))
        assert driver.closed() == [(1, "INVALID_ARGUMENT")]
        assert not driver.checks
        text = str(driver.effects[0])
        assert why in text
    driver, incarnation = one_host()
    driver.renew(1, incarnation, 1, dropped=(SlotRun(held.actor_type, held.first, held.count),))
    assert driver.closed() == [(1, "INVALID_ARGUMENT")]


def test_the_last_slot_may_be_named_but_no_version_that_does_not_exist() -> None:
    driver, incarnation = one_host()
    driver.renew(1, incarnation, 1, taken=(HeldSpan("cart", SLOTS - 1, 1, 1, 1),))
    assert driver.checks
    driver.renew(1, incarnation, 2, version=driver.namespace.version.wire + 1)
    assert driver.closed() == [(1, "INVALID_ARGUMENT")]


def test_a_failed_quorum_check_carries_its_work_to_the_next() -> None:
    checks = RenewalChecks(due_ms=0)
    checks.collect(7, 1)
    checks.collect(8, 1)
    checks.begin(0, 40)
    first = checks.check_id
    checks.collect(8, 2)
    assert checks.on_failed(first) is True
    assert checks.on_failed(first) is False, "it is over"
    assert checks.on_confirmed(first) is None
    assert checks.begin(40, 40) == {7: 1, 8: 2}


def test_an_earlier_quorum_check_does_not_complete_a_later_one() -> None:
    checks = RenewalChecks(due_ms=0)
    checks.collect(7, 1)
    checks.begin(0, 40)
    assert checks.on_failed(checks.check_id)
    checks.begin(40, 40)
    assert checks.on_failed(checks.check_id - 1) is False
    assert checks.on_confirmed(checks.check_id - 1) is None
    assert checks.running
    assert checks.on_confirmed(checks.check_id) == {7: 1}
