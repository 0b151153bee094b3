"""Tests rules C1 to C4: how a host selects a replica, switches replicas and deregisters."""

from __future__ import annotations

from itertools import count
from typing import TypeVar
from unittest.mock import Mock

import pytest

from callboard.core.hosts.connection import (
    FIRST_PAUSE_MS,
    GIVE_UP_MS,
    LONGEST_PAUSE_MS,
    SILENCE_MS,
    Connection,
    ConnectionEffect,
    ConnectionEvent,
    Dial,
    EndStream,
    Failed,
    LeaseRenewed,
    Left,
    Probe,
    Redirected,
    ReplicaFound,
    StoreAwaited,
    Welcomed,
)
from callboard.core.hosts.host_events import (
    Connected,
    Disconnected,
    GoneReceived,
    Granted,
    LeaveRequested,
    ReplyReceived,
    SendDeregistration,
    SendHello,
    SendRenewal,
    StopAdmitting,
    Stopped,
    TableReceived,
    WelcomeReceived,
)
from callboard.core.hosts.leases import BLOCKED_MS, reply_timeout_ms, was_stalled
from callboard.core.hosts.messages import Deregistration, Gone, HeldSpan, Hello, RenewalReply, Tick, Welcome
from callboard.core.hosts.replicas import ReplicaAddresses
from callboard.core.hosts.tables import diff
from callboard.core.state.slot_records import HandoffSettings, HostRecord, StoreOwnership
from callboard.core.state.versions import Policy
from tests.support.host_driver import view

REPLICAS = ("r1:1", "r2:1", "r3:1")
TIMES = HandoffSettings(lease_ms=6000)
TIMEOUT_MS = 2000
RECORD = HostRecord("a", "a:1", ("cart",), process="-")
Effect = TypeVar("Effect")


class Driver:
    """A connection, its clock, and the effects of the last event."""

    def __init__(self, *, cut: float = 0, departed_hello: Hello | None = None) -> None:
        tokens = map(str, count(1))
        addresses = ReplicaAddresses(REPLICAS, 0)
        self.connection = Connection(
            "shop",
            Policy.EXCLUSIVE,
            RECORD,
            addresses,
            lambda: next(tokens),
            lambda: cut,
            departed_hello=departed_hello,
        )
        self.now_ms = 10_000
        self.effects: list[ConnectionEffect] = []

    def event(self, event: ConnectionEvent) -> list[ConnectionEffect]:
        self.effects = self.connection.handle(event, self.now_ms)
        return self.effects

    def of(self, kind: type[Effect]) -> list[Effect]:
        return [each for each in self.effects if isinstance(each, kind)]

    @property
    def number(self) -> int:
        """Of the present stream, or of the next one."""
        return self.connection.streams_ended + 1

    def dial(self) -> Dial:
        """Let time pass until the host dials."""
        while not self.of(Dial):
            due_ms = self.connection.next_deadline_ms()
            assert due_ms is not None, "the host never dials again"
            self.now_ms = max(self.now_ms, due_ms)
            self.event(Tick())
        (dial,) = self.of(Dial)
        return dial

    def connect(self) -> Hello:
        """Open the stream that the host wants. Returns its hello."""
        self.dial()
        self.event(Connected(self.number))
        (hello,) = self.of(SendHello)
        return hello.hello

    def end(self, reason: str = "", moved_to: tuple[str, ...] = (), **how: bool) -> None:
        self.event(Disconnected(self.number, reason, moved_to=moved_to, **how))

    def welcome(self, incarnation: int = 7, times: HandoffSettings = TIMES) -> None:
        self.event(WelcomeReceived(self.number, Welcome(incarnation, 1, Policy.EXCLUSIVE, 2, times)))

    def gone(self, incarnation: int = 7, **how: bool) -> None:
        self.event(GoneReceived(self.number, Gone(incarnation, "it was removed", **how)))

    def join(self, incarnation: int = 7) -> None:
        """Become a member."""
        self.connect()
        self.welcome(incarnation)

    def reply(self, *grants: HeldSpan) -> None:
        """Let the host renew, and answer."""
        self.effects = []
        while not self.of(SendRenewal):
            due_ms = self.connection.next_deadline_ms()
            assert due_ms is not None
            self.now_ms = due_ms
            self.event(Tick())
        (renewal,) = self.of(SendRenewal)
        reply = RenewalReply(renewal.renewal.number, 7, 1, 0, True, grants, leaves=False)
        self.event(ReplyReceived(self.number, reply))

    def silent_for(self, until: type = EndStream) -> int:
        """How long the host then waits for an answer, in milliseconds."""
        began_ms = self.now_ms
        while not self.of(until):
            due_ms = self.connection.next_deadline_ms()
            assert due_ms is not None, "the host never leaves the replica"
            self.now_ms = due_ms
            self.event(Tick())
        return self.now_ms - began_ms


