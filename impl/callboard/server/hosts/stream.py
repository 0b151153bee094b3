"""Routes the host streams connected to this replica to the current leader.

The leader is either in this process (`LocalRoute`) or remote (`RelayedRoute`). Streams survive leader changes: this
replica finds the new leader and replays the host's latest hello. A replayed hello is marked as such and cannot register
a host.

Flow control is end to end, because all namespaces share the relay: a stream is not read while the leader is two windows
behind it, and each namespace has at most one message in flight that is larger than a window.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from callboard.protos.generated import host_pb2, relays_pb2
from callboard.server.failing_work import OUTAGE_S
from callboard.server.hosts.directory import ReplicaDirectory
from callboard.server.hosts.driver import LeaderRunner, is_repeatable
from callboard.server.hosts.limits import WINDOW_BYTES, Window, parse_host_message
from callboard.server.hosts.outbox import Outbox
from callboard.server.hosts.relay import Relay, wait_first_status
from callboard.server.logs import get_logger
from callboard.transport import OK, Code, ServerCall, Status
from callboard.util.futures import await_shielded
from callboard.util.log_throttle import LogThrottle
from callboard.util.notifier import ChangeNotifier

log = get_logger(__name__)

RELAY_READS = (b"\x0a", b"\x12")
"""Protobuf tags of welcomes and tables (fields 1 and 2), which are parsed to keep the replayed hello current."""
DIGESTS_KEPT = 64
"""How many of the latest tables a relay remembers, so that a replayed hello can name the one that its host has."""
REPLY = b"\x1a"
"""Protobuf tag of renewal replies (field 3)."""
REROUTE = Code.UNAVAILABLE
"""Status code that ends a route but keeps the host's stream open for the next leader."""


class HostSender:
    """The `Link` that delivers the leader's messages to a host for the lifetime of one route."""

    def __init__(self, host_stream: HostStream) -> None:
        self._host_stream = host_stream
        self._status: asyncio.Future[Status] = asyncio.get_running_loop().create_future()
        self._reply = b""
        self.used = False
        """Whether the leader sent anything."""
        self._flushed = asyncio.Event()
        self._flushed.set()

    @property
    def has_reply(self) -> bool:
        """Whether the leader has replied to a renewal."""
        return bool(self._reply)

    def send(self, payload: bytes) -> None:
        """Deliver an encoded ServerMessage unless the route has ended."""
        if not self._status.done():
            self.used = True
            if payload[:1] == REPLY:
                self._reply = payload
            self._host_stream.deliver(payload)

    def repeat_reply(self, number: int) -> None:
        """Redeliver the last reply with a new renewal number."""
        if not self._status.done():
            message = host_pb2.ServerMessage.FromString(self._reply)
            message.reply.number = number
            self._host_stream.deliver(message.SerializeToString())

    def end(self, status: Status) -> None:
        """End the route with a status. The first call wins."""
        if not self._status.done():
            self._status.set_result(status)
            self._flushed.set()

    def expect_flush(self) -> None:
        """Make `wait_flushed` wait for the leader's next confirmation."""
        if not self._status.done():
            self._flushed.clear()

    def confirm_flush(self) -> None:
        """See `Link.confirm_flush`."""
        self._flushed.set()

    async def wait_flushed(self) -> None:
        """Wait until the leader has confirmed the last flush, or the route has ended."""
        await self._flushed.wait()

    async def ended(self) -> Status:
        """Wait for the route to end and return its status. Cancel-safe."""
        return await await_shielded(self._status)


class LocalRoute:
    """Passes messages to the leader in this process."""

    def __init__(self, runner: LeaderRunner, to_host: HostSender) -> None:
        self._runner = runner
        self._stream_id = runner.open(to_host)

    def send(self, message: host_pb2.HostMessage, *, by_relay: bool) -> None:
        """Forward a host message."""
        self._runner.receive(self._stream_id, message, by_relay=by_relay)

    def repeat_renewal(self, number: int, load: host_pb2.Load) -> None:
        """Forward a renewal that differs from the previous one only in number and load."""
        self._runner.repeat_renewal(self._stream_id, number, load)

    def flush(self) -> None:
        """Ask the leader to confirm the messages so far."""
        self._runner.flush(self._stream_id)

    def close(self) -> None:
        """Detach the stream from the runner."""
        self._runner.disconnected(self._stream_id)


