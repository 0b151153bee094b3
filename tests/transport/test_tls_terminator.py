"""Tests TLS termination for gRPC servers: key types, rejected clients and limits."""

from __future__ import annotations

import asyncio
import itertools
import os
import socket
import ssl
import struct
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, cast

import pytest
from attrs import evolve, frozen

from callboard.transport import Channel, Server, ServerCall, ServerLimits, Service, Status, StatusError, tls_terminator
from callboard.transport.grpc_transport import GrpcTransport
from callboard.transport.identity import OperatorIdentity, SidecarIdentity
from callboard.transport.tls import CertificateReloader
from callboard.transport.tls_terminator import TlsTerminator
from harness.cluster.certificates import DAY, KEYS, CertificateAuthority, replica_identity
from tests.support.stalled_client import LARGE_WINDOW, connect_and_fall_silent
from tests.support.transports import LIMITS, LONG_TIMEOUT_MS, Relay, answered, served

BLOCK = bytes(1_000_000)


async def who(_message: bytes, call: ServerCall) -> bytes:
    return str(call.peer).encode()


async def echo(message: bytes, _call: ServerCall) -> bytes:
    return message


SIDECAR = SidecarIdentity("shop", "default", "h1")
SERVICE = Service("S", {"Who": who, "Echo": echo}, callers=(SidecarIdentity, OperatorIdentity))


def serving(
    directory: Path,
    ca: CertificateAuthority,
    kind: str = "ECDSA",
    service: Service = SERVICE,
    limits: ServerLimits = LIMITS,
) -> AbstractAsyncContextManager[Server]:
    certificates = CertificateReloader(ca.write(directory / "server", replica_identity("r1"), kind=kind))
    return served(service, limits=limits, certificates=certificates)


def client_context(directory: Path, ca: CertificateAuthority, kind: str) -> ssl.SSLContext:
    context = ca.context(directory, SIDECAR, kind=kind)
    context.check_hostname = False
    context.set_alpn_protocols(["h2"])
    return context


@asynccontextmanager
async def dialled(directory: Path, ca: CertificateAuthority, kind: str, port: int) -> AsyncIterator[Channel]:
    """A channel with a client's key of this kind. gRPC refuses some, so that Python's ssl speaks for the client."""
    relay = Relay(port, client_context(directory, ca, kind))
    channel = GrpcTransport().dial(f"127.0.0.1:{await relay.start()}", message_bytes=2_000_000)
    yield channel
    await channel.close()
    await relay.close()


@pytest.mark.parametrize("kind", KEYS)
async def test_clients_and_servers_may_have_keys_of_every_kind(kind: str, tmp_path: Path) -> None:
    ca = CertificateAuthority()
    async with serving(tmp_path, ca, kind) as server, dialled(tmp_path / "client", ca, kind, server.port) as channel:
        assert await channel.unary("/S/Who", b"", timeout_ms=LONG_TIMEOUT_MS) == str(SIDECAR).encode()
        assert await channel.unary("/S/Echo", BLOCK, timeout_ms=LONG_TIMEOUT_MS) == BLOCK


async def test_a_client_of_another_ca_reads_the_reason_and_the_server_logs_it_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving(tmp_path, CertificateAuthority()) as server:
        context = CertificateAuthority().context(tmp_path / "stranger", "h1")
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        for _ in range(2):
            reader, writer = await asyncio.open_connection("127.0.0.1", server.port, ssl=context)
            with pytest.raises(ssl.SSLError, match=r"(?i)unknown ca"):
                await reader.read()
            writer.close()
    assert [line.levelname for line in caplog.records] == ["WARNING"]
    assert "self-signed certificate in certificate chain (it names 'h1', valid until" in caplog.text


