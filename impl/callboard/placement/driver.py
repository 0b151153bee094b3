"""The I/O layer for `Connection`, the state machine that maintains a host's membership.

`Connection` (in core) decides which replica to dial, when to switch, and what to send. This module feeds it time and
messages, opens the streams, and forwards the other effects to the host. A `Claim` accesses the state store for it.
"""

import asyncio
import zlib
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from google.protobuf.message import DecodeError

from callboard.core.hosts.connection import (
    NO_ANSWER,
    ClusterNamed,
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
    Welcomed,
)
from callboard.core.hosts.host import HostProtocol
from callboard.core.hosts.host_events import (
    CancelTurns,
    Connected,
    Disconnected,
    LeaveRequested,
    MessageToLeader,
    SendDeregistration,
    SendHello,
    SendRenewal,
    Stopped,
    WelcomeReceived,
)
from callboard.core.hosts.messages import NO_INCARNATION, RECORD_BYTES_MAX, Hello, Tick, split_renewal
from callboard.core.hosts.replicas import ReplicaAddresses
from callboard.core.state.feature_levels import HOSTS_LEVEL, explain_low_level
from callboard.core.state.slot_records import HostRecord
from callboard.core.state.tracing import TraceSink
from callboard.core.state.versions import Policy
from callboard.placement.claim import Claim, ClaimFactory
from callboard.placement.mismatches import MismatchLog
from callboard.placement.quorum_probe import AddressLearner, find_replica
from callboard.placement.stalls import StallDetector
from callboard.protos import convert
from callboard.protos.generated import host_pb2
from callboard.system import System
from callboard.transport import Channel, Code, StatusError, StreamCall
from callboard.transport.tls import CertificateReloader
from callboard.util.addresses import add_advice
from callboard.util.log_throttle import LogThrottle
from callboard.util.logs import get_logger
from callboard.util.notifier import ChangeNotifier
from callboard.util.tick_timer import TickTimer

log = get_logger(__name__)

HOST_STREAM = "/callboard.host.v1.Placement/Session"
OUTGOING_MAX = 1024
CUT_OFF_MS = 2000
"""How long a departing host waits for turns after cancelling them."""
DEREGISTER_TIMEOUT_MS = 5000
"""How long a departing host waits for its deregistration to be confirmed. Longer than an election."""
FINAL = frozenset({Code.INVALID_ARGUMENT, Code.PERMISSION_DENIED, Code.FAILED_PRECONDITION, Code.UNIMPLEMENTED})
"""Status codes of permanent rejections."""


class HostRefusedError(Exception):
    """Every replica rejected this host, and retrying would not help. The message gives the last reason."""


