"""Connects a host to the leader, through one replica at a time, and brings the leader the host's farewell.

A `Connection` lives as long as its host, which may be a member several times: as one incarnation after another. It
gives events to `host`, the protocol of the present incarnation, and makes the next `HostProtocol` when that one is
over. The farewell ends an incarnation. Without it, other hosts get the slots only when the incarnation's lease is over.

`handle(event, now_ms)` returns effects, to be carried out in this order; `next_deadline_ms()` returns when the next
`Tick` is due. The rules C1 to C5 are in spec/README.md, with their reasons.
"""

from __future__ import annotations

from collections.abc import Callable

from attrs import define, evolve, field, frozen

from callboard.core.hosts.host import HELLO_REPEAT_MS, HostProtocol
from callboard.core.hosts.host_events import (
    Connected,
    Disconnected,
    Drained,
    DrainsPaused,
    Evicted,
    GoneReceived,
    HostEffect,
    HostEvent,
    LeaveRequested,
    MessageFromLeader,
    MessageToLeader,
    ReplyReceived,
    SendDeregistration,
    SendHello,
    Stopped,
    TurnsLeft,
    WelcomeReceived,
)
from callboard.core.hosts.leases import NEVER_MS, REPLY_TIMEOUT_MIN_MS, probe_backoff_ms, reply_timeout_ms, was_stalled
from callboard.core.hosts.messages import NO_INCARNATION, Deregistration, Gone, Hello, Tick
from callboard.core.hosts.replicas import ReplicaAddresses
from callboard.core.state.slot_records import HostRecord
from callboard.core.state.tracing import TraceSink
from callboard.core.state.versions import Policy

NO_ANSWER = "the replica does not answer"
FIRST_PAUSE_MS = 50
LONGEST_PAUSE_MS = 2000
SILENCE_MS = 3 * HELLO_REPEAT_MS
"""A host that is no member yet leaves a replica after so long without an answer. Until then it repeats its hello: only
a repeated hello takes over the name of a connected member."""
TIMEOUT_DOUBLINGS_MAX = 4
"""A member doubles its wait for an answer after each silent replica in a row, at most so many times."""
MUTE_AFTER_TIMEOUTS = 3
"""After so many reply timeouts of silence (a lease), a host stops repeating itself until the replica answers. Repeated
messages would only pile up in front of an overloaded replica."""
GIVE_UP_MS = 60_000
"""If no probe succeeds for between one and two times this long, the host dials the next replica anyway."""


@frozen
class ReplicaFound:
    """The replica at `address` has answered a probe: it is in contact with a quorum."""

    connection: int
    address: str


@frozen
class StoreAwaited:
    """A leader has welcomed the host. `WelcomeReceived` follows when the host's state store has the welcome's floor."""

    connection: int


@frozen
class ClusterNamed:
    """The replica has named its cluster, and is about to reject or redirect the host."""

    connection: int
    cluster_id: str


@frozen
class Failed:
    """A fault in callboard ends this host."""

    reason: str


StreamEvent = Connected | Disconnected | ReplicaFound | StoreAwaited | ClusterNamed | MessageFromLeader
ConnectionEvent = HostEvent | StreamEvent | Failed


@frozen
class Dial:
    """Open a stream to the replica at `address`. Report `Connected` when messages can be sent, and in any case
    `Disconnected` at the end."""

    connection: int
    address: str


@frozen
class Probe:
    """Probe these replicas concurrently, instead of any earlier ones. Report the first answer as `ReplicaFound`."""

    connection: int
    addresses: tuple[str, ...]


@frozen
class EndStream:
    """End the present stream. `Disconnected` follows."""

    reason: str


@frozen
class Welcomed:
    """A leader has welcomed the host. `hello`: the host's present one, with its incarnation."""

    hello: Hello


@frozen
class LeaseRenewed:
    """A leader has answered a renewal: wake the calls that wait to be admitted."""


@frozen
class ClusterReplaced:
    """The host belongs to another cluster from now on: drop the tables and hints of the former one."""


@frozen
class Left:
    """The host has left, and sends nothing more. `is_heard`: a leader has confirmed that the host is no member."""

    is_heard: bool


ConnectionEffect = HostEffect | Dial | Probe | EndStream | Welcomed | LeaseRenewed | ClusterReplaced | Left


@define(eq=False)
class Stream:
    """A stream from its `Dial` to its end.

    `unanswered_ms`: since when the host has waited for an answer. `give_up_ms`: set while it probes other replicas.
    """

    connection: int
    dialled_ms: int
    unanswered_ms: int | None = None
    heard_ms: int = 0
    give_up_ms: int | None = None
    is_welcomed: bool = False
    has_deregistration: bool = False


