"""Tests how a host selects a replica, switches replicas and deregisters."""

from itertools import count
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


class Driver:
    """Drives a `Connection` with a manual clock, and keeps the effects of the last event."""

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

    def of[Effect](self, kind: type[Effect]) -> list[Effect]:
        return [each for each in self.effects if isinstance(each, kind)]

    @property
    def number(self) -> int:
        """The number of the current stream, or of the next stream if none is open."""
        return self.connection.streams_ended + 1

    def dial(self) -> Dial:
        """Advance the clock until the host dials."""
        while not self.of(Dial):
            due_ms = self.connection.next_deadline_ms()
            assert due_ms is not None, "the host never dials again"
            self.now_ms = max(self.now_ms, due_ms)
            self.event(Tick())
        (dial,) = self.of(Dial)
        return dial

    def connect(self) -> Hello:
        """Wait for the host to dial, open the stream and return the host's hello."""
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
        """Connect the host and welcome it as a member."""
        self.connect()
        self.welcome(incarnation)

    def reply(self, *grants: HeldSpan) -> None:
        """Advance the clock until the host sends a renewal, and reply to it."""
        self.effects = []
        while not self.of(SendRenewal):
            due_ms = self.connection.next_deadline_ms()
            assert due_ms is not None
            self.now_ms = due_ms
            self.event(Tick())
        (renewal,) = self.of(SendRenewal)
        reply = RenewalReply(renewal.renewal.number, 7, 1, 0, True, grants, leaves=False)
        self.event(ReplyReceived(self.number, reply))

    def measure_wait_ms(self, until: type = EndStream) -> int:
        """Advance the clock without replying until the effect `until` occurs, and return the elapsed time."""
        began_ms = self.now_ms
        while not self.of(until):
            due_ms = self.connection.next_deadline_ms()
            assert due_ms is not None, "the host never leaves the replica"
            self.now_ms = due_ms
            self.event(Tick())
        return self.now_ms - began_ms


# ---- one stream at a time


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
def test_reconnect_delay_depends_on_host_count_and_last_renewal(
    hosts: int, since_renewal_ms: int, delay_ms: int
) -> None:
    driver = Driver()
    driver.join()
    driver.connection.host.view = Mock(hosts=range(hosts), version=0, digest=b"")
    driver.reply()
    driver.now_ms += since_renewal_ms
    driver.end()
    assert driver.measure_wait_ms(Dial) == delay_ms


@pytest.mark.parametrize(("hosts", "patience_ms"), [(2, 1000), (200, 2000), (1000, 2333)])
def test_host_waits_longer_before_probing_replicas_in_a_large_cluster(hosts: int, patience_ms: int) -> None:
    # A reconnecting host waits 10 ms for each host that may be queued before it, but keeps half its lease.
    driver = Driver()
    driver.join()
    driver.connection.host.view = Mock(hosts=range(hosts), version=0, digest=b"")
    driver.reply()
    driver.end()
    driver.connect()
    assert driver.measure_wait_ms(Probe) == patience_ms


def test_a_host_dials_replicas_in_turn_with_backoff() -> None:
    driver, dialled, pauses = Driver(), [], []
    for number in range(1, 9):
        before_ms, dial = driver.now_ms, driver.dial()
        assert dial.connection == number
        dialled.append(dial.address)
        pauses.append(driver.now_ms - before_ms)
        assert driver.event(Tick()) == [], "the host acted although it already has a stream"
        driver.event(Disconnected(number - 1))
        assert driver.connection.streams_ended == number - 1, "a closed stream was counted twice"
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


def test_host_follows_moved_cluster_without_backoff() -> None:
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


def test_host_dials_every_replica_of_new_group() -> None:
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