class HostRunner:
    """Maintains one host's membership. Call `start`, then `leave` or `stop`."""

    def __init__(
        self,
        *,
        cluster: Sequence[str],
        namespace: str,
        policy: Policy,
        record: HostRecord,
        apply_effect: Callable[[ConnectionEffect], None],
        load: Callable[[], host_pb2.Load] = host_pb2.Load,
        create_claim: ClaimFactory | None = None,
        certificates: CertificateReloader | None = None,
        system: System | None = None,
        trace: TraceSink | None = None,
        departed_hello: Hello | None = None,
        cluster_id: str = "",
    ) -> None:
        """Create the runner.

        Args:
            cluster: The replica addresses.
            namespace: The namespace to join.
            policy: The namespace's placement policy.
            record: The host's description.
            apply_effect: Receives all effects, in order, except those on streams. It may call `handle`.
            load: Returns the load report for operators.
            create_claim: Connects the membership to the host's state store, if it has one.
            certificates: Credentials for mutual TLS.
            system: The clock, transport and randomness.
            trace: Receives protocol trace events.
            departed_hello: The last hello of a dead host to deregister. See `Connection`.
            cluster_id: The cluster that the host previously belonged to, if any.
        """
        self._apply_host_effect = apply_effect
        self._load = load
        self._certificates = certificates
        self._system = system or System()
        # Hosts start at different replicas, so that a frozen one delays only some of them.
        replicas = ReplicaAddresses(cluster, zlib.crc32(record.name.encode("utf-8", "surrogatepass")), cluster_id)
        token, random = self._system.generate_token, self._system.random.random
        self.connection = Connection(namespace, policy, record, replicas, token, random, trace, departed_hello)
        self._learner = AddressLearner(replicas, self._system, certificates)
        self.deregistration_confirmed = False
        """Whether a leader has confirmed that this host is no longer a member."""
        self.for_development = False
        """Whether the last welcome came from `callboard dev`."""
        self.leader_offset_ms: int | None = None
        """The Unix time in the last welcome, minus this host's monotonic time. None if the welcome had none."""
        self._level_problem = ""
        """Why this host cannot stay in the cluster that first welcomed it, if it cannot."""
        self.store = Claim() if create_claim is None else create_claim(self.connection, self.handle)
        self._events = deque[ConnectionEvent]()
        """The event being handled, followed by those that arrived meanwhile."""
        self._changes = ChangeNotifier()
        self.timer = TickTimer(self._tick)
        self._late_timers = StallDetector(self._system)
        self._has_crashed = departed_hello is not None
        self.no_contact = ""
        """Why the last stream ended. Cleared when contact is restored."""
        self._stream_task: asyncio.Task[Disconnected] | None = None
        """Runs the newest stream to a replica, which may have ended."""
        self._outgoing: asyncio.Queue[list[host_pb2.HostMessage]] | None = None
        """Messages to write to the stream; None once it ends."""
        self._probing: asyncio.Task[None] | None = None
        self._probed: dict[str, Channel] = {}
        """The open channel of the probe that found `connection.target`, by address, until a stream uses it."""
        self._ending = ""
        """Why this host last ended a stream itself."""
        self._has_joined = self._skips_drain = self._is_stopped = False
        self._contact_throttle = LogThrottle(after_s=0)
        self._older_leader = LogThrottle(after_s=0)
        self._load_throttle = LogThrottle(after_s=0)
        self._mismatches = MismatchLog()

    @property
    def cluster_id(self) -> str:
        """The cluster that this host belongs to; empty before it has reached one."""
        return self.connection.replicas.cluster_id

    @property
    def protocol(self) -> HostProtocol:
        """The current incarnation's state machine."""
        return self.connection.host

    @property
    def connected(self) -> bool:
        """Whether a stream is open."""
        return self._outgoing is not None

    # -- life cycle --------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Connect and join.

        Raises:
            HostRefusedError: The cluster has rejected this host, its feature level is too low, or another process has
                taken the name meanwhile.
        """
        self._prefetch()
        self.handle(Tick())
        await self._wait_until(lambda: self._has_joined or self._is_over())
        if self._level_problem:
            await self.leave(DEREGISTER_TIMEOUT_MS)
            raise HostRefusedError(self._level_problem)
        if not self._has_joined and self.connection.over is not None:
            await self.stop()
            raise HostRefusedError(self.connection.over.reason)
        self.store.start_polling()

    async def leave(self, timeout_ms: int, *, has_crashed: bool = False) -> bool:
        """Let turns finish, release all slots, and deregister.

        Turns still running after `timeout_ms` or `skip_drain` are cancelled. The wait for the leader's confirmation is
        limited to DEREGISTER_TIMEOUT_MS, and skipped if every replica refuses connections.
        With `has_crashed`, operators see the host as lost.

        Returns:
            Whether all turns finished without being cancelled.
        """
        self._report_load()  # notes the turns since the last renewal
        await self.store.prepare_to_leave()
        self._has_crashed = has_crashed
        self.handle(LeaveRequested("the application stops", has_crashed))
        await self._wait_until(lambda: self._skips_drain or self._is_over(), timeout_ms)
        done = self._is_over()
        if not done:
            expires_ms = self._system.clock.now_ms() + CUT_OFF_MS
            self._apply_host_effect(CancelTurns(self.protocol.live_runs(), expires_ms))
            await self._wait_until(self._is_over, CUT_OFF_MS)
        if self._is_over():
            await self.deregister(min(timeout_ms, DEREGISTER_TIMEOUT_MS))
        await self.stop()
        return done

    async def deregister(self, timeout_ms: int) -> None:
        """Wait until a leader confirms the deregistration, or every replica refuses connections."""
        await self._wait_until(lambda: self.connection.has_left, timeout_ms)
        if not self.connection.has_left:
            log.info("deregistration was not confirmed", host=self.connection.record.name)

    def skip_drain(self) -> None:
        """Make `leave` cancel turns instead of waiting for them. Idempotent."""
        self._skips_drain = True
        self._changes.notify()

    async def stopped(self) -> Stopped:
        """Wait until this host has left or must stop serving permanently, and return the reason. Cancel-safe."""
        await self._wait_until(self._is_over)
        assert self.connection.over is not None
        return self.connection.over

    async def stop(self) -> None:
        """Disconnect. Unless the host has deregistered, its slots move only after its lease expires. Idempotent."""
        self._is_stopped = True
        self.timer.cancel()
        tasks = [task for task in (self._stream_task, self._probing) if task is not None]
        for task in tasks:
            task.cancel()
        await self.store.stop()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._learner.stop()
        while self._probed:
            await self._probed.popitem()[1].close()

    def _prefetch(self) -> None:
        """Resolve the names of all replicas, so that a failover is not the first lookup of one."""
        for address in self.connection.replicas.addresses:
            self._system.transport.prefetch(address)

    def _is_over(self) -> bool:
        return self.connection.over is not None

    async def _wait_until(self, condition: Callable[[], bool], timeout_ms: int | None = None) -> None:
        """Wait until the condition holds or the timeout expires."""
        with suppress(TimeoutError):
            async with asyncio.timeout(None if timeout_ms is None else timeout_ms / 1000):
                while not condition():
                    await self._changes.wait()

    # -- the protocol ------------------------------------------------------------------------------------

    def handle(self, event: ConnectionEvent) -> None:
        """Pass an event to the protocol and apply its effects in order, without blocking.

        An event caused by one of these effects is handled after all of them.
        """
        if self._is_stopped:
            return
        self._events.append(event)
        if len(self._events) > 1:
            return
        try:
            while self._events:
                for effect in self.connection.handle(self._events[0], self._system.clock.now_ms()):
                    self._apply_effect(effect)
                self._events.popleft()
        finally:
            self._events.clear()
        self.timer.set(self.connection.next_deadline_ms(), self._system.clock.now_ms())

    def _tick(self) -> None:
        self._late_timers.record_tick(self.timer.due_ms, self.connection.record.name)
        self.handle(Tick())
        if self._probing is not None and self.protocol.lease_remaining_ms(self._system.clock.now_ms()) == 0:
            self.no_contact = f"{self.connection.address}: {NO_ANSWER}"
            self._warn_of_no_contact(self.connection.address, NO_ANSWER)

    def _apply_effect(self, effect: ConnectionEffect) -> None:
        name = self.connection.record.name
        match effect:
            case _ if isinstance(effect, MessageToLeader):
                self._send(effect)
                return
            case Dial():
                self._outgoing = asyncio.Queue(OUTGOING_MAX)
                self._stream_task = asyncio.ensure_future(self._run_stream(effect, self._outgoing))
                self._stream_task.add_done_callback(partial(self._on_disconnected, effect))
                return
            case Probe(_, addresses):
                if self._probing is not None:
                    self._probing.cancel()
                self._probing = asyncio.ensure_future(self._probe(effect)) if addresses else None
                return
            case EndStream(reason):
                self._end_stream(reason)
                return
            case Welcomed():
                self._has_joined = True
                self.store.record_welcome()
                self._record_contact()
            case LeaseRenewed() if self.no_contact:
                self._record_contact()
            case Stopped(reason, returns=True):
                log.warning("this host is no longer a member; rejoining", host=name, reason=reason)
            case Stopped(reason, replaced=replaced):
                write_log = log.error if self._has_joined and not self.connection.is_stopping else log.info
                text = "this host stopped serving until its name is free" if replaced else "this host stopped"
                write_log(text, host=name, reason=reason)
            case Left(is_heard):
                self.deregistration_confirmed = is_heard
        self._changes.notify()
        self._apply_host_effect(effect)

    # -- the stream --------------------------------------------------------------------------------------

    def _send(self, effect: MessageToLeader) -> None:
        if self._outgoing is None:
            return
        if isinstance(effect, SendRenewal):
            parts = (SendRenewal(effect.connection, each) for each in split_renewal(effect.renewal))
            messages = list(map(convert.encode_host_message, parts))
            convert.get_renewal(messages[-1]).load.CopyFrom(self._report_load())
        else:
            messages = [convert.encode_host_message(effect)]
            if isinstance(effect, SendDeregistration):
                messages[0].deregistration.has_crashed = self._has_crashed
            elif isinstance(effect, SendHello):
                hello = messages[0].hello
                hello.addresses_given = self.connection.replicas.given_count
                self.store.add_to_hello(hello)
        try:
            self._outgoing.put_nowait(messages)
        except asyncio.QueueFull:
            self._end_stream(f"send queue is full ({OUTGOING_MAX} messages)")

    def _report_load(self) -> host_pb2.Load:
        """Return a renewal's load report, or one that only says why there is none. The lease must not depend on it."""
        name = self.connection.record.name
        try:
            load = self._build_load()
        except Exception as error:  # noqa: BLE001  # it includes values from the application and from a custom store
            if self._load_throttle.record_failure(self._system.clock.now_ms() / 1000):
                log.warning("renewing the lease without a load report", host=name, traceback_of=error)
            return host_pb2.Load(problems=[f"its load report fails with {type(error).__name__}; see its log"])
        if self._load_throttle.record_success():
            log.warning("the load is reported again", host=name)
        return load

    def _build_load(self) -> host_pb2.Load:
        load = self._load()
        self.store.add_to_load(load)
        if (size := load.ByteSize()) > RECORD_BYTES_MAX:  # the replica would close the stream
            raise ValueError(f"the load report has {size} bytes; the limit is {RECORD_BYTES_MAX}")
        return load

    def _end_stream(self, reason: str) -> None:
        if self._outgoing is not None and self._stream_task is not None:
            self._outgoing, self._ending = None, reason
            self._stream_task.cancel()

    async def _probe(self, probe: Probe) -> None:
        address, channel = await find_replica(probe.addresses, self.protocol.view, self._system, self._certificates)
        self.handle(ReplicaFound(probe.connection, address))
        if self.connection.target == address and not self._probed:
            self._probed[address] = channel  # saves the replica a second handshake
        else:
            await channel.close()

    async def _run_stream(self, dial: Dial, outgoing: asyncio.Queue[list[host_pb2.HostMessage]]) -> Disconnected:
        """Open a stream to a replica, process its messages, and return why it ended."""
        ownership = await self.store.read_for_hello()
        if self._probed and dial.address not in self._probed:
            await self._probed.popitem()[1].close()
        channel = self._probed.pop(dial.address, None) or self._system.transport.dial(
            dial.address, message_bytes=convert.MESSAGE_BYTES_MAX, certificates=self._certificates
        )
        call = channel.stream(HOST_STREAM)
        writing = asyncio.ensure_future(self._write(call, outgoing))
        try:
            self.handle(Connected(dial.connection, ownership))
            while (payload := await call.read()) is not None:
                try:
                    message = _decode_message(payload)
                    event = convert.decode_host_event(dial.connection, message)
                    if message.HasField("replicas"):
                        self._learner.learn(convert.decode_replicas(message.replicas), self.protocol.view)
                    if isinstance(event, WelcomeReceived):
                        self.store.check(event.welcome)
                except ValueError as error:
                    return Disconnected(dial.connection, f"the replica sent an invalid message: {error}")
                if mismatch := self._check_cluster(dial, message):
                    return Disconnected(dial.connection, mismatch)
                if isinstance(event, WelcomeReceived):
                    self.for_development = message.welcome.for_development
                    leader_ms = message.welcome.wall_ms
                    self.leader_offset_ms = leader_ms - self._system.clock.now_ms() if leader_ms else None
                    self._warn_of_older_leader(event.welcome.epoch)
                    self._take_welcome(await self.store.take(event), message.welcome.feature_level)
                elif event is not None:
                    self.handle(event)
                elif message.redirect:
                    self.handle(Redirected(dial.connection, message.redirect))
            return Disconnected(dial.connection, "the replica ended the stream")
        except StatusError as error:
            awaits_store = error.code is Code.FAILED_PRECONDITION and await self.store.may_recover(ownership)
            is_rejection = error.code in FINAL and not awaits_store
            return Disconnected(dial.connection, error.text, is_rejection, error.sent, error.status.addresses)
        finally:
            self._outgoing = None
            writing.cancel()
            call.close()
            await asyncio.gather(writing, return_exceptions=True)
            await channel.close()

    def _take_welcome(self, event: ConnectionEvent, feature_level: int) -> None:
        """Join, and if hosts of 1.x may still run, leave again before any turn can store what they cannot load."""
        is_too_low = not self._has_joined and feature_level < HOSTS_LEVEL
        self.handle(event)
        if is_too_low:
            self._level_problem = explain_low_level("hosts of this release", HOSTS_LEVEL, feature_level)
            self.handle(LeaveRequested(self._level_problem))

    def _check_cluster(self, dial: Dial, message: host_pb2.ServerMessage) -> str | None:
        """Return a reason to close the stream if the message comes from a different cluster."""
        if message.WhichOneof("message") not in {"cluster_id", "welcome"}:
            return None
        mismatch = self.connection.replicas.find_mismatch(message.cluster_id or message.welcome.cluster_id)
        if mismatch is not None:
            self._mismatches.report(dial.address, mismatch)
            self._outgoing = None  # let the stream end normally: cancelling it would interrupt its cleanup
        if message.cluster_id:
            self.handle(ClusterNamed(dial.connection, message.cluster_id))
        return mismatch

    def _warn_of_older_leader(self, epoch: int) -> None:
        """Warn that the protocol is ignoring a stale leader, so that the lease does not expire silently."""
        if epoch < self.protocol.epoch and self._older_leader.record_failure(self._system.clock.now_ms() / 1000):
            log.warning(
                "ignoring a leader with an older epoch",
                host=self.connection.record.name,
                replica=self.connection.address,
                reason=f"epoch {epoch} after {self.protocol.epoch}. If this persists, the replicas were rolled back: "
                "restore a backup with `callboard restore` before you restart this host",
            )

    async def _write(self, call: StreamCall, outgoing: asyncio.Queue[list[host_pb2.HostMessage]]) -> None:
        while True:
            for message in await outgoing.get():
                await call.write(message.SerializeToString())

    def _on_disconnected(self, dial: Dial, stream_task: asyncio.Task[Disconnected]) -> None:
        """Report the end of a stream to the protocol, which then dials the next replica."""
        if self._is_stopped:
            return
        name = self.connection.record.name
        error = None if stream_task.cancelled() else stream_task.exception()
        if error is not None:
            # As text, because the frames hold the messages with which this host identifies itself.
            log.error("stopping this host after an internal error in callboard", host=name, traceback_of=error)
            self.handle(Failed(f"internal error in callboard: {error!r}"))
            return
        end = Disconnected(dial.connection, self._ending) if stream_task.cancelled() else stream_task.result()
        log.info("a stream to a replica ended", host=name, replica=dial.address, reason=end.reason)
        self.no_contact = f"{dial.address}: {end.reason}"
        self.handle(end)
        # A member waits longer for each silent replica, so its lease may expire before it has tried them all.
        is_member = self.protocol.incarnation != NO_INCARNATION and self.connection.over is None
        is_cut_off = (
            stream_task.cancelled() and is_member and self.protocol.lease_remaining_ms(self._system.clock.now_ms()) == 0
        )
        waits = (self.connection.has_tried_all_replicas or is_cut_off) and not self.connection.has_left
        is_cause = (
            end.is_rejection or not self.connection.is_rejected
        )  # a rejection explains more than an unreachable replica
        if waits and is_cause:
            self._warn_of_no_contact(dial.address, end.reason)

    def _warn_of_no_contact(self, address: str, reason: str) -> None:
        if self._contact_throttle.record_failure(self._system.clock.now_ms() / 1000):
            name = self.connection.record.name
            log.warning(
                "cannot register with the placement service", host=name, replica=address, reason=add_advice(reason)
            )

    def _record_contact(self) -> None:
        self.no_contact = ""
        if self._contact_throttle.record_success():
            name = self.connection.record.name
            log.warning("registered with the placement service", host=name, replica=self.connection.address)