class RelayedRoute:
    """Relays messages to a remote leader, batching repeated renewals for up to `gather_s`."""

    def __init__(self, relay: Relay, cluster_id: str, to_host: HostSender, gather_s: float) -> None:
        self._cluster_id = cluster_id
        self._relay = relay
        self._to_host = to_host
        self._gather_s = gather_s
        self._number = 0

    def send(self, message: host_pb2.HostMessage, *, by_relay: bool) -> None:
        """Forward a host message, opening the relayed stream on first use."""
        self._number = self._number or self._relay.open(self._to_host)
        relayed = relays_pb2.RelayedMessage(message=message, repeated_by_relay=by_relay)
        if message.HasField("hello"):
            relayed.cluster_id = self._cluster_id
        self._relay.send(self._number, self._to_host, relayed)

    def repeat_renewal(self, number: int, load: host_pb2.Load) -> None:
        """Forward a renewal that differs from the previous one only in number and load."""
        self._relay.repeat_renewal(self._number, self._to_host, number, load, self._gather_s)

    def flush(self) -> None:
        """Ask the leader to confirm the messages so far."""
        self._relay.flush(self._number, self._to_host)

    def close(self) -> None:
        """Close the relayed stream."""
        self._relay.end(self._number, self._to_host)


type LeaderRoute = LocalRoute | RelayedRoute
"""The path from a host to the leader. Replies return through a `HostSender`."""


class LeaderContact:
    """Tracks and logs persistent failures to route hosts to the leader."""

    def __init__(self) -> None:
        # Long enough to ignore a normal election.
        self._throttle = LogThrottle(2)
        self._relaying = LogThrottle(OUTAGE_S)
        self._reason = ""
        self.address = ""
        """The last leader address dialed, or "" if no remote leader is known."""

    def record_failure(self, reason: str, *, passing: bool = True) -> None:
        """Record a routing failure. Set `passing` if it may be transient."""
        now_s = asyncio.get_running_loop().time()
        if self.address:
            self._reason = reason = f"{reason} (the leader advertises {self.address})"
            self._relaying.record_failure(now_s)
        if self._throttle.record_failure(now_s, passing=passing):
            log.warning("hosts connected to this replica cannot reach the leader", reason=reason)

    def list_persistent(self) -> list[str]:
        """Return a line for operators if this replica cannot reach a leader that it knows."""
        is_lasting = self.address and self._relaying.is_persistent(asyncio.get_running_loop().time())
        return [f"relaying hosts to the leader: {self._reason}"] if is_lasting else []

    def record_success(self) -> None:
        """Record that a leader message reached a host."""
        self._relaying.record_success()
        if self._throttle.record_success():
            log.info("hosts connected to this replica can reach the leader again")


