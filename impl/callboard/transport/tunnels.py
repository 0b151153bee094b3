"""Tunnels that carry gRPC over a TLS connection established by Python's ssl.

gRPC checks one name in a server's certificate and does not expose the rest, so it would accept a host that had issued
itself a replica certificate. It also rejects all certificates from Dapr's Sentry. gRPC therefore dials a private Unix
socket in plaintext, and a tunnel forwards the bytes. `TlsTerminator` is the server's counterpart.
"""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
import threading
from contextlib import ExitStack, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import ClassVar, cast
from urllib.parse import quote

from typing_extensions import override

from callboard.transport.dialer import connect
from callboard.transport.identity import Identity, check, peer_identity
from callboard.transport.tls import PrivateDirectory
from callboard.util.futures import Latch, TimeLimit, fail, resolve

ACCEPT_S = 10.0
"""How long a tunnel waits for its client."""
PATH_BYTES_MAX = 107
"""Linux's limit for the path of a Unix socket."""
RECORD_BYTES_MAX = 16 * 1024
"""The maximum size of a TLS record."""


class ClientRejectedError(OSError):
    """The server ended the connection right after the handshake, which is how TLS 1.3 rejects a client."""


class Tunnels:
    """The tunnels of one channel. Each has one client, and ends when the client or the server closes."""

    def __init__(self) -> None:
        self._directories: set[_SocketDirectory] = set()
        self._forwarders: set[asyncio.Task[None]] = set()

    async def open(self, host: str, port: int, context: ssl.SSLContext, expected: Identity) -> str:
        """Connect to a gRPC server.

        Returns:
            The local address for gRPC to dial.

        Raises:
            CertificateError: The server does not have the expected identity. It has received no request.
            ClientRejectedError: The server did not accept this process's certificate.
            OSError: The connection or the handshake failed.
        """
        loop = asyncio.get_running_loop()
        with ExitStack() as opened:
            connection = await connect(host, port)
            _, server = await loop.create_connection(partial(_TlsSide, context, expected, connection), sock=connection)
            opened.callback(server.transport.abort)
            await server.greeted
            path = _SocketDirectory.allocate(self._directories)
            if len(bytes(path)) > PATH_BYTES_MAX:
                raise OSError(f"the path of the directory for temporary files is too long: {path.parents[1]}")
            listener = opened.enter_context(socket.create_server(str(path), family=socket.AF_UNIX))
            opened.callback(path.unlink, missing_ok=True)
            listener.setblocking(False)
            kept = opened.pop_all()
        forwarder = asyncio.ensure_future(_forward(listener, server))
        forwarder.add_done_callback(lambda _: kept.close())  # runs even if the task never starts
        forwarder.add_done_callback(self._forwarders.discard)
        self._forwarders.add(forwarder)
        return f"unix:{quote(str(path))}"

    async def close(self) -> None:
        """Close all tunnels. Close the channel first, or it could redial a path that another user has taken over."""
        for forwarder in self._forwarders:
            forwarder.cancel()
        try:
            await asyncio.gather(*self._forwarders, return_exceptions=True)
        finally:
            while self._directories:
                self._directories.pop().release()


class _SocketDirectory:
    """A private directory that all channels share, so that a killed process leaves only one behind."""

    _lock: ClassVar = threading.Lock()
    _current: ClassVar[_SocketDirectory | None] = None

    def __init__(self) -> None:
        self._private = PrivateDirectory()
        self._numbers = count()
        self._users = 0

    @classmethod
    def allocate(cls, held: set[_SocketDirectory]) -> Path:
        """Return an unused path, and add its directory to `held`. The caller releases each of those once."""
        with cls._lock:
            if cls._current is None or not cls._current.is_intact():
                cls._current = cls()
            return cls._current.take_path(held)

    def is_intact(self) -> bool:
        """Return whether the directory exists and is still ours. A cleanup job may have deleted it."""
        try:
            return self._private.path.lstat().st_uid == os.geteuid()
        except OSError:
            return False

    def take_path(self, held: set[_SocketDirectory]) -> Path:
        self._users += self not in held
        held.add(self)
        return self._private.path / str(next(self._numbers))

    def release(self) -> None:
        with self._lock:
            self._users -= 1
            if not self._users:
                self._private.remove()


async def _forward(listener: socket.socket, server: _TlsSide) -> None:
    with suppress(OSError):  # the client's call fails, and reports the lost connection
        connection = await _accept(listener)
        _, client = await asyncio.get_running_loop().connect_accepted_socket(
            partial(GrpcSide, server, connection), connection
        )
        try:
            await client.ended.wait()
        finally:
            client.drain()
            client.transport.abort()