def test_failed_dials_to_retired_replicas_do_not_raise_backoff() -> None:
    # Found by simulator seed 2097, in which the new replicas were still starting.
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
    """A host that is redirected repeatedly must try each new replica, because some of them may be unreachable."""
    # Found by simulator seed 428, in which a retired replica responded first to every probe.
    new = ("m1:1", "m2:1", "m3:1")
    replicas, dialled = ReplicaAddresses(("r1:1", "r2:1", "r3:1"), first), set()
    for _ in new:
        replicas.follow(tuple(new))
        dialled.add(replicas.next(avoid="r1:1"))
    assert dialled == set(new)


def test_hosts_try_replicas_in_different_orders() -> None:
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


# ---- silent replicas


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
def test_reply_timeout_is_a_third_of_lease_or_failure_timeout(
    policy: Policy, times: HandoffSettings, timeout: int
) -> None:
    assert reply_timeout_ms(policy, times) == timeout


def test_a_joining_host_leaves_a_silent_replica() -> None:
    driver = Driver()
    driver.connect()
    assert driver.measure_wait_ms() == SILENCE_MS
    driver.event(Tick())
    assert not driver.of(EndStream), "the stream was closed twice"
    driver.end()
    assert driver.dial().address == "r2:1"


def test_member_stays_with_responsive_replica() -> None:
    driver = Driver()
    driver.join()
    until_ms = driver.now_ms + 5 * TIMEOUT_MS
    while driver.now_ms < until_ms:
        driver.reply()
        assert not driver.of(EndStream)


def test_slow_store_does_not_time_out_stream() -> None:
    driver = Driver()
    driver.connect()
    driver.event(StoreAwaited(1))
    for _ in range(10):
        driver.now_ms += 1000
        driver.event(Tick())
        assert not driver.of(EndStream)
    driver.welcome()
    assert driver.of(Welcomed)


def test_member_switches_to_first_replica_to_answer_probe() -> None:
    driver = Driver()
    driver.join()
    assert driver.measure_wait_ms(Probe) == TIMEOUT_MS
    assert driver.effects == [Probe(1, ("r2:1", "r3:1"))]
    driver.event(ReplicaFound(1, "r3:1"))
    assert driver.of(Probe) == [Probe(1, ())]
    assert driver.of(EndStream)
    assert driver.event(ReplicaFound(1, "r2:1")) == []
    driver.end()
    assert driver.dial().address == "r3:1"


def test_reply_cancels_probes() -> None:
    driver = Driver()
    driver.join()
    driver.measure_wait_ms(Probe)
    driver.reply()
    assert driver.of(Probe) == [Probe(1, ())]
    assert driver.event(ReplicaFound(1, "r2:1")) == []


def test_late_reply_does_not_extend_timeout_of_next_renewal() -> None:
    driver = Driver()
    driver.join()
    driver.effects = []
    driver.measure_wait_ms(SendRenewal)
    driver.now_ms += 500
    driver.event(ReplyReceived(1, RenewalReply(1, 7, 1, 0, True, (), leaves=False)))
    assert driver.measure_wait_ms(Probe) == TIMEOUT_MS - 500