@pytest.mark.slow
def test_a_refused_connection_breaks_no_other_one_however_it_ends(tmp_path: Path) -> None:
    """OpenSSL keeps its errors for each thread, not for each connection."""
    ca = CertificateAuthority()
    server = CertificateReloader(ca.write(tmp_path / "server", replica_identity("r1"))).current()

    def greeted(name: str, valid: timedelta) -> tuple[ssl.SSLObject, ssl.SSLObject]:
        client = CertificateReloader(ca.write(tmp_path / name, SIDECAR, valid=valid)).current().client
        up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
        sides = client.wrap_bio(down, up), server.requires.wrap_bio(up, down, server_side=True)
        for side in sides * 2:
            with suppress(ssl.SSLError):
                side.do_handshake()
        return sides

    _, bystander = greeted("welcome", DAY)
    steps = list(itertools.product((0, 1), ("read", "unwrap")))
    for order in itertools.permutations(steps):
        rejected = greeted("expired", -DAY / 2)
        for side, step in order:
            with suppress(ssl.SSLError):
                getattr(rejected[side], step)()
            with pytest.raises(ssl.SSLWantReadError):
                bystander.read()


async def test_a_client_that_keeps_sending_gets_the_final_responses(tmp_path: Path) -> None:
    """A bare Unix socket stands for the gRPC server: it fills every buffer, and leaves without reading."""
    ca = CertificateAuthority()
    terminator = TlsTerminator(CertificateReloader(ca.write(tmp_path, "127.0.0.1")))
    loop = asyncio.get_running_loop()
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(terminator.inner_address.removeprefix("unix:"))
        server.listen()
        server.setblocking(False)
        terminator.listen("--port", "127.0.0.1", 0)
        context = client_context(tmp_path / "client", ca, "ECDSA")
        reader, writer = await asyncio.open_connection("127.0.0.1", terminator.port, ssl=context, limit=1000)
        connection, _ = await loop.sock_accept(server)
    sent = 0
    with connection, suppress(TimeoutError):
        while True:
            async with asyncio.timeout(0.2):  # nobody reads, so that this ends whenever it ends
                await loop.sock_sendall(connection, bytes(1000))
            sent += 1000
    writer.write(b"more")
    received = 0
    async with asyncio.timeout(LONG_TIMEOUT_MS / 1000):
        while received < sent and (data := await reader.read(2**16)):
            received += len(data)
            writer.write(b"more")
    assert received >= sent
    writer.transport.abort()
    await terminator.close()


async def test_a_client_that_never_reads_is_disconnected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tls_terminator, "STALLED_S", 0.1)
    cancelled = asyncio.Event()

    async def say_much(call: ServerCall) -> Status:
        try:
            while True:
                await call.write(BLOCK)
        finally:
            cancelled.set()

    ca = CertificateAuthority()
    service = Service("S", streams={"Listen": say_much}, callers=(SidecarIdentity,))
    async with serving(tmp_path, ca, service=service) as server:
        context = client_context(tmp_path / "client", ca, "ECDSA")
        deaf = await asyncio.to_thread(connect_and_fall_silent, server.port, b"", b"/S/Listen", context)
        deaf.sendall(LARGE_WINDOW)
        async with asyncio.timeout(LONG_TIMEOUT_MS / 1000):
            await cancelled.wait()
        deaf.close()


async def test_no_more_clients_are_connected_than_files_allow(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    ca = CertificateAuthority()
    certificates = CertificateReloader(ca.write(tmp_path, OperatorIdentity("h1")))

    def dial() -> Channel:
        return GrpcTransport().dial(f"127.0.0.1:{server.port}", message_bytes=1000, certificates=certificates)

    async with serving(tmp_path, ca, limits=evolve(LIMITS, connections=8)) as server:
        first, second, third = dial(), dial(), dial()
        for channel in (first, second):
            assert await channel.unary("/S/Who", b"", timeout_ms=LONG_TIMEOUT_MS) == b"operator h1"
        with pytest.raises(StatusError):
            await third.unary("/S/Who", b"", timeout_ms=LONG_TIMEOUT_MS)
        assert "dropped a client because 2 are already connected" in caplog.text
        await first.close()
        await answered(third)
        await second.close()
        await third.close()


# -- ends and pauses at any moment -------------------------------------------------------------------------------------


@frozen
class Bare:
    """A terminator with a Unix socket in the place of the gRPC server. No time-out ends anything unless a test shortens
    it, so a timer that is left shows."""

    terminator: TlsTerminator
    listening: socket.socket
    context: ssl.SSLContext

    async def connect(self) -> tuple[ssl.SSLSocket, socket.socket]:
        """The client's end of a new connection, and the server's. Neither blocks."""
        client = socket.socket()
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        client.connect(("127.0.0.1", self.terminator.port))
        secure = await asyncio.to_thread(self.context.wrap_socket, client)
        secure.setblocking(False)
        server, _ = await asyncio.get_running_loop().sock_accept(self.listening)
        for side in self.terminator._clients.values():  # else a backlog takes megabytes
            side.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 32 * 1024)
        return secure, server

    def holds(self) -> tuple[int, int, int]:
        """The timers of the event loop, the sockets in the terminator's directory, and its clients."""
        directory = self.terminator._sockets._directory
        return timers(), len(list(directory.path.glob("*"))) if directory else 0, len(self.terminator._clients)


