"""Tests a host's connection to replicas that freeze, crash, lose state and drop messages.

The model leader tracks only members and deregistrations. After faults stop, the host must be a member or have left
(`Convergence`).
"""

from random import Random

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import rule

from callboard.core.hosts.connection import (
    FIRST_PAUSE_MS,
    LONGEST_PAUSE_MS,
    TIMEOUT_DOUBLINGS_MAX,
    Connection,
    ConnectionEffect,
    ConnectionEvent,
    Dial,
    EndStream,
    Left,
    Probe,
    ReplicaFound,
)
from callboard.core.hosts.host_events import (
    Connected,
    Disconnected,
    GoneReceived,
    LeaveRequested,
    MessageFromLeader,
    ReplyReceived,
    SendDeregistration,
    SendHello,
    SendRenewal,
    WelcomeReceived,
)
from callboard.core.hosts.leases import reply_timeout_ms
from callboard.core.hosts.messages import NO_INCARNATION, Gone, RenewalReply, Tick, Welcome
from callboard.core.hosts.replicas import ReplicaAddresses
from callboard.core.state.slot_records import HandoffSettings, HostRecord
from callboard.core.state.versions import Policy
from tests.support.models import SideBySide, agree, require

REPLICAS = ("r1:1", "r2:1", "r3:1")
TIMES = HandoffSettings()
HEALED_MS = (reply_timeout_ms(Policy.EXCLUSIVE, TIMES) << TIMEOUT_DOUBLINGS_MAX) + 2 * LONGEST_PAUSE_MS
"""The longest reply timeout, plus the backoff before and after it."""


