"""An in-memory `Transport` over a simulated network with fault injection.

It mirrors the observable behavior of `callboard.transport.grpc_transport`. It uses only the event loop's clock and one
random generator, so runs on virtual time are deterministic.

Connections and calls each have a client half and a server half. Each half runs in the `contextvars` context of its own
process, captured when that process dialed or bound.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Sequence
from contextvars import copy_context
from random import Random

from callboard.testing.links import Line, Links
from callboard.transport import (
    OK,
    Channel,
    Code,
    Rejected,
    Server,
    ServerLimits,
    Service,
    Status,
    StatusError,
    StreamCall,
    Transport,
)
from callboard.transport.identity import ANY_REPLICA, CertificateError, Identity, ServingIdentity, check
from callboard.transport.listener import PortInUseError
from callboard.transport.tls import CertificateReloader

logger = logging.getLogger(__name__)

WINDOW_BYTES = 64 * 1024
"""Flow control window per call and direction. Matches gRPC's initial window."""
CALLS_MAX = 20_000
"""Maximum concurrent calls per channel."""
CONNECT_MS = 1_000
"""Connect timeout for unary calls."""

CONNECTION_RESET = "Connection reset by peer"
TIMED_OUT = Status(Code.DEADLINE_EXCEEDED, "Deadline Exceeded")
GIVEN_UP = Status(Code.CANCELLED, "the call was given up")
CLIENT_GONE = Status(Code.CANCELLED, "the client is gone")


class Network(Links):
    """A simulated network. Each "host:port" address belongs to the node that last bound it."""

    def __init__(self, random: Random, *, latency_ms: tuple[float, float] = (0.1, 1.0)) -> None:
        super().__init__(random, latency_ms=latency_ms)
        self._servers: dict[str, _Server] = {}
        """The servers by their address."""
        self._nodes: dict[str, str] = {}
        """The node of each server, by the server's address."""
        self._connections: dict[ClientEnd, None] = {}
        """The connections that no side has closed."""

    def transport(self, node: str, *, identity: Identity | None = None) -> Transport:
        """Create a node's transport.

        Args:
            node: The node name.
            identity: The identity in the node's simulated certificate. If set, connections behave as if they used TLS,
                although no certificate files are read.

        Returns:
            A transport that listens and dials from that node.
        """
        return _Transport(self, node, identity)

    def reset(self, one: str, other: str) -> int:
        """Reset all connections between two nodes and return their count. Reconnecting is not blocked."""
        broken = [each for each in self._connections if each.nodes in ((one, other), (other, one))]
        for connection in broken:
            self.on_closed(connection)
            connection.line.close(connection.server_end.close)
            connection.server_end.line.close(connection.on_lost, CONNECTION_RESET)
        return len(broken)

    def lose_responses(self, client: str, server: str) -> None:
        """Discard what is on its way from a server to a client, and reset their connections."""
        for connection in self._connections:
            if connection.nodes == (client, server) and not connection.server_end.line.closed:
                connection.server_end.line.discard()
        self.reset(client, server)

    def fail(self, node: str) -> None:
        """Close a dead process's ports and reset its connections, as the kernel would. Its tasks are unaffected."""
        for server in list(self._servers.values()):
            if server.node == node:
                self.unlisten(server)
        for connection in [each for each in self._connections if node in each.nodes]:
            self.on_closed(connection)
            client, _ = connection.nodes
            if client == node:
                connection.line.close(connection.server_end.close)
                connection.server_end.line.drop()
            else:
                connection.server_end.line.close(connection.on_lost, CONNECTION_RESET)
                connection.line.drop()

    # -- for transports -----------------------------------------------------------------------------------

    def listen(self, host: str, port: int, server: _Server) -> int:
        """Bind a server to an address.

        Returns:
            The bound port, which is chosen automatically if `port` is 0.

        Raises:
            OSError: The address is in use.
        """
        if port == 0:
            port = next(free for free in range(49152, 65536) if f"{host}:{free}" not in self._servers)
        address = f"{host}:{port}"
        if address in self._servers:
            raise OSError("Address already in use")
        self._servers[address], self._nodes[address] = server, server.node
        return port

    def unlisten(self, server: _Server) -> None:
        """Free the address of a server. Idempotent."""
        for address in [each for each, listening in self._servers.items() if listening is server]:
            del self._servers[address]

    def find(self, address: str) -> tuple[str, _Server | None]:
        """Return the node that owns an address, and the server listening there, if any."""
        return self._nodes.get(address, ""), self._servers.get(address)

    def on_opened(self, connection: ClientEnd) -> None:
        """Track a new connection for fault injection."""
        self._connections[connection] = None

    def on_closed(self, connection: ClientEnd) -> None:
        """Stop tracking a connection. Idempotent."""
        self._connections.pop(connection, None)

    def on_failed(self, client: str, address: str, status: Status) -> None:
        """Observe a failed call or stream. Does nothing unless overridden."""


