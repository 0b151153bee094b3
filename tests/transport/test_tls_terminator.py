"""Tests TLS termination for gRPC servers: key types, rejected clients and limits."""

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
from tests.support.stalled_client import LARGE_WINDOW, connect_and_stall
from tests.support.transports import LIMITS, LONG_TIMEOUT_MS, Relay, run_server, wait_for_echo

BLOCK = bytes(1_000_000)


async def identify_peer(_message: bytes, call: ServerCall) -> bytes:
    return str(call.peer).encode()


async def echo(message: bytes, _call: ServerCall) -> bytes:
    return message


SIDECAR = SidecarIdentity("shop", "default", "h1")
SERVICE = Service("S", {"Who": identify_peer, "Echo": echo}, callers=(SidecarIdentity, OperatorIdentity))


def serving(
    directory: Path,
    ca: CertificateAuthority,
    kind: str = "ECDSA",
    service: Service = SERVICE,
    limits: ServerLimits = LIMITS,
) -> AbstractAsyncContextManager[Server]:
    certificates = CertificateReloader(ca.write(directory / "server", replica_identity("r1"), kind=kind))
    return run_server(service, limits=limits, certificates=certificates)


def client_context(directory: Path, ca: CertificateAuthority, kind: str) -> ssl.SSLContext:
    context = ca.context(directory, SIDECAR, kind=kind)
    context.check_hostname = False
    context.set_alpn_protocols(["h2"])
    return context


@asynccontextmanager
async def dial_with_key(directory: Path, ca: CertificateAuthority, kind: str, port: int) -> AsyncIterator[Channel]:
    """Yield a channel whose client key has type `kind`. gRPC rejects some types, so a Python relay handles TLS."""
    relay = Relay(port, client_context(directory, ca, kind))
    channel = GrpcTransport().dial(f"127.0.0.1:{await relay.start()}", message_bytes=2_000_000)
    yield channel
    await channel.close()
    await relay.close()


@pytest.mark.slow
@pytest.mark.parametrize("kind", KEYS)
async def test_clients_and_servers_may_have_keys_of_every_kind(kind: str, tmp_path: Path) -> None:
    ca = CertificateAuthority()
    async with (
        serving(tmp_path, ca, kind) as server,
        dial_with_key(tmp_path / "client", ca, kind, server.port) as channel,
    ):
        assert await channel.unary("/S/Who", b"", timeout_ms=LONG_TIMEOUT_MS) == str(SIDECAR).encode()
        assert await channel.unary("/S/Echo", BLOCK, timeout_ms=LONG_TIMEOUT_MS) == BLOCK