class HostStream:
    """A host's Session stream, which stays open across leader changes."""

    def __init__(
        self,
        call: ServerCall,
        waiting_max: int,
        contact: LeaderContact,
        changes: ChangeNotifier,
        directory: ReplicaDirectory,
    ) -> None:
        self._directory = directory
        self._listed: host_pb2.Replicas | None = None
        self._is_welcomed = False
        self._leader_changes = changes
        self._call = call
        self._contact = contact
        self._ended: asyncio.Future[Status] = asyncio.get_running_loop().create_future()
        self._outbox = Outbox(call, waiting_max, self._ended)
        self._hello: host_pb2.Hello | None = None
        self._route: LeaderRoute | None = None
        self._to_host = HostSender(self)
        self._attached = 0
        """How many routes to leaders this stream has had."""
        self._renewal: host_pb2.Renewal | None = None
        """The last renewal that the host sent over this route."""
        self._digests: dict[int, bytes] = {}
        """Digests of recently forwarded tables, by version."""

    @property
    def host(self) -> tuple[str, str]:
        """Namespace and name of the host; empty before its hello."""
        return ("", "") if self._hello is None else (self._hello.namespace, self._hello.name)

    @property
    def is_settled(self) -> bool:
        """Whether the leader is answering the host's renewals, and no slots are moving to or from it."""
        return self._route is not None and self._renewal is not None and self._to_host.has_reply

    def redirect(self, address: str) -> None:
        """Ask the host to reconnect to another replica."""
        self._send(host_pb2.ServerMessage(redirect=address).SerializeToString())

    def end(self, status: Status) -> None:
        """Close the stream with a status. The first call wins."""
        if not self._ended.done():
            self._ended.set_result(status)

    async def serve(
        self,
        hello: host_pb2.Hello,
        check: Callable[[host_pb2.Hello], Status | None],
        attach: Callable[[host_pb2.Hello, HostSender], Awaitable[LeaderRoute | Status]],
        large_messages: asyncio.Lock,
    ) -> Status:
        """Forward messages in both directions until the stream ends.

        Args:
            hello: The host's validated first message.
            check: Validates later hellos, returning a status to reject them.
            attach: Waits for a route to the leader.
            large_messages: Shared by the streams of the namespace.

        Returns:
            The stream's final status.
        """
        self._hello = hello

        async def ended() -> Status:
            return await self._ended

        try:
            return await wait_first_status(ended(), self._relay(attach), self._read(check, large_messages))
        finally:
            await self._outbox.close()

    async def _relay(self, attach: Callable[[host_pb2.Hello, HostSender], Awaitable[LeaderRoute | Status]]) -> Status:
        pause_s = 0.0125  # quadrupled before the first pause
        while True:
            assert self._hello is not None
            to_host = HostSender(self)
            route = await attach(self._hello, to_host)
            if isinstance(route, Status):
                return route
            self._route, self._to_host, self._renewal = route, to_host, None
            self._attached += 1
            try:
                hello = host_pb2.HostMessage(hello=self._hello)
                route.send(hello, by_relay=self._attached > 1)
                status = await to_host.ended()
            finally:
                self._route = None
                route.close()
            if status.code != REROUTE:
                with suppress(TimeoutError):  # deliver the leader's final messages
                    async with asyncio.timeout(1):
                        await self._outbox.flush()
                return status
            log.debug("the route to the leader ended", reason=status.text)
            self._contact.record_failure(status.text)
            pause_s = 0.05 if to_host.used else min(4 * pause_s, 1)
            await self._leader_changes.wait(pause_s)

    def deliver(self, payload: bytes) -> None:
        """Queue a leader message for the host, closing the stream if the host reads too slowly."""
        self._contact.record_success()
        is_welcome = False
        if payload[:1] in RELAY_READS:
            message = host_pb2.ServerMessage.FromString(payload)
            if message.HasField("welcome") and self._hello is not None:
                self._hello.incarnation = message.welcome.incarnation
                is_welcome = self._is_welcomed = True
            elif message.HasField("table"):
                self._digests[message.table.to_version] = message.table.digest
                while len(self._digests) > DIGESTS_KEPT:
                    self._digests.pop(next(iter(self._digests)))
        self._send(payload)
        if is_welcome:
            self.send_replicas()

    def send_replicas(self) -> None:
        """Send the replicas' addresses if the host needs them and they have changed.

        A host gets none before its welcome: it gives up only once every address that it knows has rejected it.
        """
        if self._is_welcomed and self._hello is not None:
            listed = self._directory.get(self._hello.addresses_given)
            if listed is not None and listed is not self._listed:
                self._listed = listed
                self._send(host_pb2.ServerMessage(replicas=listed).SerializeToString())

    def _send(self, payload: bytes) -> None:
        try:
            self._outbox.put(payload)
        except asyncio.QueueFull:
            text = f"more than {self._outbox.waiting_max} messages are queued for this stream"
            self.end(Status(Code.RESOURCE_EXHAUSTED, text))

    async def _read(self, check: Callable[[host_pb2.Hello], Status | None], large_messages: asyncio.Lock) -> Status:
        window = Window()
        while (payload := await self._call.read()) is not None:
            if len(payload) <= WINDOW_BYTES:
                rejection = self._forward(payload, check)
            else:
                async with large_messages:
                    rejection = self._forward(payload, check)
                    await self._flush()
                    await self._to_host.wait_flushed()
            if rejection is not None:
                return rejection
            if window.add(len(payload)):
                await self._flush()
                await window.advance()
        return OK

    async def _flush(self) -> None:
        """Wait until the leader has confirmed the previous flush, and ask for the next."""
        await self._to_host.wait_flushed()
        if self._route is not None:
            self._to_host.expect_flush()
            self._route.flush()

    def _forward(self, payload: bytes, check: Callable[[host_pb2.Hello], Status | None]) -> Status | None:
        """Pass a message to the leader, or return the status with which to close the stream."""
        try:
            message = parse_host_message(payload)
        except ValueError as error:
            return Status(Code.INVALID_ARGUMENT, str(error))
        if message.HasField("hello"):
            if rejection := check(message.hello) or self._check_same_host(message.hello):
                return rejection
            self._hello = message.hello
        elif message.HasField("renewal_part"):
            self._renewal = None
        elif message.HasField("renewal") and self._forward_if_repeated(message.renewal):
            return None
        if self._route is not None:  # messages are dropped between leaders; the host retransmits
            self._route.send(message, by_relay=False)
        return None

    def _forward_if_repeated(self, renewal: host_pb2.Renewal) -> bool:
        """Forward a renewal in compressed form if only its number and load changed; return whether it was sent."""
        last, self._renewal = self._renewal, renewal if is_repeatable(renewal) else None
        if last is not None and self._route is not None and not renewal.load.moved:
            expected = host_pb2.Renewal()
            expected.CopyFrom(last)
            expected.number, expected.base_number = renewal.number, last.number
            expected.load.CopyFrom(renewal.load)
            if expected == renewal:
                self._route.repeat_renewal(renewal.number, renewal.load)
                return True
        if self._hello is not None and self._hello.have_version != renewal.version:
            # Keep the hello current, so that the next leader can send a delta instead of a snapshot.
            self._hello.have_version = renewal.version
            self._hello.have_digest = self._digests.get(renewal.version, b"")
        return False

    def _check_same_host(self, hello: host_pb2.Hello) -> Status | None:
        """Reject a hello that changes the host name or namespace, which a new leader could not detect."""
        for what in ("namespace", "name"):
            before, now = getattr(self._hello, what), getattr(hello, what)
            if now != before:
                return Status(Code.INVALID_ARGUMENT, f"host {what} changed from {before} to {now} on one stream")
        return None