class _Transport:
    """See `Transport`."""

    def __init__(self, network: Network, node: str, identity: Identity | None) -> None:
        self.network = network
        self.node = node
        self.identity = identity

    def bind(
        self,
        host: str,
        port: int,
        services: Sequence[Service],
        limits: ServerLimits,
        *,
        flag: str,
        certificates: CertificateReloader | None = None,  # noqa: ARG002  # `identity` stands for it
        rejected: Rejected | None = None,  # noqa: ARG002
    ) -> Server:
        server = _Server(self, services, limits)
        try:
            server.port = self.network.listen(host, port, server)
        except OSError as error:
            raise PortInUseError(f"{flag}: cannot listen on {host or '*'}:{port}: {error}") from None
        return server

    def dial(
        self,
        address: str,
        *,
        message_bytes: int,
        certificates: CertificateReloader | None = None,  # noqa: ARG002
        expects: ServingIdentity = ANY_REPLICA,
    ) -> Channel:
        return _Channel(self, address, message_bytes, expects)

    def prefetch(self, address: str) -> None:
        """Do nothing: this network has no DNS."""


class _Server:
    """See `Server`."""

    def __init__(self, transport: _Transport, services: Sequence[Service], limits: ServerLimits) -> None:
        self.node = transport.node
        self.identity = transport.identity
        self.port = 0
        self.limits = limits
        self.context = copy_context()
        self.unary = {f"/{each.name}/{name}": (each, call) for each in services for name, call in each.unary.items()}
        self.streams = {
            f"/{each.name}/{name}": (each, call) for each in services for name, call in each.streams.items()
        }
        self.connections: dict[_ServerEnd, None] = {}
        self.tasks: set[asyncio.Task[None]] = set()
        """The tasks that serve calls. A task may still clean up after its call has ended."""
        self.stopping = False
        self._started = False
        self._network = transport.network

    async def start(self) -> None:
        self._started = True
        for connection in self.connections:
            connection.accept(self)

    def on_dial(self, connection: _ServerEnd, expects: ServingIdentity) -> None:
        """Handle an incoming connection. It stays pending until `start`."""
        if self.stopping:
            connection.close("Connection refused")
        elif (connection.peer is None) != (self.identity is None) or len(self.connections) == self.limits.connections:
            connection.close("Socket closed")
        elif self.identity is not None and (rejection := _find_rejection(self.identity, expects)):
            connection.close(rejection)
        else:
            self.connections[connection] = None
            if self._started:
                connection.accept(self)

    def failure(self) -> str | None:
        return None

    async def stop(self, grace_ms: int) -> None:
        self.stopping = True
        self._network.unlisten(self)
        for connection in self.connections:
            connection.retire()
        running = [call.task for connection in self.connections for call in connection.calls]
        if running:
            await asyncio.wait(running, timeout=grace_ms / 1000)
        for call in [call for connection in self.connections for call in connection.calls]:
            call.abort(Status(Code.UNAVAILABLE, "Cancelling all calls"))
        for connection in list(self.connections):
            connection.close("Socket closed")
        if self.tasks:
            await asyncio.wait(self.tasks, timeout=0.01)


def _find_rejection(identity: Identity, expected: Identity) -> str:
    """Return why a client would reject the server's certificate, or "" if it is acceptable."""
    try:
        check(identity, expected)
    except CertificateError as error:
        return f"its certificate is refused: it {error}"
    return ""