class ConnectionMachine(SideBySide):
    """Each replica is `healthy`, `frozen` (it does not respond) or `down` (it refuses connections)."""

    def __init__(self) -> None:
        super().__init__()
        self.now_ms = 0
        self.replicas = dict.fromkeys(REPLICAS, "healthy")
        self.members: dict[int, str] = {}
        """The process token of each incarnation."""
        self.joined = 0
        self.deregistrations = set[int]()
        self.dialled: list[tuple[int, str]] = []
        """The time of each dial, and the replica's state at that time."""
        self.stream: Dial | None = None
        self.probe = Probe(0, ())
        self.leave_confirmed = False
        random = Random(1)
        record = HostRecord("a", "a:1", ("cart",), process="-")
        addresses = ReplicaAddresses(REPLICAS, 0)
        token = lambda: random.randbytes(4).hex()  # noqa: E731
        self.connection = Connection("shop", Policy.EXCLUSIVE, record, addresses, token, random.random)
        self.dispatch(Tick())

    # -- the driver of the protocol

    def dispatch(self, event: ConnectionEvent) -> None:
        """Handle an event, and all events that result from it."""
        events = [event]
        while events:
            for effect in self.connection.handle(events.pop(0), self.now_ms):
                events += self.apply_effect(effect)

    def apply_effect(self, effect: ConnectionEffect) -> list[ConnectionEvent]:
        match effect:
            case Dial(connection, address):
                agree("Convergence", "open stream when dialing", self.stream, None)
                state = self.replicas[address]
                self.dialled.append((self.now_ms, state))
                if state == "down":
                    return [Disconnected(connection, "refused", is_reached=False)]
                self.stream = effect
                return [Connected(connection)]
            case Probe():
                self.probe = effect
                return self.answer_probe()
            case EndStream():
                return self.end_stream()
            case SendHello() | SendRenewal() | SendDeregistration() if self.stream and self.stream.connection:
                healthy = self.replicas[self.stream.address] == "healthy"
                return list(self.reply(effect)) if healthy else []
            case Left(is_heard):
                last = [state for _, state in self.dialled[-len(REPLICAS) :]]
                require(
                    "Convergence",
                    is_heard or last == ["down"] * len(REPLICAS),
                    f"the host gave up deregistering although a replica is up; the last ones dialed were {last}",
                )
                self.leave_confirmed = is_heard
        return []

    def answer_probe(self) -> list[ConnectionEvent]:
        healthy = [each for each in self.probe.addresses if self.replicas[each] == "healthy"]
        return [ReplicaFound(self.probe.connection, each) for each in healthy]

    def end_stream(self) -> list[ConnectionEvent]:
        stream, self.stream = self.stream, None
        return [] if stream is None else [Disconnected(stream.connection, "the stream ended")]

    def reply(self, message: SendHello | SendRenewal | SendDeregistration) -> list[MessageFromLeader]:
        """Respond like a leader, ignoring slots."""
        connection = message.connection
        match message:
            case SendHello(_, hello):
                incarnation = hello.incarnation
                if incarnation == NO_INCARNATION:
                    self.joined = incarnation = self.joined + 1
                    self.members = {incarnation: hello.host.process}
                if incarnation in self.members:
                    return [WelcomeReceived(connection, Welcome(incarnation, 1, Policy.EXCLUSIVE, 2, TIMES))]
            case SendRenewal(_, renewal):
                incarnation = renewal.incarnation
                if incarnation in self.members:
                    reply = RenewalReply(renewal.number, incarnation, 1, 0, holding_known=True, leaves=False)
                    return [ReplyReceived(connection, reply)]
            case SendDeregistration(_, deregistration):
                incarnation = deregistration.incarnation
                agree(
                    "Convergence",
                    f"process token of incarnation {incarnation}",
                    self.members.pop(incarnation, deregistration.process),
                    deregistration.process,
                )
                self.deregistrations.add(incarnation)
        return [
            GoneReceived(
                connection, Gone(incarnation, "left", awaits_deregistration=incarnation not in self.deregistrations)
            )
        ]

    # -- rules

    @rule(which=st.sampled_from(REPLICAS), state=st.sampled_from(("healthy", "frozen", "down")))
    def replica_changes(self, which: str, state: str) -> None:
        self.replicas[which] = state
        if state == "down" and self.stream is not None and self.stream.address == which:
            self.stream_breaks()

    @rule()
    def stream_breaks(self) -> None:
        for event in self.end_stream():
            self.dispatch(event)

    @rule(duration_ms=st.sampled_from((10, 300, 3000, 30_000)))
    def time_passes(self, duration_ms: int) -> None:
        for event in self.answer_probe():
            self.dispatch(event)
        until_ms = self.now_ms + duration_ms
        while (due_ms := self.connection.next_deadline_ms()) is not None and due_ms <= until_ms:
            require(
                "Convergence", due_ms > self.now_ms, f"the next timer, at {due_ms} ms, is not after {self.now_ms} ms"
            )
            self.now_ms = due_ms
            self.dispatch(Tick())
        self.now_ms = until_ms

    @rule()
    def process_stalls(self) -> None:
        """Stall the host. Responses queue up meanwhile, so it must not switch replicas."""
        stream = self.stream if self.members else None  # a removed host learns that now, and joins on another stream
        self.now_ms += 60_000
        self.dispatch(Tick())
        agree("Convergence", "stream after a stall", self.stream, stream or self.stream)

    @rule()
    def host_is_removed(self) -> None:
        self.members = {}

    @rule()
    def replicas_lose_a_deregistration(self) -> None:
        """A new leader does not know earlier deregistrations."""
        self.deregistrations = set()

    @rule()
    def application_stops(self) -> None:
        self.dispatch(LeaveRequested("stop"))

    def finish(self) -> None:
        """Heal all replicas, then check that the host is a member or has left."""
        self.replicas = dict.fromkeys(REPLICAS, "healthy")
        self.time_passes(HEALED_MS)
        host = self.connection.host
        if self.connection.is_stopping:
            require(
                "Convergence",
                self.connection.has_left,
                f"the host has not left after {HEALED_MS} ms; its phase is {host.phase}",
            )
            require(
                "Convergence",
                not (self.leave_confirmed and host.incarnation in self.members),
                f"the leave of incarnation {host.incarnation} was confirmed, but the members are {self.members}",
            )
        else:
            agree("Convergence", "members", self.members, {host.incarnation: host.record.process})
        pauses = [later - earlier for (earlier, _), (later, _) in zip(self.dialled, self.dialled[1:], strict=False)]
        short = [pause for pause in pauses if pause < FIRST_PAUSE_MS // 2]
        require(
            "Convergence", len(short) <= 1, f"the host redialed after {short} ms, less than {FIRST_PAUSE_MS // 2} ms"
        )


TestConnection = pytest.mark.slow(ConnectionMachine.TestCase)
TestConnection.settings = settings(stateful_step_count=30)
