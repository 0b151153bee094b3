"""Tunnels that carry gRPC over a TLS connection established by Python's ssl.

gRPC rejects server certificates from Dapr's Sentry: they have no DNS name, and Sentry's own uses an Ed25519 key. gRPC
therefore dials a private Unix socket in plaintext, and a task forwards the bytes.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import ExitStack, suppress
from itertools import count
from urllib.parse import quote

from callboard.transport.tls import PrivateDirectory
from callboard.util.futures import TimeLimit

ACCEPT_S = 10.0
"""How long a tunnel waits for its client."""


class Tunnels:
    """The tunnels of one channel. Each has one client, and ends when the client or the server closes."""

    def __init__(self) -> None:
        self._directory: PrivateDirectory | None = None
        self._numbers = count()
        self._forwarders: set[asyncio.Task[None]] = set()

    def open(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> str:
        """Take ownership of a server connection, and return the local address for gRPC to dial."""
        with ExitStack() as opened:
            opened.callback(_abort, writer)
            if self._directory is not None and not self._directory.path.exists():  # $TMPDIR was cleaned
                self._directory.remove()
                self._directory = None
            self._directory = self._directory or PrivateDirectory()
            path = self._directory.path / str(next(self._numbers))
            listener = opened.enter_context(socket.create_server(str(path), family=socket.AF_UNIX))
            opened.callback(path.unlink, missing_ok=True)
            listener.setblocking(False)
            kept = opened.pop_all()
        forwarder = asyncio.ensure_future(_forward(listener, reader, writer))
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
            if self._directory is not None:
                self._directory.remove()


async def _forward(listener: socket.socket, from_server: asyncio.StreamReader, to_server: asyncio.StreamWriter) -> None:
    with suppress(OSError):  # the client's call fails, and reports the lost connection
        from_client, to_client = await asyncio.open_unix_connection(sock=await _accept(listener))
        try:
            await asyncio.gather(_copy(from_client, to_server), _copy(from_server, to_client), return_exceptions=True)
        finally:
            _abort(to_client)


async def _accept(listener: socket.socket) -> socket.socket:
    """Accept one client, and close the listener. asyncio's `sock_accept` can leak a socket when it is cancelled."""
    loop, dialled = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(listener, dialled.set)
    try:
        async with TimeLimit(ACCEPT_S):
            await dialled.wait()
        return listener.accept()[0]
    finally:
        loop.remove_reader(listener)
        listener.close()


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    try:
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
    finally:
        writer.close()


def _abort(writer: asyncio.StreamWriter) -> None:
    with suppress(AttributeError):  # early Python 3.11 raises it if both ends have closed the connection
        writer.transport.abort()