async def deregister(
    hello: Hello, *, cluster: Sequence[str], certificates: CertificateReloader | None, timeout_ms: int
) -> bool:
    """Deregister a dead host.

    The caller must be certain that the process is dead, because its slots move without waiting for its lease.

    Args:
        hello: The host's last hello, whose token authorizes the request.
        cluster: The replica addresses.
        certificates: Credentials for mutual TLS.
        timeout_ms: How long to wait for confirmation.

    Returns:
        Whether a leader confirmed the deregistration in time.
    """
    runner = HostRunner(
        cluster=cluster,
        namespace=hello.namespace,
        policy=hello.policy,
        record=hello.host,
        apply_effect=lambda _effect: None,
        certificates=certificates,
        departed_hello=hello,
        cluster_id=hello.cluster_id,
    )
    try:
        runner.handle(LeaveRequested("the process is dead"))
        await runner.deregister(timeout_ms)
    finally:
        await runner.stop()
    return runner.deregistration_confirmed


def _decode_message(payload: bytes) -> host_pb2.ServerMessage:
    """Decode a ServerMessage, or raise ValueError."""
    try:
        return host_pb2.ServerMessage.FromString(payload)
    except DecodeError:
        raise ValueError(f"{len(payload)} bytes are not a ServerMessage") from None