# ---- C1: one stream at a time


@pytest.mark.parametrize(("named", "dialed"), [("r3:1", "r3:1"), ("r2:1", "r2:1"), ("stranger:1", "r2:1")])
def test_redirect_leads_only_to_known_addresses(named: str, dialed: str) -> None:
    driver = Driver()
    driver.join()
    driver.event(Redirected(driver.number, named))
    assert driver.of(EndStream)
    driver.end()
    assert driver.dial().address == dialed


@pytest.mark.parametrize(
    ("hosts", "since_renewal_ms", "delay_ms"), [(2, 0, 50), (50, 0, 500), (1000, 0, 1333), (1000, 1000, 333)]
)
def test_redials_follow_the_renewal_order(hosts: int, since_renewal_ms: int, delay_ms: int) -> None:
    driver = Driver()
    driver.join()
    driver.connection.host.view = Mock(hosts=range(hosts), version=0, digest=b"")
    driver.reply()
    driver.now_ms += since_renewal_ms
    driver.end()
    assert driver.silent_for(Dial) == delay_ms


@pytest.mark.parametrize(("hosts", "patience_ms"), [(2, 1000), (200, 2000), (1000, 2333)])
def test_displaced_host_waits_its_turn(hosts: int, patience_ms: int) -> None:
    """It allows 10 ms for each host that may be ahead of it, but keeps half of its lease."""
    driver = Driver()
    driver.join()
    driver.connection.host.view = Mock(hosts=range(hosts), version=0, digest=b"")
    driver.reply()
    driver.end()
    driver.connect()
    assert driver.silent_for(Probe) == patience_ms


def test_a_host_dials_replicas_in_turn_with_backoff() -> None:
    driver, dialled, pauses = Driver(), [], []
    for number in range(1, 9):
        before_ms, dial = driver.now_ms, driver.dial()
        assert dial.connection == number
        dialled.append(dial.address)
        pauses.append(driver.now_ms - before_ms)
        assert driver.event(Tick()) == [], "it has a stream"
        driver.event(Disconnected(number - 1))
        assert driver.connection.streams_ended == number - 1, "that one was over"
        driver.end()
    assert dialled == ["r1:1", "r2:1", "r3:1"] * 2 + ["r1:1", "r2:1"]
    assert pauses == [0, 50, 100, 200, 400, 800, 1600, LONGEST_PAUSE_MS]


def test_jitter_shortens_the_backoff_by_up_to_half() -> None:
    driver = Driver(cut=1)
    driver.dial()
    driver.end()
    assert driver.connection.next_deadline_ms() == driver.now_ms + FIRST_PAUSE_MS // 2


@pytest.mark.parametrize(("welcomed", "lasted_ms", "pause_ms"), [(True, 1, 50), (True, 0, 200), (False, 1, 200)])
def test_backoff_resets_after_a_long_lived_stream(*, welcomed: bool, lasted_ms: int, pause_ms: int) -> None:
    driver = Driver()
    for _ in range(2):
        driver.dial()
        driver.end()
    driver.connect()
    if welcomed:
        driver.welcome()
    driver.now_ms += LONGEST_PAUSE_MS + lasted_ms
    driver.end()
    assert driver.connection.next_deadline_ms() == driver.now_ms + pause_ms