def test_member_stops_renewing_then_closes_silent_stream() -> None:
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
        waited.append(driver.measure_wait_ms(Probe))
        driver.event(ReplicaFound(driver.number, driver.of(Probe)[0].addresses[0]))
        driver.end()
        driver.connect()
    assert waited == [TIMEOUT_MS // 2 << doubled for doubled in (0, 1, 2, 3, 4, 4)]
    driver.welcome()
    driver.reply()
    assert driver.of(LeaseRenewed)
    assert driver.measure_wait_ms(Probe) < 2 * TIMEOUT_MS


def test_host_stall_restarts_reply_timeout() -> None:
    driver = Driver()
    driver.connect()
    due_ms = driver.connection.next_deadline_ms()
    assert due_ms is not None
    driver.now_ms = due_ms + SILENCE_MS
    assert driver.event(Tick())
    assert not driver.of(EndStream)
    assert driver.measure_wait_ms() == SILENCE_MS
    driver.end()
    driver.connect()
    driver.now_ms += SILENCE_MS + BLOCKED_MS - 1 - 2000
    for _ in range(3):
        driver.event(Tick())
        driver.now_ms += BLOCKED_MS - 1
    assert driver.measure_wait_ms() == 0, "delays below BLOCKED_MS were treated as a stall"
    assert was_stalled(due_ms, due_ms + BLOCKED_MS)


# ---- permanent failures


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


def test_fatal_error_stops_host() -> None:
    driver = Driver()
    driver.join()
    assert driver.event(Failed("no such name")) == [Stopped("no such name")]
    assert driver.connection.has_left


# ---- deregistration


def test_removed_host_rejoins_and_deregisters_old_incarnation() -> None:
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
    assert driver.effects == [], "the deregistration response had an effect on a closing stream"
    driver.end()
    hello = driver.connect()
    assert (hello.incarnation, hello.host.process) == (0, "2")
    driver.welcome(8)
    assert driver.of(SendDeregistration) == [SendDeregistration(2, Deregistration(7, "1"))]
    (welcomed,) = driver.of(Welcomed)
    assert (welcomed.hello.incarnation, welcomed.hello.connection) == (8, 2)
    driver.welcome(8)
    assert not driver.of(SendDeregistration)


def test_deregistration_is_repeated_until_acknowledged() -> None:
    driver = Driver()
    driver.join()
    driver.event(LeaveRequested("stop"))
    assert driver.effects == [SendDeregistration(1, Deregistration(7, "1")), Stopped("stop")]
    driver.gone(6)
    assert driver.effects == [], "the host reacted to the removal of another incarnation"
    driver.gone(awaits_deregistration=True)
    assert driver.effects == [SendDeregistration(1, Deregistration(7, "1"))]
    driver.end()
    hello = driver.connect()
    assert (hello.incarnation, hello.connection, hello.host.process) == (7, 2, "1")
    driver.welcome()
    assert driver.effects == [SendDeregistration(2, Deregistration(7, "1"))]
    driver.event(TableReceived(2, diff(None, view(4, {}))))
    assert driver.connection.next_deadline_ms() is None, "a timeout is pending although the replica responded"
    driver.gone()
    assert driver.effects == [Left(is_heard=True)]
    assert driver.connection.has_left
    driver.gone()
    assert driver.effects == [], "the host left twice"
    driver.end()
    assert driver.effects == []
    assert driver.connection.next_deadline_ms() is None


def test_a_host_stopped_during_backoff_deregisters_immediately() -> None:
    driver = Driver()
    driver.join()
    driver.end()
    driver.event(LeaveRequested("stop"))
    assert driver.effects == [Stopped("stop"), Dial(2, "r2:1")]


def test_stop_during_rejoin_deregisters_immediately() -> None:
    """A host that is stopped while rejoining must deregister without waiting for the backoff or the state store."""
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


def test_stopping_host_gives_up_on_unreachable_replicas() -> None:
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


def test_running_host_keeps_dialing_unreachable_replicas() -> None:
    driver = Driver()
    driver.join()
    driver.end()
    for _ in range(9):
        driver.dial()
        driver.end(is_reached=False)
    driver.join()
    assert driver.of(Welcomed)


def test_supervisor_can_deregister_a_crashed_host() -> None:
    """`callboard run` must be able to deregister a crashed host, given only that host's last hello message."""
    driver = Driver()
    driver.join()
    (welcomed,) = driver.of(Welcomed)
    supervisor = Driver(departed_hello=welcomed.hello)
    supervisor.event(LeaveRequested("the process is dead"))
    assert supervisor.effects == [Stopped("the process is dead"), Dial(2, "r1:1")]
    hello = supervisor.connect()
    assert (hello.incarnation, hello.connection, hello.host.process) == (7, 2, "1")
    supervisor.gone(awaits_deregistration=True)
    assert supervisor.effects == [SendDeregistration(2, Deregistration(7, "1"))]
    supervisor.gone()
    assert supervisor.effects == [Left(is_heard=True)]