class _Channel:
    """See `Channel`. All its calls share one connection."""

    def __init__(self, transport: _Transport, address: str, message_bytes: int, expects: ServingIdentity) -> None:
        self.transport = transport
        self.address = address
        self.message_bytes = message_bytes
        self.expects = expects
        self._calls: dict[_ClientCall, None] = {}
        """Calls that are not closed yet."""
        self._connection: ClientEnd | None = None
        """The connection for new calls."""
        self._failure = ""
        """The last connect error. Calls fail immediately until a reconnect succeeds."""
        self._redial_ms: float = 100
        self._redialling: asyncio.TimerHandle | None = None
        self._closed = False

    async def unary(self, method: str, message: bytes, *, timeout_ms: int) -> bytes:
        call = _ClientCall(self, method, message, timeout_ms)
        try:
            reply = await call.read()
        finally:
            call.close()
        assert reply is not None
        return reply

    def stream(self, method: str) -> StreamCall:
        return _ClientCall(self, method)

    async def close(self, grace_ms: int = 0) -> None:
        self._closed = True
        if self._redialling is not None:
            self._redialling.cancel()
        if self._connection is not None:
            self._connection.retire()
        try:
            async with asyncio.timeout(grace_ms / 1000):
                for call in list(self._calls):
                    await call.ended()
        except TimeoutError:
            pass
        for call in list(self._calls):
            call.close()

    # -- for its calls and connections -------------------------------------------------------------------

    def take(self, call: _ClientCall) -> ClientEnd | None:
        """Register a call, which must later be passed to `release`.

        Returns:
            The connection to use, or None if the call failed immediately.

        Raises:
            StatusError: The channel is closed or has too many open calls.
        """
        if self._closed:
            raise StatusError(Code.CANCELLED, "the channel is closed", sent=False)
        if len(self._calls) >= CALLS_MAX:
            text = f"{len(self._calls)} calls or streams are open already"
            raise StatusError(Code.RESOURCE_EXHAUSTED, text, sent=False)
        self._calls[call] = None
        if self._failure:
            call.end(Status(Code.UNAVAILABLE, self._failure))
            return None
        connection = self._connection or self._dial()
        connection.calls[call] = None
        return connection

    def release(self, call: _ClientCall) -> None:
        """Forget a closed call. Idempotent."""
        self._calls.pop(call, None)

    def _dial(self) -> ClientEnd:
        self._connection = ClientEnd(self)
        return self._connection

    def on_connected(self) -> None:
        """Clear the connect error and reset the backoff."""
        self._failure = ""
        self._redial_ms = 100

    def on_connect_failed(self, reason: str) -> None:
        """Record the error and schedule a reconnect with backoff."""
        self._connection = None
        self._failure = reason
        if not self._closed:
            self._redialling = asyncio.get_running_loop().call_later(self._redial_ms / 1000, self._dial)
            self._redial_ms = min(1.6 * self._redial_ms, 1_000)

    def leave(self, connection: ClientEnd) -> None:
        """Use another connection for new calls. Idempotent."""
        if self._connection is connection:
            self._connection = None


# -- connections ---------------------------------------------------------------------------------------------------


class ClientEnd:
    """The client's end of a connection."""

    def __init__(self, channel: _Channel) -> None:
        network, client, context = channel.transport.network, channel.transport.node, copy_context()
        node, server = network.find(channel.address)
        self.nodes = client, node
        """The network nodes of the client and of the server."""
        self.processes = channel.transport, server
        """The client's transport and the listening server, if any."""
        self.line = Line(network, client, node, context if server is None else server.context)
        """To the server."""
        self.server_end = _ServerEnd(self, server, channel.transport.identity, Line(network, node, client, context))
        self.server: _Server | None = None
        """Set once the server accepts the connection."""
        self.calls: dict[_ClientCall, None] = {}
        """Calls in progress."""
        self._channel = channel
        self._retired = False
        self._closed = False
        self._timeout = asyncio.get_running_loop().call_later(
            20, self.on_lost, "connection attempt timed out before receiving SETTINGS frame"
        )
        network.on_opened(self)
        self.line.send(self.server_end.on_dial, channel.expects)

    def on_accepted(self, server: _Server) -> None:
        """Start the calls that were waiting for the connection."""
        if self._closed:
            return
        self._timeout.cancel()
        self.server = server
        self._channel.on_connected()
        for call in self.calls:
            call.begin(self, server)

    def on_lost(self, reason: str) -> None:
        """Fail all calls after a connection loss or connect error. Idempotent."""
        if self._closed:
            return
        self._close()
        if self.server is None:
            self._channel.on_connect_failed(reason)
        else:
            self._channel.leave(self)
        for call in list(self.calls):
            call.abort(Status(Code.UNAVAILABLE, reason))

    def retire(self) -> None:
        """Stop accepting calls, and close once the last one finishes."""
        self._retired = True
        self._channel.leave(self)
        self._close_if_unused()

    def ended(self, call: _ClientCall) -> None:
        """Forget a finished call."""
        del self.calls[call]
        self._close_if_unused()

    def _close_if_unused(self) -> None:
        if self._retired and not self.calls and not self._closed:
            self._close()

    def _close(self) -> None:
        self._closed = True
        self._timeout.cancel()
        self.line.close(self.server_end.close)
        self._channel.transport.network.on_closed(self)

    def on_ping(self) -> None:
        """Reply to a keepalive ping."""
        self.line.send(self.server_end.on_pong)