def test_a_host_follows_its_cluster_to_other_addresses_immediately() -> None:
    driver = Driver()
    driver.dial()
    driver.end()
    driver.dial()
    driver.end(moved_to=("m1:1",))
    assert driver.connection.next_deadline_ms() == driver.now_ms + FIRST_PAUSE_MS
    assert driver.dial().address == "m1:1"


def test_events_of_former_streams_are_ignored() -> None:
    driver = Driver()
    driver.connect()
    driver.end()
    assert driver.event(Connected(1)) == []
    driver.connect()
    for event in (Connected(1), StoreAwaited(1), WelcomeReceived(1, Welcome(7, 1, Policy.EXCLUSIVE, 2, TIMES))):
        assert driver.event(event) == []
    assert driver.connection.joins


def test_a_joining_host_reports_its_store_ownership_record() -> None:
    driver = Driver()
    driver.dial()
    ownership = StoreOwnership("us/1", 3, 4)
    driver.event(Connected(1, ownership))
    assert [each.hello.host.store_floor for each in driver.of(SendHello)] == [ownership]


def test_a_dead_replica_of_the_new_group_hides_no_other_while_former_ones_answer() -> None:
    new = ("m1:1", "m2:1", "m3:1")
    for first in (*range(3), *range(1 << 16, (1 << 16) + 3)):  # in both directions
        replicas, dialled = ReplicaAddresses(("r1:1", "r2:1", "r3:1"), first), set()
        for _ in range(10):
            address = replicas.next()
            if address in new:
                dialled.add(address)
            else:
                replicas.follow(tuple(new))
        assert dialled == set(new)


def test_former_replicas_do_not_keep_a_host_from_the_new_group() -> None:
    """Seed 2097 of the simulator: the new group was not ready yet, and the pauses grew at the former replicas."""
    driver, dials = Driver(), []
    driver.dial()
    driver.end(moved_to=("m1:1", "m2:1"))
    for _ in range(8):
        ended_ms = driver.now_ms
        dials.append((driver.dial().address, (driver.now_ms - ended_ms) / FIRST_PAUSE_MS))
        driver.end("refused")
    assert [address for address, _ in dials] == ["m1:1", "m2:1", *REPLICAS, "m1:1", "m2:1", REPLICAS[0]]
    assert [pause for _, pause in dials] == [1, 2, 4, 1, 1, 1, 8, 16]


@pytest.mark.parametrize("first", [*range(3), *range(1 << 16, (1 << 16) + 3)])
def test_repeated_redirects_do_not_pin_a_host_to_one_replica(first: int) -> None:
    """Seed 428 of the simulator: a new replica was unreachable, and a retired one won every probe."""
    new = ("m1:1", "m2:1", "m3:1")
    replicas, dialled = ReplicaAddresses(("r1:1", "r2:1", "r3:1"), first), set()
    for _ in new:
        replicas.follow(tuple(new))
        dialled.add(replicas.next(avoid="r1:1"))
    assert dialled == set(new)


def test_hosts_cycle_through_replicas_in_both_directions() -> None:
    for first, order in ((0, "abc"), (1 << 15, "cab"), (1 << 16, "bac"), (1 << 17, "cab")):
        replicas = ReplicaAddresses(("a:1", "b:1", "c:1"), first)
        assert "".join(replicas.next()[0] for _ in order) == order


@pytest.mark.parametrize(("first", "begins", "again"), [(5, "o:1", "m:1"), ((1 << 16) + 1, "o:1", "n:1")])
def test_a_host_dials_the_newest_group_first(first: int, begins: str, again: str) -> None:
    replicas, moved = ReplicaAddresses(("a:1", "m:1"), first), ("m:1", "n:1", "o:1")
    assert replicas.follow(()) is False
    assert replicas.follow(moved) is True
    assert replicas.addresses == ("m:1", "n:1", "o:1", "a:1")
    assert replicas.former == {"a:1"}
    assert replicas.next() == begins
    assert replicas.follow(moved) is False
    assert replicas.next() == again


# ---- C2: silent replicas