@define(eq=False)
class Connection:
    """See the module's description.

    `record`: describes the host; each incarnation has its own `process`, from `new_token`. `random`: returns numbers
    from 0 to 1. `departed_hello`: the last hello of an incarnation that still owes its farewell.
    """

    namespace: str
    policy: Policy
    record: HostRecord
    replicas: ReplicaAddresses
    new_token: Callable[[], str]
    random: Callable[[], float]
    trace: TraceSink | None = None
    departed_hello: Hello | None = None
    host: HostProtocol = field(init=False)
    address: str = field(init=False, default="")
    """Of the replica that was dialled last."""
    streams_ended: int = field(init=False, default=0)
    over: Stopped | None = field(init=False, default=None)
    """Why the host is out for good."""
    is_stopping: bool = field(init=False, default=False)
    """Whether the application wants to stop the host."""
    _stream: Stream | None = field(init=False, default=None)
    _dial_ms: int = field(init=False, default=0)
    _found: str = field(init=False, default="")
    """The replica to dial next, because it has answered a probe."""
    _pause_ms: int = field(init=False, default=FIRST_PAUSE_MS)
    _silent_replicas: int = field(init=False, default=0)
    """How many silent replicas the host has left since a leader last answered a renewal."""
    _backoff_ms: int = field(init=False, default=0)
    """The least wait before the host probes again; 0 once replies are on time."""
    _unwelcome: list[Disconnected] = field(init=False, factory=list)
    """How the streams since the last welcome ended, at most one for each replica."""
    _due_ms: int = field(init=False, default=0)
    _effects: list[ConnectionEffect] = field(init=False, factory=list)

    def __attrs_post_init__(self) -> None:
        self.host = self._create_incarnation()
        if self.departed_hello is not None:
            self.streams_ended = self.departed_hello.connection

    def _create_incarnation(self) -> HostProtocol:
        record = evolve(self.record, process=self.new_token())
        return HostProtocol(self.namespace, self.policy, record, self.trace, self.random())

    @property
    def joins(self) -> bool:
        """Whether the host wants to become a member."""
        return self.over is None and self.host.incarnation == NO_INCARNATION

    @property
    def has_left(self) -> bool:
        """Whether the host is out for good, and owes no farewell."""
        return self.over is not None and self.departed_hello is None

    @property
    def is_rejected(self) -> bool:
        """Whether a replica has refused the last attempt that the host made there, since its last welcome."""
        return any(each.is_rejection for each in self._unwelcome)

    @property
    def is_unwelcome(self) -> bool:
        """Whether the host has tried every replica since its last welcome."""
        return len(self._unwelcome) >= len(self.replicas)

    def next_deadline_ms(self) -> int | None:
        """When the next `Tick` is due, or None if only other events can change anything."""
        return None if self.has_left or self._due_ms == NEVER_MS else self._due_ms

    def handle(self, event: ConnectionEvent, now_ms: int) -> list[ConnectionEffect]:
        """Take in one event. Returns the effects, to be carried out in this order."""
        stream = self._stream
        if stream is not None and stream.unanswered_ms is not None and was_stalled(self._due_ms, now_ms):
            self._restart_wait(stream, now_ms)
        match event:
            case Tick() | Drained() | DrainsPaused() | TurnsLeft() | Evicted():
                self._forward_to_host(event, now_ms)
            case LeaveRequested():
                self.is_stopping = True
                self._forward_to_host(event, now_ms)
            case Failed(reason):
                self._stop(Stopped(reason), now_ms)
            case _ if stream is not None and event.connection == stream.connection:
                self._on_stream_event(event, stream, now_ms)
        self._leave_silent_replica(now_ms)
        if self._stream is None and not self.has_left and now_ms >= self._dial_ms:
            self.address, self._found = self._found or self.replicas.next(avoid=self.address), ""
            self._stream = Stream(self.streams_ended + 1, now_ms)
            self._effects.append(Dial(self._stream.connection, self.address))
        self._due_ms = self._next_due_ms()
        effects, self._effects = self._effects, []
        return effects

    def _next_due_ms(self) -> int:
        host_ms = self.host.next_deadline_ms()
        own_ms = self._dial_ms if self._stream is None else self._reply_deadline_ms(self._stream)
        return own_ms if host_ms is None else min(host_ms, own_ms)

    # ---- the present incarnation

    def _forward_to_host(self, event: HostEvent, now_ms: int) -> None:
        for effect in self.host.handle(event, now_ms):
            if isinstance(effect, MessageToLeader):
                self._send(effect, now_ms)
            elif isinstance(effect, Stopped):
                self._on_incarnation_ended(effect, now_ms)
            else:
                self._effects.append(effect)

    def _on_incarnation_ended(self, stopped: Stopped, now_ms: int) -> None:
        """Begin the next incarnation, or end the host if it has left or another process took its name."""
        if self.host.incarnation != NO_INCARNATION:
            self.departed_hello = self.host.build_hello()
        if stopped.returns and not stopped.replaced:
            self.host = self._create_incarnation()
            self._effects += [stopped, EndStream(stopped.reason)]
            return
        if stopped.returns:
            text = f"another process took the name {self.record.name} (each host needs its own): {stopped.reason}"
            stopped = Stopped(text, replaced=True)
        self._stop(stopped, now_ms)

    def _on_cluster_replaced(self, now_ms: int) -> None:
        """End the incarnation. It owes the new cluster no deregistration: its number means another host there."""
        self._pause_ms, self._unwelcome = FIRST_PAUSE_MS, []
        self._forward_to_host(Evicted(f"its replicas now belong to cluster {self.replicas.cluster_id!r}"), now_ms)
        self.departed_hello = None
        self._effects.append(ClusterReplaced() if self.over is None else Left(is_heard=False))

    def _stop(self, stopped: Stopped, now_ms: int) -> None:
        """End the host for good. If it has not sent its farewell, it does so on a new stream, without a pause."""
        self.over = stopped
        self._effects.append(stopped)
        if self._stream is None:
            self._dial_ms = now_ms
        elif self.departed_hello is not None and not self._stream.has_deregistration:
            self._pause_ms = 0
            self._effects.append(EndStream("the host says farewell on another one"))

    # ---- the stream

    def _on_stream_event(self, event: StreamEvent, stream: Stream, now_ms: int) -> None:
        match event:
            case Connected(connection) if self.over is not None and self.departed_hello is not None:
                self._send(SendHello(connection, evolve(self.departed_hello, connection=connection)), now_ms)
            case Connected():
                self._forward_to_host(event, now_ms)
            case Disconnected():
                self._on_disconnected(event, stream, now_ms)
            case ClusterNamed(_, cluster_id):
                if self.replicas.record_cluster(self.address, cluster_id):
                    self._on_cluster_replaced(now_ms)
            case ReplicaFound(_, address):
                if stream.give_up_ms is not None:
                    self._found, self._pause_ms = address, FIRST_PAUSE_MS
                    self._abandon(stream)
            case StoreAwaited():
                stream.is_welcomed = True
                self._restart_wait(stream, None)
            case _:
                self._on_message(event, stream, now_ms)

    def _add_cluster_id(self, hello: Hello) -> Hello:
        return evolve(hello, cluster_id=self.replicas.cluster_id)

    def _send(self, message: MessageToLeader, now_ms: int) -> None:
        if isinstance(message, SendHello):
            message = evolve(message, hello=self._add_cluster_id(message.hello))
        if self._stream is not None:
            if self._stream.unanswered_ms is None:
                self._stream.unanswered_ms = now_ms
            if self._is_muted(self._stream, now_ms) and not isinstance(message, SendDeregistration):
                return
            self._stream.has_deregistration |= isinstance(message, SendDeregistration)
            self._effects.append(message)

    def _is_muted(self, stream: Stream, now_ms: int) -> bool:
        silent_ms = now_ms - max(stream.heard_ms, stream.unanswered_ms or 0)
        return silent_ms > MUTE_AFTER_TIMEOUTS * reply_timeout_ms(self.policy, self.host.settings)

    def _on_message(self, message: MessageFromLeader, stream: Stream, now_ms: int) -> None:
        stream.unanswered_ms, stream.heard_ms = None, now_ms
        match message:
            case WelcomeReceived(_, welcome):
                self._restart_wait(stream, None)
                self.replicas.record_cluster(self.address, welcome.cluster_id)
                stream.is_welcomed, self._unwelcome = True, []
                self._deregister(stream, now_ms)
                if self.over is None:
                    self.departed_hello = None  # sent once: a host that joins again waits for no confirmation
            case GoneReceived(_, gone):
                self._on_gone(gone, stream, now_ms)
        self._forward_to_host(message, now_ms)
        match message:
            case WelcomeReceived() if self.over is None:
                self._effects.append(Welcomed(self._add_cluster_id(self.host.build_hello())))
            case ReplyReceived():
                self._silent_replicas = 0
                sent_ms = self.host.oldest_unanswered_ms
                if sent_ms is None:
                    self._backoff_ms = 0
                    self._restart_wait(stream, None)
                elif self.over is None:  # a slow replica is never silent for long, but each of its replies is late
                    stream.unanswered_ms = max(sent_ms, stream.dialled_ms)
                self._effects.append(LeaseRenewed())

    def _deregister(self, stream: Stream, now_ms: int) -> None:
        if self.departed_hello is not None:
            deregistration = Deregistration(self.departed_hello.incarnation, self.departed_hello.host.process)
            self._send(SendDeregistration(stream.connection, deregistration), now_ms)

    def _on_gone(self, gone: Gone, stream: Stream, now_ms: int) -> None:
        """A leader sends GONE to a former member. A host that is out for good then repeats its farewell if this leader
        still awaits it (it may have been lost between two leaders); otherwise the host has left."""
        if self.over is None or self.departed_hello is None or self.departed_hello.incarnation != gone.incarnation:
            return
        if gone.awaits_deregistration:
            self._deregister(stream, now_ms)
        else:
            self._leave(is_heard=True)

    def _leave(self, *, is_heard: bool) -> None:
        self.departed_hello = None
        self._effects.append(Left(is_heard))

    def _reply_deadline_ms(self, stream: Stream) -> int:
        """When the host starts to probe other replicas or, if it already does, gives up the stream."""
        if stream.give_up_ms is not None:
            return stream.give_up_ms
        # A host that is welcomed, but no member yet, waits for its own state store and not for the replica.
        if stream.unanswered_ms is None or (self.joins and stream.is_welcomed):
            return NEVER_MS
        if self.host.incarnation == NO_INCARNATION:
            return stream.unanswered_ms + SILENCE_MS
        wait_ms = reply_timeout_ms(self.policy, self.host.settings)
        if not stream.is_welcomed:  # a hello needs no quorum check, and part of the lease is already used up
            wait_ms = max(wait_ms // 2, REPLY_TIMEOUT_MIN_MS)
        longer = min(self._silent_replicas, TIMEOUT_DOUBLINGS_MAX)
        return (
            stream.unanswered_ms + max(wait_ms << longer, self._backoff_ms) + self.host.compute_jitter_ms(wait_ms // 2)
        )

    def _leave_silent_replica(self, now_ms: int) -> None:
        stream = self._stream
        if stream is None or now_ms < self._reply_deadline_ms(stream):
            return
        others = tuple(each for each in self.replicas.addresses if each != self.address)
        # A host without a lease to lose first visits each replica, to learn whether it is rejected everywhere.
        is_first_round = self.host.incarnation == NO_INCARNATION and not self.is_unwelcome
        if stream.give_up_ms is not None or is_first_round or not others:
            self._abandon(stream)
        else:
            stream.give_up_ms = now_ms + round(GIVE_UP_MS * (1 + self.random()))
            self._backoff_ms = round(probe_backoff_ms(self.host.view) * (1 - self.random() / 2))
            self._effects.append(Probe(stream.connection, others))

    def _restart_wait(self, stream: Stream, since_ms: int | None) -> None:
        if stream.give_up_ms is not None:
            self._effects.append(Probe(stream.connection, ()))
        stream.unanswered_ms, stream.give_up_ms = since_ms, None

    def _abandon(self, stream: Stream) -> None:
        self._restart_wait(stream, None)
        self._silent_replicas += 1
        self._effects.append(EndStream(NO_ANSWER))

    def _on_disconnected(self, end: Disconnected, stream: Stream, now_ms: int) -> None:
        if stream.give_up_ms is not None:  # the probes are interrupted, and the next replica may be frozen
            self._backoff_ms = 0
        self._restart_wait(stream, None)
        self._stream = None
        self.streams_ended += 1
        self._forward_to_host(end, now_ms)
        lasted = stream.is_welcomed and now_ms - stream.dialled_ms > LONGEST_PAUSE_MS
        was_former = self.address in self.replicas.former
        if self.replicas.follow(end.reason) or lasted:
            self._pause_ms = FIRST_PAUSE_MS
        self._dial_ms = now_ms + round((FIRST_PAUSE_MS if was_former else self._pause_ms) * (1 - self.random() / 2))
        if not was_former:
            self._pause_ms = max(FIRST_PAUSE_MS, min(2 * self._pause_ms, LONGEST_PAUSE_MS))
        if not stream.is_welcomed:
            self._unwelcome = [*self._unwelcome, end][-len(self.replicas) :]
        if self.joins and self.is_unwelcome and all(each.is_rejection for each in self._unwelcome):
            self._stop(Stopped(f"{end.reason} (answer of replica {self.address})"), now_ms)
        # The application stops, and no replica runs that could take the farewell: do not wait for one.
        if self.is_stopping and self.is_unwelcome and not any(each.is_reached for each in self._unwelcome):
            if self.over is None:
                self._forward_to_host(LeaveRequested("the application stops, and no replica runs"), now_ms)
            else:
                self._leave(is_heard=False)