async def _accept(listener: socket.socket) -> socket.socket:
    """Accept one client, and close the listener. asyncio's `sock_accept` can leak a socket when it is cancelled."""
    loop, dialled = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(listener, dialled.set)
    try:
        async with TimeLimit(ACCEPT_S):
            await dialled.wait()
        connection = listener.accept()[0]
        connection.setblocking(False)
        return connection
    finally:
        loop.remove_reader(listener)
        listener.close()


def _shut_down(connection: socket.socket) -> None:
    """End a connection for its peer. Closing it would not, while a forked process holds a copy of the descriptor."""
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


class Side(asyncio.Protocol):
    """One half of a proxied connection, which forwards received data to the other half."""

    transport: asyncio.Transport

    def __init__(self, other: Side) -> None:
        self._other = other

    def begin(self, other: Side) -> None:
        """Start forwarding to `other`, which has just connected."""
        self._other = other

    def send(self, data: bytes) -> None:
        """Write data that the other side received."""
        if not self.transport.is_closing():
            self.transport.write(data)

    def end(self) -> None:
        """Close this side after the other side has closed."""
        self.transport.close()

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)

    @override
    def data_received(self, data: bytes) -> None:
        self._other.send(data)

    @override
    def pause_writing(self) -> None:
        if not self._other.transport.is_closing():
            self._other.transport.pause_reading()

    @override
    def resume_writing(self) -> None:
        if not self._other.transport.is_closing():
            self._other.transport.resume_reading()

    @override
    def connection_lost(self, error: Exception | None) -> None:
        self._other.end()


class GrpcSide(Side):
    """The plaintext connection to gRPC in this process."""

    def __init__(self, other: Side, connection: socket.socket) -> None:
        super().__init__(other)
        self._connection = connection
        self.ended = Latch()

    def drain(self) -> None:
        """Forward what gRPC has written and asyncio has not read."""
        with suppress(OSError):
            while data := self._connection.recv(4 * RECORD_BYTES_MAX):
                self._other.send(data)

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._other.begin(self)

    @override
    def connection_lost(self, error: Exception | None) -> None:
        if error is not None:  # asyncio stops reading after a write error
            self.drain()
        _shut_down(self._connection)
        super().connection_lost(error)
        self.ended.set()


class _TlsSide(Side):
    """The TLS connection to a server. asyncio's own TLS is slower, and allocates 256 KiB per connection."""

    def __init__(self, context: ssl.SSLContext, expected: Identity, connection: socket.socket) -> None:
        super().__init__(self)  # until gRPC has connected
        self._connection = connection
        self._expected = expected
        self._arrived, self._leaving = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._arrived, self._leaving)
        self._is_verified = False
        self._received: list[bytes] = []
        self.greeted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Done once the server has sent its HTTP/2 settings, which shows that it accepts our certificate."""

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.data_received(b"")

    @override
    def begin(self, other: Side) -> None:
        super().begin(other)
        self._deliver()
        if self.transport.is_closing():
            other.end()
        else:
            self.transport.resume_reading()

    @override
    def data_received(self, data: bytes) -> None:
        self._arrived.write(data)
        try:
            if not self._is_verified:
                self._do_handshake()
            while data := self._tls.read(RECORD_BYTES_MAX):
                self._received.append(data)
            self.transport.abort()  # the server sent close_notify
        except ssl.SSLWantReadError:
            self._write()
        except (OSError, ValueError) as error:
            is_rejection = self._is_verified and isinstance(error, ssl.SSLError)
            text = "the server rejected our certificate; see its log"
            fail(self.greeted, ClientRejectedError(text) if is_rejection else error)
            self._write()  # the alert
            self.transport.abort()
        if self._other is not self:
            self._deliver()
        elif self._received:
            if not self.transport.is_closing():
                self.transport.pause_reading()
            resolve(self.greeted, None)

    def _do_handshake(self) -> None:
        self._tls.do_handshake()
        check(peer_identity(self._tls), self._expected)
        if self._tls.selected_alpn_protocol() != "h2":
            raise OSError(
                "this port belongs to another TLS service; if it is callboard's console, use the replica's --port"
            )
        self._is_verified = True

    def _deliver(self) -> None:
        received, self._received = self._received, []
        if received:
            self._other.send(b"".join(received))

    @override
    def send(self, data: bytes) -> None:
        left = memoryview(data)
        while left and not self.transport.is_closing():
            left = left[self._tls.write(left) :]
        self._write()

    def _write(self) -> None:
        if self._leaving.pending and not self.transport.is_closing():
            self.transport.write(self._leaving.read())

    @override
    def eof_received(self) -> None:
        self.transport.abort()  # `close` would wait until the server has read everything

    @override
    def connection_lost(self, error: Exception | None) -> None:
        _shut_down(self._connection)
        if self._other is not self:
            super().connection_lost(error)
        elif self._is_verified:
            fail(self.greeted, ClientRejectedError("the server closed the connection after the handshake; see its log"))
        else:
            fail(self.greeted, OSError("the connection ended during the TLS handshake"))