@pytest.mark.parametrize(
    ("policy", "times", "timeout"),
    [
        (Policy.EXCLUSIVE, HandoffSettings(lease_ms=6000), 2000),
        (Policy.EXCLUSIVE, HandoffSettings(lease_ms=900), 1000),
        (Policy.EVENTUAL, HandoffSettings(lease_ms=1, failure_timeout_ms=9000), 3000),
        (Policy.EVENTUAL, HandoffSettings(failure_timeout_ms=9000, max_isolation_ms=6000), 2000),
        (Policy.EVENTUAL, HandoffSettings(failure_timeout_ms=9000, max_isolation_ms=60_000), 3000),
    ],
)
def test_the_reply_timeout_is_a_third_of_the_allowed_silence(
    policy: Policy, times: HandoffSettings, timeout: int
) -> None:
    assert reply_timeout_ms(policy, times) == timeout


def test_a_joining_host_leaves_a_silent_replica() -> None:
    driver = Driver()
    driver.connect()
    assert driver.silent_for() == SILENCE_MS
    driver.event(Tick())
    assert not driver.of(EndStream), "once is enough"
    driver.end()
    assert driver.dial().address == "r2:1"


def test_a_member_stays_with_a_replica_that_answers() -> None:
    driver = Driver()
    driver.join()
    until_ms = driver.now_ms + 5 * TIMEOUT_MS
    while driver.now_ms < until_ms:
        driver.reply()
        assert not driver.of(EndStream)


def test_a_host_does_not_blame_the_replica_while_its_store_is_slow() -> None:
    driver = Driver()
    driver.connect()
    driver.event(StoreAwaited(1))
    for _ in range(10):
        driver.now_ms += 1000
        driver.event(Tick())
        assert not driver.of(EndStream)
    driver.welcome()
    assert driver.of(Welcomed)


def test_a_late_member_keeps_its_stream_and_moves_to_the_first_replica_that_answers_a_probe() -> None:
    driver = Driver()
    driver.join()
    assert driver.silent_for(Probe) == TIMEOUT_MS
    assert driver.effects == [Probe(1, ("r2:1", "r3:1"))]
    driver.event(ReplicaFound(1, "r3:1"))
    assert driver.of(Probe) == [Probe(1, ())]
    assert driver.of(EndStream)
    assert driver.event(ReplicaFound(1, "r2:1")) == []
    driver.end()
    assert driver.dial().address == "r3:1"


def test_a_reply_ends_the_probes() -> None:
    driver = Driver()
    driver.join()
    driver.silent_for(Probe)
    driver.reply()
    assert driver.of(Probe) == [Probe(1, ())]
    assert driver.event(ReplicaFound(1, "r2:1")) == []


def test_a_late_reply_does_not_restart_the_timeout_of_the_next_renewal() -> None:
    driver = Driver()
    driver.join()
    driver.effects = []
    driver.silent_for(SendRenewal)
    driver.now_ms += 500
    driver.event(ReplyReceived(1, RenewalReply(1, 7, 1, 0, True, (), leaves=False)))
    assert driver.silent_for(Probe) == TIMEOUT_MS - 500


def test_a_member_stops_writing_to_a_silent_stream_and_finally_gives_it_up() -> None:
    driver = Driver()
    driver.join()
    began_ms = written_ms = driver.now_ms
    while not driver.of(EndStream):
        driver.now_ms += 100
        driver.event(Tick())
        written_ms = driver.now_ms if driver.of(SendRenewal) else written_ms
    assert TIMES.lease_ms - TIMEOUT_MS < written_ms - began_ms <= TIMES.lease_ms
    assert driver.now_ms - began_ms == TIMEOUT_MS + GIVE_UP_MS


