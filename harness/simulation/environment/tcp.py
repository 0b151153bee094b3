"""Simulated TCP for asyncio streams on virtual time.

As in `callboard.testing.network`, data is subject to link latency, is held while a link is cut, and is delivered in the
receiver's context.
"""

import asyncio
from collections.abc import Callable
from contextvars import Context, copy_context
from typing import Any

from callboard.testing.links import Line, Links

RESET = "Connection reset by peer"


class Tcp:
    """All listeners and connections. The host of an address is the name of a node."""

    def __init__(self, links: Links) -> None:
        self.links = links
        self.listeners: dict[tuple[str, int], TcpListener] = {}
        """By node and port."""
        self.ends: dict[_End, None] = {}
        """Open endpoints, as an ordered set."""
        self.on_write: Callable[[str, str, bytes], None] = lambda _sender, _receiver, _data: None
        """Sees each write before the network does."""

    async def connect(
        self, node: str, host: str, port: int, **_tls: object
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect from `node`, like `asyncio.open_connection` without TLS."""
        loop, reader = asyncio.get_running_loop(), asyncio.StreamReader()
        protocol = asyncio.StreamReaderProtocol(reader)
        listener, context = self.listeners.get((host, port)), copy_context()
        client, server = _End(self, node, host), _End(self, host, node)
        client.attach(server, context if listener is None else listener.context)
        server.attach(client, context)
        client.answered = loop.create_future()
        client.line.send(server.on_dial, listener)
        try:
            await client.answered
        except BaseException:
            client.abort()
            raise
        client.begin(protocol)
        return reader, asyncio.StreamWriter(client, protocol, reader, loop)

    def reset(self, one: str, other: str) -> int:
        """Break all connections between both nodes, and return how many there were."""
        broken = [end for end in self.ends if end.nodes in ((one, other), (other, one))]
        for end in broken:
            end.line.close(end.other.on_lost, ConnectionResetError(RESET))
        return len(broken) // 2

    def fail(self, node: str) -> None:
        """Close a dead process's listeners and connections, as the kernel would."""
        for address in [each for each in self.listeners if each[0] == node]:
            del self.listeners[address]
        for end in [each for each in self.ends if each.nodes[0] == node]:
            end.die()


class TcpListener:
    """Replaces `callboard.transport.listener.Listener`, without its limits: only peers dial simulated replicas."""

    context: Context

    def __init__(self, tcp: Tcp, node: str, protocol: Callable[[], asyncio.BaseProtocol], **_bounds: object) -> None:
        self.port = 0
        self.protocol = protocol
        self._tcp = tcp
        self._node = node

    def listen(self, flag: str, host: str, port: int) -> None:  # noqa: ARG002 - nodes have one address
        """See `Listener`."""
        self.port, self.context = port, copy_context()
        self._tcp.listeners[self._node, port] = self

    def trust(self, address: object) -> None:
        """See `Listener`."""

    def close(self) -> None:
        """See `Listener`."""
        if self._tcp.listeners.get((self._node, self.port)) is self:
            del self._tcp.listeners[self._node, self.port]


class _End(asyncio.Transport):
    """One end of a connection."""

    other: _End
    line: Line
    """The outbound channel."""

    def __init__(self, tcp: Tcp, node: str, peer: str) -> None:
        super().__init__({"peername": peer})
        self.nodes = node, peer
        self.answered: asyncio.Future[None] | None = None
        """Client side only: resolves when the server accepts or refuses the connection."""
        self._loop = asyncio.get_running_loop()
        self._tcp = tcp
        self._protocol: Any = None
        self._under_way_bytes = 0
        self._closed = False
        tcp.ends[self] = None

    def attach(self, other: _End, context: Context) -> None:
        """Pair with the other endpoint, whose process runs in `context`."""
        self.other, self.line = other, Line(self._tcp.links, *self.nodes, context)

    def begin(self, protocol: asyncio.BaseProtocol) -> None:
        """Start delivering data to `protocol`."""
        self._protocol = protocol
        protocol.connection_made(self)

    # -- called by the other end -----------------------------------------------------------------------------------

    def on_dial(self, listener: TcpListener | None) -> None:
        """Accept a connection, or refuse it if there is no listener."""
        if listener is None:
            self._close(None, ConnectionRefusedError("Connection refused"))
        else:
            self.begin(listener.protocol())
            self.line.send(self.other.on_accepted)

    def on_accepted(self) -> None:
        """Complete the client's connection attempt."""
        if self.answered is not None and not self.answered.done():
            self.answered.set_result(None)

    def receive(self, data: bytes) -> None:
        """Give bytes that arrived to the protocol."""
        self.other.on_data(len(data))
        if not self._closed:
            self._protocol.data_received(data)

    def on_data(self, count: int) -> None:
        """Record that the peer received `count` bytes."""
        self._under_way_bytes -= count

    def on_lost(self, error: OSError | None) -> None:
        """Handle a close or reset by the peer."""
        if not self._closed:
            self._close(error)

    # -- for the process -------------------------------------------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """See `asyncio.Transport`."""
        if not self._closed:
            self._tcp.on_write(*self.nodes, bytes(data))
            self._under_way_bytes += len(data)
            self.line.send(self.other.receive, bytes(data))

    def get_write_buffer_size(self) -> int:
        """Count the bytes that have not arrived: the simulated kernel has no buffer."""
        return self._under_way_bytes

    def is_closing(self) -> bool:
        """See `asyncio.Transport`. The end of a simulation ends its connections."""
        return self._closed or self._loop.is_closed()

    def abort(self) -> None:
        """See `asyncio.Transport`."""
        if not self._closed:
            self._close(None)

    close = abort

    def die(self) -> None:
        """Reset the connection because this process has died."""
        self._closed = True
        del self._tcp.ends[self]
        self.line.close(self.other.on_lost, ConnectionResetError(RESET))
        self.other.line.drop()

    def _close(self, error: OSError | None, peer_error: OSError | None = None) -> None:
        self._closed = True
        del self._tcp.ends[self]
        self.line.close(self.other.on_lost, peer_error)
        if self._protocol is not None:
            self._loop.call_soon(self._protocol.connection_lost, error)
        elif self.answered is not None and not self.answered.done():
            self.answered.set_exception(error or ConnectionResetError(RESET))