class _ServerEnd:
    """The server's end of a connection. `server` is None if nothing listens on the address."""

    def __init__(self, client_end: ClientEnd, server: _Server | None, peer: Identity | None, line: Line) -> None:
        self.line = line
        """To the client."""
        self.peer = peer
        """The identity in the client's certificate."""
        self.calls: dict[_ServerCall, None] = {}
        """Calls in progress."""
        self.closed = False
        self._client_end = client_end
        self._server = server

    def on_dial(self, expects: ServingIdentity) -> None:
        """Handle the client's connection attempt."""
        if self._server is None:
            self.close("Connection refused")
        else:
            self._server.on_dial(self, expects)

    def accept(self, server: _Server) -> None:
        self.line.send(self._client_end.on_accepted, server)
        if server.limits.keepalive_ms is not None:
            self._keep_alive(server.limits.keepalive_ms, server.limits.keepalive_timeout_ms)

    def retire(self) -> None:
        """Ask the client to make new calls elsewhere, and to close the connection after the last one."""
        self.line.send(self._client_end.retire)

    def close(self, reason: str = CONNECTION_RESET) -> None:
        """Close the connection and abort its calls. Idempotent."""
        self.closed = True
        self.line.close(self._client_end.on_lost, reason)
        if self._server is not None:
            self._server.connections.pop(self, None)
        for call in list(self.calls):
            call.abort(CLIENT_GONE)

    def _keep_alive(self, keepalive_ms: int, timeout_ms: int) -> None:
        """Ping the client after `keepalive_ms` of silence, and close the connection if the ping times out."""
        if self.closed:
            return
        loop, heard_s = asyncio.get_running_loop(), self._client_end.line.heard_s
        left_ms = keepalive_ms - round(1000 * (loop.time() - heard_s))
        if left_ms > 0:
            loop.call_later(left_ms / 1000, self._keep_alive, keepalive_ms, timeout_ms)
            return

        def check_pong() -> None:
            if self._client_end.line.heard_s == heard_s:
                self.close("ping timeout")
            self._keep_alive(keepalive_ms, timeout_ms)

        self.line.send(self._client_end.on_ping)
        loop.call_later(timeout_ms / 1000, check_pong)

    def on_pong(self) -> None:
        """Ignore a ping reply; the line has already recorded its arrival time."""


# -- calls ---------------------------------------------------------------------------------------------------------


