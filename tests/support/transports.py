"""Test environments for each implementation of `Transport`, and a TCP relay that injects faults."""

import asyncio
import ssl
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from random import Random
from typing import Protocol

from callboard.testing.network import Network
from callboard.transport import Channel, Server, ServerLimits, Service, StatusError, Transport
from callboard.transport.grpc_transport import GrpcTransport
from callboard.transport.identity import Identity
from callboard.transport.tls import CertificateReloader

LONG_TIMEOUT_MS = 60_000
"""Only a hang reaches this timeout."""


class World(Protocol):
    """A server transport and a client transport, on a network whose faults the test controls."""

    server: Transport
    client: Transport

    def certified(self, node: str, identity: Identity) -> Transport:
        """Return the transport of "server" or "client", with a certificate for `identity`."""

    async def address(self, server: Server) -> str:
        """Return the address at which the client dials the server."""

    def reset(self) -> None:
        """Break all connections."""

    def cut(self) -> None:
        """Block all traffic until `heal`, but keep connections open."""

    def heal(self) -> None:
        """Undo `cut`."""

    async def close(self) -> None:
        """Release all resources."""


class MemoryWorld:
    """A `World` on the simulated network."""

    def __init__(self) -> None:
        self._network = Network(Random(1))
        self.server = self._network.transport("server")
        self.client = self._network.transport("client")

    def certified(self, node: str, identity: Identity) -> Transport:
        return self._network.transport(node, identity=identity)

    async def address(self, server: Server) -> str:
        return f"127.0.0.1:{server.port}"

    def reset(self) -> None:
        self._network.reset("client", "server")

    def cut(self) -> None:
        self._network.cut("client", "server")

    def heal(self) -> None:
        self._network.heal("client", "server")

    async def close(self) -> None:
        pass


class GrpcWorld:
    """A `World` on real gRPC. The client connects through relays, which inject the faults."""

    def __init__(self) -> None:
        self.server: Transport = GrpcTransport()
        self.client: Transport = GrpcTransport()
        self._relays: list[Relay] = []

    def certified(self, node: str, identity: Identity) -> Transport:
        return self.server if node == "server" else self.client

    async def address(self, server: Server) -> str:
        relay = Relay(server.port)
        self._relays.append(relay)
        return f"127.0.0.1:{await relay.start()}"

    def reset(self) -> None:
        for relay in self._relays:
            relay.reset()

    def cut(self) -> None:
        for relay in self._relays:
            relay.passing.clear()

    def heal(self) -> None:
        for relay in self._relays:
            relay.passing.set()

    async def close(self) -> None:
        for relay in self._relays:
            await relay.close()


class Relay:
    """A TCP proxy to a local port. `tls` secures its outgoing connections, and `served` its incoming ones."""

    def __init__(self, port: int, tls: ssl.SSLContext | None = None, *, served: ssl.SSLContext | None = None) -> None:
        self.passing = asyncio.Event()
        self.passing.set()
        self.port = port
        """The target of new connections."""
        self._tls = tls
        self._served = served
        self._server: asyncio.Server | None = None
        self._open: list[asyncio.StreamWriter] = []
        self.connections: list[asyncio.Task[None]] = []
        """A task for each accepted connection, which ends when both sides have closed."""

    async def start(self) -> int:
        """Start listening, and return the port."""
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0, ssl=self._served)
        port: int = self._server.sockets[0].getsockname()[1]
        return port

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._server is not None and not self._server.is_serving():
            writer.transport.abort()  # asyncio reports a connection a few iterations after accepting it
            return
        self._open.append(writer)
        self.connections.append(asyncio.ensure_future(self._connect(reader, writer)))

    async def _connect(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await self.passing.wait()
        try:
            onward_reader, onward_writer = await asyncio.open_connection("127.0.0.1", self.port, ssl=self._tls)
        except ConnectionError:
            writer.transport.abort()
            return
        self._open.append(onward_writer)
        await asyncio.gather(self._forward(reader, onward_writer), self._forward(onward_reader, writer))

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError):
            while received := await reader.read(2**16):
                await self.passing.wait()
                writer.write(received)
                await writer.drain()
        writer.close()

    def reset(self) -> None:
        """Break all connections."""
        while self._open:
            self._open.pop().transport.abort()

    async def close(self) -> None:
        """Break all connections, and accept no more."""
        assert self._server is not None
        for listener in self._server.sockets:
            asyncio.get_running_loop().remove_reader(listener.fileno())
        await asyncio.sleep(0)  # asyncio leaks a socket that was accepted but has no transport yet (cpython#109564)
        self._server.close()
        self.reset()
        for task in self.connections:
            task.cancel()
        await asyncio.gather(*self.connections, return_exceptions=True)


WORLDS: Sequence[type[World]] = (MemoryWorld, GrpcWorld)


LIMITS = ServerLimits(message_bytes=2_000_000)


@asynccontextmanager
async def run_server(
    *services: Service,
    transport: Transport | None = None,
    limits: ServerLimits = LIMITS,
    certificates: CertificateReloader | None = None,
) -> AsyncIterator[Server]:
    """Run a server on a free port. The transport defaults to gRPC."""
    transport = transport or GrpcTransport()
    server = transport.bind("127.0.0.1", 0, services, limits, flag="--port", certificates=certificates)
    await server.start()
    try:
        yield server
    finally:
        await server.stop(0)


async def wait_for_echo(channel: Channel) -> None:
    """Call Echo until it succeeds."""
    async with asyncio.timeout(LONG_TIMEOUT_MS / 1000):
        while True:
            with suppress(StatusError):
                await channel.unary("/S/Echo", b"", timeout_ms=LONG_TIMEOUT_MS)
                return
            await asyncio.sleep(0.01)