def test_the_reply_timeout_grows_with_each_silent_replica() -> None:
    driver, waited = Driver(), []
    driver.join()
    driver.end()
    driver.connect()
    for _ in range(6):
        waited.append(driver.silent_for(Probe))
        driver.event(ReplicaFound(driver.number, driver.of(Probe)[0].addresses[0]))
        driver.end()
        driver.connect()
    assert waited == [TIMEOUT_MS // 2 << doubled for doubled in (0, 1, 2, 3, 4, 4)]
    driver.welcome()
    driver.reply()
    assert driver.of(LeaseRenewed)
    assert driver.silent_for(Probe) < 2 * TIMEOUT_MS


def test_a_stalled_host_gives_its_replica_time_to_answer() -> None:
    driver = Driver()
    driver.connect()
    due_ms = driver.connection.next_deadline_ms()
    assert due_ms is not None
    driver.now_ms = due_ms + SILENCE_MS
    assert driver.event(Tick())
    assert not driver.of(EndStream)
    assert driver.silent_for() == SILENCE_MS
    driver.end()
    driver.connect()
    driver.now_ms += SILENCE_MS + BLOCKED_MS - 1 - 2000
    for _ in range(3):
        driver.event(Tick())
        driver.now_ms += BLOCKED_MS - 1
    assert driver.silent_for() == 0, "it was never late by so much"
    assert was_stalled(due_ms, due_ms + BLOCKED_MS)


# ---- C3: hosts that are out for good


def test_a_host_rejected_by_every_replica_stops() -> None:
    driver = Driver()
    for rejections in ((True, True, False), (True, True)):
        for is_rejection in rejections:
            driver.dial()
            driver.end("no such namespace", is_rejection=is_rejection)
            assert driver.connection.over is None
    assert driver.connection.has_tried_all_replicas
    assert driver.connection.is_rejected
    driver.dial()
    driver.end("no such namespace", is_rejection=True)
    text = "no such namespace (response from replica r3:1)"
    assert driver.effects == [Stopped(text)]
    assert driver.connection.has_left
    assert driver.connection.next_deadline_ms() is None


def test_a_member_continues_even_if_every_replica_rejects_it() -> None:
    driver = Driver()
    driver.join()
    driver.end()
    assert not driver.connection.has_tried_all_replicas
    assert not driver.connection.is_rejected
    for _ in range(5):
        driver.dial()
        driver.end("a restored cluster", is_rejection=True)
    assert driver.dial()


def test_a_host_whose_name_was_taken_stops_and_deregisters() -> None:
    driver = Driver()
    driver.join()
    driver.gone(replaced=True)
    text = "another process took the name a (each host needs its own): it was removed"
    assert driver.effects == [SendDeregistration(1, Deregistration(7, "1")), Stopped(text, replaced=True)]
    driver.gone()
    assert driver.effects == [Left(is_heard=True)]


def test_a_fault_ends_the_host() -> None:
    driver = Driver()
    driver.join()
    assert driver.event(Failed("no such name")) == [Stopped("no such name")]
    assert driver.connection.has_left


# ---- C4: deregistration


def test_a_removed_host_rejoins_and_deregisters_once_with_the_next_leader() -> None:
    driver = Driver()
    driver.join()
    driver.gone()
    reason = "it was removed"
    assert driver.effects == [
        SendDeregistration(1, Deregistration(7, "1")),
        Stopped(reason, returns=True),
        EndStream(reason),
    ]
    driver.gone()
    assert driver.effects == [], "the deregistration response, on a stream that ends"
    driver.end()
    hello = driver.connect()
    assert (hello.incarnation, hello.host.process) == (0, "2")
    driver.welcome(8)
    assert driver.of(SendDeregistration) == [SendDeregistration(2, Deregistration(7, "1"))]
    (welcomed,) = driver.of(Welcomed)
    assert (welcomed.hello.incarnation, welcomed.hello.connection) == (8, 2)
    driver.welcome(8)
    assert not driver.of(SendDeregistration)


def test_a_host_repeats_its_deregistration_until_a_leader_has_it() -> None:
    driver = Driver()
    driver.join()
    driver.event(LeaveRequested("stop"))
    assert driver.effects == [SendDeregistration(1, Deregistration(7, "1")), Stopped("stop")]
    driver.gone(6)
    assert driver.effects == [], "that is another incarnation"
    driver.gone(awaits_deregistration=True)
    assert driver.effects == [SendDeregistration(1, Deregistration(7, "1"))]
    driver.end()
    hello = driver.connect()
    assert (hello.incarnation, hello.connection, hello.host.process) == (7, 2, "1")
    driver.welcome()
    assert driver.effects == [SendDeregistration(2, Deregistration(7, "1"))]
    driver.event(TableReceived(2, diff(None, view(4, {}))))
    assert driver.connection.next_deadline_ms() is None, "the replica is not silent"
    driver.gone()
    assert driver.effects == [Left(is_heard=True)]
    assert driver.connection.has_left
    driver.gone()
    assert driver.effects == [], "once is enough"
    driver.end()
    assert driver.effects == []
    assert driver.connection.next_deadline_ms() is None


def test_a_host_stopped_during_backoff_deregisters_immediately() -> None:
    driver = Driver()
    driver.join()
    driver.end()
    driver.event(LeaveRequested("stop"))
    assert driver.effects == [Stopped("stop"), Dial(2, "r2:1")]


def test_a_host_stopped_while_rejoining_deregisters_its_former_incarnation_immediately() -> None:
    """On another stream, which waits neither for a pause nor for the state store."""
    driver = Driver()
    driver.join()
    driver.gone()
    driver.end()
    driver.dial()
    driver.event(LeaveRequested("stop"))
    assert [type(each) for each in driver.effects] == [Stopped, EndStream]
    assert not driver.connection.joins
    driver.end()
    assert driver.effects == [Dial(3, "r3:1")]
    driver.event(Connected(3))
    assert [each.hello.incarnation for each in driver.of(SendHello)] == [7]
    driver.end()
    assert driver.connection.next_deadline_ms() == driver.now_ms + FIRST_PAUSE_MS


def test_a_host_stopped_before_joining_sends_nothing() -> None:
    driver = Driver()
    driver.dial()
    assert driver.event(LeaveRequested("stop")) == [Stopped("stop")]
    assert driver.event(Connected(1)) == []


def test_a_stopping_host_skips_handoff_if_no_replica_runs() -> None:
    driver = Driver()
    driver.join()
    driver.event(TableReceived(1, diff(None, view(4, {"cart": (7,) * 4}))))
    driver.reply(HeldSpan("cart", 0, 4, 4, 5))
    assert driver.of(Granted)
    driver.event(LeaveRequested("stop"))
    driver.end()
    for _ in REPLICAS:
        assert not driver.of(StopAdmitting)
        driver.dial()
        driver.end(is_reached=False)
    assert driver.of(StopAdmitting)


def test_a_stopping_host_gives_up_when_no_replica_can_be_reached() -> None:
    driver = Driver()
    driver.join()
    driver.event(LeaveRequested("stop"))
    driver.end()
    for is_reached in (False, False, True, False, False):
        driver.dial()
        driver.end(is_reached=is_reached)
        assert not driver.connection.has_left
    driver.dial()
    driver.end(is_reached=False)
    assert driver.effects == [Left(is_heard=False)]
    assert driver.connection.has_left


def test_a_host_that_does_not_stop_waits_for_replicas_to_come_back() -> None:
    driver = Driver()
    driver.join()
    driver.end()
    for _ in range(9):
        driver.dial()
        driver.end(is_reached=False)
    driver.join()
    assert driver.of(Welcomed)


def test_the_deregistration_of_a_dead_host_needs_only_its_last_hello() -> None:
    """`callboard run` says it. Its connection is newer than those of the host, as far as their numbers are known."""
    driver = Driver()
    driver.join()
    (welcomed,) = driver.of(Welcomed)
    speaker = Driver(departed_hello=welcomed.hello)
    speaker.event(LeaveRequested("the process is dead"))
    assert speaker.effects == [Stopped("the process is dead"), Dial(2, "r1:1")]
    hello = speaker.connect()
    assert (hello.incarnation, hello.connection, hello.host.process) == (7, 2, "1")
    speaker.gone(awaits_deregistration=True)
    assert speaker.effects == [SendDeregistration(2, Deregistration(7, "1"))]
    speaker.gone()
    assert speaker.effects == [Left(is_heard=True)]