class _Call:
    """One side of a call, with a receive buffer and flow control."""

    line: Line
    """To the other side."""
    other: _Call

    def __init__(self, message_bytes: int) -> None:
        self.status: Status | None = None
        """Set once the call is over for this side."""
        self._sent = False
        """Whether the call reached the server, or may have."""
        self._message_bytes = message_bytes
        self._unread: deque[bytes] = deque()
        self._complete = False
        """Whether the peer has finished writing."""
        self._ahead_bytes = 0
        """Bytes written but not yet acknowledged by the peer."""
        self._read_bytes = 0
        """Bytes read but not yet acknowledged to the peer."""
        self._waiting: list[asyncio.Future[None]] = []

    def abort(self, status: Status) -> None:
        """Abort the call and discard unread messages. Idempotent."""
        raise NotImplementedError

    # -- called by the other side ------------------------------------------------------------------------

    def receive(self, message: bytes) -> None:
        """Buffer a message from the peer."""
        if self.status is not None:
            return
        rejection = self._find_rejection(message)
        if rejection is None:
            self._unread.append(message)
            self._wake()
        else:
            self.abort(rejection)

    def receive_end(self) -> None:
        """Record that the peer has finished writing."""
        self._complete = True
        self._wake()

    def make_room(self, read_bytes: int) -> None:
        """Apply a flow control window update from the peer."""
        self._ahead_bytes -= read_bytes
        self._wake()

    # -- for both sides ----------------------------------------------------------------------------------

    def _find_rejection(self, message: bytes) -> Status | None:
        """Return an error status if the message is too large."""
        if len(message) <= self._message_bytes:
            return None
        text = f"Received message larger than max ({len(message)} vs. {self._message_bytes})"
        return Status(Code.RESOURCE_EXHAUSTED, text)

    def _take(self) -> bytes:
        """Pop the oldest unread message."""
        message = self._unread.popleft()
        self._read_bytes += len(message)
        if self._read_bytes >= WINDOW_BYTES // 2 and self.status is None:
            self.line.send(self.other.make_room, self._read_bytes)
            self._read_bytes = 0
        return message

    async def _write(self, message: bytes) -> None:
        """Send a message and wait for room in the window. Raise StatusError if the call has ended."""
        if self.status is None:
            self._ahead_bytes += len(message)
            self.line.send(self.other.receive, message)
            while self._ahead_bytes > WINDOW_BYTES and self.status is None:
                await self._wait_for_event()
            if self._ahead_bytes <= WINDOW_BYTES:
                return
        raise self._make_error()

    def _make_error(self) -> StatusError:
        assert self.status is not None
        return self.status.error(sent=self._sent)

    async def _wait_for_event(self) -> None:
        """Wait until something arrives."""
        waiter = asyncio.get_running_loop().create_future()
        self._waiting.append(waiter)
        await waiter

    def _wake(self) -> None:
        waiting, self._waiting = self._waiting, []
        for waiter in waiting:
            if not waiter.done():
                waiter.set_result(None)


class _ClientCall(_Call):
    """See `StreamCall`. A unary call is one with a request and a timeout."""

    other: _ServerCall

    def __init__(
        self, channel: _Channel, method: str, request: bytes | None = None, timeout_ms: int | None = None
    ) -> None:
        super().__init__(channel.message_bytes)
        loop = asyncio.get_running_loop()
        self._channel = channel
        self._method = method
        self._request = request
        self._until_s = None if timeout_ms is None else loop.time() + timeout_ms / 1000
        self._timer: asyncio.TimerHandle | None = None
        self._connection: ClientEnd | None = None
        self._connection = channel.take(self)
        if self._connection is None:
            return
        if self._connection.server is not None:
            self.begin(self._connection, self._connection.server)
        elif timeout_ms is not None:
            not_connected = Status(Code.UNAVAILABLE, "timed out connecting to the server")
            self._timer = loop.call_later(min(CONNECT_MS, timeout_ms) / 1000, self.abort, not_connected)

    def begin(self, connection: ClientEnd, server: _Server) -> None:
        """Send the call over an established connection."""
        self._sent = True
        self.line = connection.line
        self.other = _ServerCall(self, connection.server_end, server)
        left_s = None
        if self._timer is not None:
            self._timer.cancel()
        if self._until_s is not None:
            loop = asyncio.get_running_loop()
            left_s = self._until_s - loop.time()
            self._timer = loop.call_at(self._until_s, self.abort, TIMED_OUT)
        self.line.send(self.other.begin, self._method, self._request, left_s)
        self._wake()

    def end(self, status: Status, reply: bytes | None = None) -> None:
        """Finish the call. If both sides end it, the first status seen here wins."""
        if reply is not None:
            self.receive(reply)
        if self.status is None:
            self.status = status
            if self._timer is not None:
                self._timer.cancel()
            if self._connection is not None:
                self._connection.ended(self)
            if status not in {OK, GIVEN_UP}:
                self._channel.transport.network.on_failed(self._channel.transport.node, self._channel.address, status)
            self._wake()

    def abort(self, status: Status) -> None:
        if self.status is None:
            self._unread.clear()
            if self._sent:
                self.line.send(self.other.abort, CLIENT_GONE)
            self.end(status)

    async def ended(self) -> None:
        """Return once the call is over. Cancel-safe."""
        while self.status is None:
            await super()._wait_for_event()

    # -- for the caller ----------------------------------------------------------------------------------

    async def read(self) -> bytes | None:
        while not self._unread and self.status is None:
            await self._wait_for_event()
        if self._unread:
            return self._take()
        if self.status != OK:
            raise self._make_error()
        return None

    async def write(self, message: bytes) -> None:
        await self._wait_started()
        await self._write(message)

    async def end_writing(self) -> None:
        await self._wait_started()
        if self.status is None:
            self.line.send(self.other.receive_end)

    def close(self) -> None:
        self.abort(GIVEN_UP)
        self._channel.release(self)

    async def _wait_started(self) -> None:
        while not self._sent and self.status is None:
            await self._wait_for_event()

    async def _wait_for_event(self) -> None:
        """Wait for an event. As in gRPC, cancelling a read or write cancels the call."""
        try:
            await super()._wait_for_event()
        except asyncio.CancelledError:
            self.close()
            raise


