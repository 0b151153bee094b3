"""Simulated TCP: connects streams of asyncio between processes on virtual time.

Bytes take the time of the simulated links, wait while a link is cut, and arrive in the context of their receiver, as
messages of `callboard.testing.network` do.
"""

from __future__ import annotations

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
        """That are open."""

    async def connect(
        self, node: str, host: str, port: int, **_tls: object
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Dial from a node. As `asyncio.open_connection`, without TLS."""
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
        """Close the listeners and the connections of a process that ended, as its kernel does."""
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
    """To the other end."""

    def __init__(self, tcp: Tcp, node: str, peer: str) -> None:
        super().__init__({"peername": peer})
        self.nodes = node, peer
        self.answered: asyncio.Future[None] | None = None
        """Of a client: done once the server has answered."""
        self._loop = asyncio.get_running_loop()
        self._tcp = tcp
        self._protocol: Any = None
        self._under_way_bytes = 0
        self._closed = False
        tcp.ends[self] = None

    def attach(self, other: _End, context: Context) -> None:
        """Learn of the other end, whose process has this context."""
        self.other, self.line = other, Line(self._tcp.links, *self.nodes, context)

    def begin(self, protocol: asyncio.BaseProtocol) -> None:
        """Hand over to a protocol what arrives."""
        self._protocol = protocol
        protocol.connection_made(self)

    # -- called by the other end -----------------------------------------------------------------------------------

    def on_dial(self, listener: TcpListener | None) -> None:
        """A client dials."""
        if listener is None:
            self._close(None, ConnectionRefusedError("Connection refused"))
        else:
            self.begin(listener.protocol())
            self.line.send(self.other.on_accepted)

    def on_accepted(self) -> None:
        """The server answers."""
        if self.answered is not None and not self.answered.done():
            self.answered.set_result(None)

    def receive(self, data: bytes) -> None:
        """Give bytes that arrived to the protocol."""
        self.other.on_data(len(data))
        if not self._closed:
            self._protocol.data_received(data)

    def on_data(self, count: int) -> None:
        """The other end has so many bytes more."""
        self._under_way_bytes -= count

    def on_lost(self, error: OSError | None) -> None:
        """The other end closed the connection, or it broke."""
        if not self._closed:
            self._close(error)

    # -- for the process -------------------------------------------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """See `asyncio.Transport`."""
        if not self._closed:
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
        """The process has ended."""
        self._closed = True
        del self._tcp.ends[self]
        self.line.close(self.other.on_lost, ConnectionResetError(RESET))
        self.other.line.drop()

    def _close(self, error: OSError | None, told: OSError | None = None) -> None:
        self._closed = True
        del self._tcp.ends[self]
        self.line.close(self.other.on_lost, told)
        if self._protocol is not None:
            self._loop.call_soon(self._protocol.connection_lost, error)
        elif self.answered is not None and not self.answered.done():
            self.answered.set_exception(error or ConnectionResetError(RESET))