async def test_unknown_ca_is_reported_on_both_sides(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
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
def test_failed_handshake_does_not_affect_other_connections(tmp_path: Path) -> None:
    """One connection's TLS error must not surface on another, although OpenSSL keeps one error queue per thread."""
    ca = CertificateAuthority()
    server = CertificateReloader(ca.write(tmp_path / "server", replica_identity("r1"))).current()

    def handshake(name: str, valid: timedelta) -> tuple[ssl.SSLObject, ssl.SSLObject]:
        client = CertificateReloader(ca.write(tmp_path / name, SIDECAR, valid=valid)).current().client
        up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
        sides = client.wrap_bio(down, up), server.requires.wrap_bio(up, down, server_side=True)
        for side in sides * 2:
            with suppress(ssl.SSLError):
                side.do_handshake()
        return sides

    _, bystander = handshake("welcome", DAY)
    steps = list(itertools.product((0, 1), ("read", "unwrap")))
    for order in itertools.permutations(steps):
        rejected = handshake("expired", -DAY / 2)
        for side, step in order:
            with suppress(ssl.SSLError):
                getattr(rejected[side], step)()
            with pytest.raises(ssl.SSLWantReadError):
                bystander.read()


@pytest.mark.slow
async def test_a_client_that_keeps_sending_gets_the_final_responses(tmp_path: Path) -> None:
    ca = CertificateAuthority()
    terminator = TlsTerminator(CertificateReloader(ca.write(tmp_path, "127.0.0.1")))
    loop = asyncio.get_running_loop()
    # A Unix socket stands in for the gRPC server. It fills every buffer, and then closes without reading.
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
            async with asyncio.timeout(0.2):  # the client is not reading, so the buffers fill up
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

    async def write_forever(call: ServerCall) -> Status:
        try:
            while True:
                await call.write(BLOCK)
        finally:
            cancelled.set()

    ca = CertificateAuthority()
    service = Service("S", streams={"Listen": write_forever}, callers=(SidecarIdentity,))
    async with serving(tmp_path, ca, service=service) as server:
        context = client_context(tmp_path / "client", ca, "ECDSA")
        stalled = await asyncio.to_thread(connect_and_stall, server.port, b"", b"/S/Listen", context)
        stalled.sendall(LARGE_WINDOW)
        async with asyncio.timeout(LONG_TIMEOUT_MS / 1000):
            await cancelled.wait()
        stalled.close()


@pytest.mark.slow
async def test_client_count_is_limited_by_descriptors(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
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
        await wait_for_echo(third)
        await second.close()
        await third.close()


# -- disconnects and backpressure --------------------------------------------------------------------------------------


@frozen
class BareTerminator:
    """A TLS terminator with a Unix socket in place of the gRPC server.

    Timeouts last an hour unless a test shortens them, so a leaked timer stays visible.
    """

    terminator: TlsTerminator
    listening: socket.socket
    context: ssl.SSLContext

    async def connect(self) -> tuple[ssl.SSLSocket, socket.socket]:
        """Open a connection, and return its non-blocking client and server sockets."""
        client = socket.socket()
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        client.connect(("127.0.0.1", self.terminator.port))
        secure = await asyncio.to_thread(self.context.wrap_socket, client)
        secure.setblocking(False)
        server, _ = await asyncio.get_running_loop().sock_accept(self.listening)
        for side in self.terminator._clients.values():  # else a backlog takes megabytes
            side.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 32 * 1024)
        return secure, server

    def count_resources(self) -> tuple[int, int, int]:
        """Count the event loop's timers, the sockets in the terminator's directory, and the terminator's clients."""
        directory = self.terminator._sockets._directory
        return count_timers(), len(list(directory.path.glob("*"))) if directory else 0, len(self.terminator._clients)


def count_timers() -> int:
    return sum(not each.cancelled() for each in cast("Any", asyncio.get_running_loop())._scheduled)


async def spin_until(condition: Callable[[], bool]) -> None:
    """Wait for a condition without setting a timer, which would distort the timer count."""
    deadline_s = time.monotonic() + LONG_TIMEOUT_MS / 1000
    while not condition():
        assert time.monotonic() < deadline_s, "timed out waiting for the condition"
        await asyncio.sleep(0)


async def fill_buffers(server: socket.socket) -> int:
    """Send until the terminator waits for its client to read. Returns the number of bytes."""
    sent = 0
    while not count_timers():
        with suppress(BlockingIOError):
            sent += server.send(bytes(1 << 15))
        await asyncio.sleep(0)
    return sent


@pytest.fixture
async def bare(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[BareTerminator]:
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
        yield BareTerminator(terminator, listening, client_context(tmp_path / "client", ca, "ECDSA"))
    monkeypatch.undo()
    await terminator.close()
    assert errors == []


def close(client: ssl.SSLSocket) -> None:
    """Drain the socket and then close it, because unread bytes would make the kernel send a reset."""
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


@pytest.mark.slow
@pytest.mark.parametrize("backlog", [False, True])
@pytest.mark.parametrize("leave", [close, reset, break_tls])
async def test_closed_connection_leaks_nothing(
    leave: Callable[[ssl.SSLSocket], None], backlog: bool, bare: BareTerminator
) -> None:
    """A connection must release its resources, whichever side closes first and however soon the other follows."""
    before = bare.count_resources()
    for order, iterations in itertools.product((1, -1), range(6)):
        client, server = await bare.connect()
        if backlog:
            await fill_buffers(server)
        first, second = (partial(leave, client), server.close)[::order]
        first()
        for _ in range(iterations):
            await asyncio.sleep(0)
        second()
        await spin_until(lambda: not bare.terminator._clients)
        assert bare.count_resources() == before


async def test_a_repeatedly_pausing_client_receives_everything(bare: BareTerminator) -> None:
    client, server = await bare.connect()
    with client, server:
        for _ in range(3):
            unread = await fill_buffers(server)
            while unread:
                with suppress(ssl.SSLWantReadError):
                    unread -= len(client.recv(1 << 16))
                await asyncio.sleep(0)
            assert count_timers() == 0, "a client that has read everything would be cut off"


async def test_a_lingering_client_is_disconnected(bare: BareTerminator, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tls_terminator, "LAST_BYTES_S", 0.01)
    before = bare.count_resources()
    client, server = await bare.connect()
    with client:
        server.close()
        await spin_until(lambda: bare.count_resources() == before)