class _ServerCall(_Call):
    """See `ServerCall`."""

    other: _ClientCall
    task: asyncio.Task[None]
    """Runs the method."""

    def __init__(self, client_call: _ClientCall, connection: _ServerEnd, server: _Server) -> None:
        super().__init__(server.limits.message_bytes)
        self.line = connection.line
        self.other = client_call
        self._connection = connection
        self._server = server
        self._sent = True
        self._timer: asyncio.TimerHandle | None = None
        self._reading = False

    def begin(self, method: str, request: bytes | None, timeout_s: float | None) -> None:
        """Dispatch an incoming call to its handler."""
        if self._connection.closed:
            self.status = CLIENT_GONE
            return
        self._connection.calls[self] = None
        loop = asyncio.get_running_loop()
        if self._server.stopping:
            self._end(Status(Code.CANCELLED, "CANCELLED"))  # as in gRPC, the client cannot tell that the call never ran
        elif method not in (self._server.streams if request is None else self._server.unary):
            self._end(Status(Code.UNIMPLEMENTED, "Method not found!"))
        elif request is not None and (rejection := self._find_rejection(request)) is not None:
            self._end(rejection)
        else:
            if timeout_s is not None:
                self._timer = loop.call_later(timeout_s, self.abort, TIMED_OUT)
            self.task = loop.create_task(self._run(method, request), context=self._server.context.copy())
            self._server.tasks.add(self.task)
            self.task.add_done_callback(self._server.tasks.discard)

    async def _run(self, method: str, request: bytes | None) -> None:
        status, response = OK, None
        try:
            if request is None:
                service, serve = self._server.streams[method]
                service.admit(self.peer)
                status = await serve(self)
            else:
                service, reply = self._server.unary[method]
                service.admit(self.peer)
                response = await reply(request, self)
        except StatusError as error:
            status = error.status
        except asyncio.CancelledError:
            if self.status is not None:
                raise
            status = Status(Code.CANCELLED, "the method was cancelled")
        except Exception as error:
            logger.exception("unexpected exception in method %s", method)
            status = Status(Code.UNKNOWN, f"Unexpected {type(error)}: {error}")
        self._end(status, response)

    def _end(self, status: Status, reply: bytes | None = None) -> None:
        if self.status is None:
            self.status = status
            if self._timer is not None:
                self._timer.cancel()
            del self._connection.calls[self]
            self.line.send(self.other.end, status, reply)
            self._wake()

    def abort(self, status: Status) -> None:
        """Abort the call. As in gRPC, a reading handler sees end of stream before it is cancelled."""
        if self.status is None:
            self._unread.clear()
            self._end(status)
            asyncio.get_running_loop().call_soon(self.task.cancel)

    # -- for the method ----------------------------------------------------------------------------------

    @property
    def peer(self) -> Identity | None:
        return self._connection.peer

    async def read(self) -> bytes | None:
        assert not self._reading, "a read was cancelled: over gRPC, the message that it waited for would be lost"
        self._reading = True
        while not self._unread and not self._complete and self.status is None:
            await self._wait_for_event()
        self._reading = False
        return self._take() if self._unread else None

    async def write(self, message: bytes) -> None:
        await self._write(message)