def timers() -> int:
    return sum(not each.cancelled() for each in cast("Any", asyncio.get_running_loop())._scheduled)


async def soon(condition: Callable[[], bool]) -> None:
    """Wait for a condition without a timer of our own."""
    deadline_s = time.monotonic() + LONG_TIMEOUT_MS / 1000
    while not condition():
        assert time.monotonic() < deadline_s, "it never happened"
        await asyncio.sleep(0)


async def hold_up(server: socket.socket) -> int:
    """Send until the terminator waits for its client to read. Returns the number of bytes."""
    sent = 0
    while not timers():
        with suppress(BlockingIOError):
            sent += server.send(bytes(1 << 15))
        await asyncio.sleep(0)
    return sent


@pytest.fixture
async def bare(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Bare]:
    for name in ("STALLED_S", "LAST_BYTES_S", "HANDSHAKE_S"):
        monkeypatch.setattr(tls_terminator, name, 3600)
    ca, errors = CertificateAuthority(), list[object]()
    asyncio.get_running_loop().set_exception_handler(lambda _loop, error: errors.append(error))
    terminator = TlsTerminator(CertificateReloader(ca.write(tmp_path, "127.0.0.1")))
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(terminator.inner_address.removeprefix("unix:"))
        listening.listen()
        listening.setblocking(False)
        terminator.listen("--port", "127.0.0.1", 0)
        yield Bare(terminator, listening, client_context(tmp_path / "client", ca, "ECDSA"))
    monkeypatch.undo()
    await terminator.close()
    assert errors == []


def close(client: ssl.SSLSocket) -> None:
    """With unread bytes the kernel would reset the connection."""
    with suppress(OSError):
        while client.recv(1 << 16):
            pass
    client.close()


def reset(client: ssl.SSLSocket) -> None:
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    client.close()


def break_tls(client: ssl.SSLSocket) -> None:
    os.write(client.fileno(), b"\xff" * 64)
    client.close()


@pytest.mark.parametrize("backlog", [False, True])
@pytest.mark.parametrize("leave", [close, reset, break_tls])
async def test_nothing_is_left_of_a_connection_whoever_ends_it_first(
    leave: Callable[[ssl.SSLSocket], None], backlog: bool, bare: Bare
) -> None:
    """The second end comes in each iteration of the event loop in which the terminator acts on the first."""
    before = bare.holds()
    for order, iterations in itertools.product((1, -1), range(6)):
        client, server = await bare.connect()
        if backlog:
            await hold_up(server)
        first, second = (partial(leave, client), server.close)[::order]
        first()
        for _ in range(iterations):
            await asyncio.sleep(0)
        second()
        await soon(lambda: not bare.terminator._clients)
        assert bare.holds() == before


async def test_a_repeatedly_pausing_client_receives_everything(bare: Bare) -> None:
    client, server = await bare.connect()
    with client, server:
        for _ in range(3):
            unread = await hold_up(server)
            while unread:
                with suppress(ssl.SSLWantReadError):
                    unread -= len(client.recv(1 << 16))
                await asyncio.sleep(0)
            assert timers() == 0, "a client that has read everything would be cut off"


async def test_a_lingering_client_is_disconnected(bare: Bare, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tls_terminator, "LAST_BYTES_S", 0.01)
    before = bare.holds()
    client, server = await bare.connect()
    with client:
        server.close()
        await soon(lambda: bare.holds() == before)
