"""Tests behavior specific to the gRPC transport."""

import asyncio
import gc
import os
import runpy
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import grpc.aio
import pytest

from callboard.transport import (
    OK,
    Code,
    ServerCall,
    ServerLimits,
    Service,
    Status,
    StatusError,
    grpc_client,
    grpc_factories,
    grpc_server,
    tls,
)
from callboard.transport.grpc_transport import GrpcTransport
from callboard.transport.identity import ReplicaIdentity
from callboard.transport.tls import CertificateReloader
from harness.cluster.certificates import DAY, CertificateAuthority, replica_identity
from harness.cluster.processes import DEADLINE_S, REPOSITORY, wait_until
from tests.support.transports import Relay, run_server, wait_for_echo


async def echo(message: bytes, _call: ServerCall) -> bytes:
    return message


async def test_proxy_variables_are_ignored(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Calls must bypass `http_proxy` and similar variables, which gRPC obeys by default."""
    for name in ("http_proxy", "https_proxy", "grpc_proxy"):
        monkeypatch.setenv(name, "http://127.0.0.1:1")

    service = Service("test.Echo", unary={"Say": echo})
    server = GrpcTransport().bind("127.0.0.1", 0, [service], ServerLimits(message_bytes=1000), flag="port")
    await server.start()
    address, certificates = (
        f"127.0.0.1:{server.port}",
        CertificateReloader(CertificateAuthority().write(tmp_path, replica_identity("r"))),
    )
    channel = GrpcTransport().dial(address, message_bytes=1000)
    assert await channel.unary("/test.Echo/Say", b"hello", timeout_ms=60_000) == b"hello"
    await channel.close()
    # Dialing a plaintext server with TLS must give a clear error.
    channel = GrpcTransport().dial(address, message_bytes=1000, certificates=certificates)
    with pytest.raises(StatusError, match=r"^UNAVAILABLE: the server has no TLS$"):
        await channel.unary("/test.Echo/Say", b"hello", timeout_ms=60_000)
    await channel.close()
    await server.stop(0)


async def test_stop_waits_for_cancelled_handlers() -> None:
    """`stop` must wait for cancelled handlers, because gRPC logs a traceback for any that outlive the event loop."""
    running = asyncio.Queue[asyncio.Task[object] | None]()

    async def endless(_: ServerCall) -> Status:
        running.put_nowait(asyncio.current_task())
        try:
            await asyncio.Event().wait()
        finally:
            for _step in range(1000):
                await asyncio.sleep(0)
        return OK

    async with run_server(Service("S", streams={"Endless": endless})) as server:
        channel = GrpcTransport().dial(f"127.0.0.1:{server.port}", message_bytes=1000)
        stream = channel.stream("/S/Endless")
        task = await running.get()
        await server.stop(0)
        has_ended = task is not None and task.done()
        stream.close()
        await channel.close()
    assert has_ended


async def stop_after_cancelling_all_tasks(directory: str) -> None:
    """Cancel all other tasks, as `asyncio.run` does at its end, and then stop a TLS server with running calls."""

    async def endless(call: ServerCall) -> Status:
        await call.write(b"")
        return await asyncio.Future[Status]()

    certificates = CertificateReloader(CertificateAuthority().write(Path(directory), replica_identity("r")))
    service = Service("S", streams={"Endless": endless}, callers=(ReplicaIdentity,))
    async with run_server(service, certificates=certificates) as server:
        channel = GrpcTransport().dial(f"127.0.0.1:{server.port}", message_bytes=1000, certificates=certificates)
        streams = [channel.stream("/S/Endless") for _ in range(3)]
        await asyncio.gather(*(stream.read() for stream in streams))
        await asyncio.wait([task for task in asyncio.all_tasks() - {asyncio.current_task()} if task.cancel()])
        gc.collect()
        canaries = [bytearray(b"x" * size) for size in range(1, 512, 8) for _ in range(1000)]  # fill the freed memory
    await channel.close()
    assert not any(canary.strip(b"x") for canary in canaries), "gRPC wrote to freed memory"


@pytest.mark.slow
@pytest.mark.process
def test_server_stops_cleanly_after_all_tasks_are_cancelled(tmp_path: Path) -> None:
    """This runs in its own process, because grpcio 1.85.1 and 1.86.0 corrupt memory here."""
    run = f"asyncio.run(stop_after_cancelling_all_tasks({str(tmp_path)!r}))"
    command = [sys.executable, "-c", f"from tests.transport.test_grpc_transport import *; {run}"]
    with TemporaryDirectory() as temporary:  # `tmp_path` is too long for Unix sockets
        subprocess.run(command, cwd=REPOSITORY, env=os.environ | {"TMPDIR": temporary}, timeout=DEADLINE_S, check=True)
        assert list(Path(temporary).iterdir()) == []


async def test_failed_call_leaks_no_tasks() -> None:
    """Closing a stream must end all gRPC tasks, even if a write has failed and messages remain unread."""
    before = asyncio.all_tasks()

    async def serve(call: ServerCall) -> Status:
        await call.write(b"1")
        await call.write(b"2")
        return Status(Code.ABORTED, "enough")

    async with run_server(Service("S", streams={"Serve": serve})) as server:
        channel = GrpcTransport().dial(f"127.0.0.1:{server.port}", message_bytes=1000)
        stream = channel.stream("/S/Serve")
        with suppress(StatusError):
            while True:
                await stream.write(b"")
        stream.close()
        await channel.close()
    await wait_until(lambda: asyncio.all_tasks() <= before, what="the end of all tasks of gRPC")


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["renewed certificates", "reset"])
async def test_replaced_connections_do_not_count_toward_limit(
    loss: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(grpc_client, "CONNECTIONS_MAX", 2)
    monkeypatch.setattr(tls, "POLL_INTERVAL_S", 0)
    ca = CertificateAuthority()
    own, theirs = (CertificateReloader(ca.write(tmp_path / name, replica_identity(name))) for name in "ab")
    async with run_server(Service("S", {"Echo": echo}, callers=(ReplicaIdentity,)), certificates=theirs) as server:
        relay = Relay(server.port)
        channel = GrpcTransport().dial(f"127.0.0.1:{await relay.start()}", message_bytes=1000, certificates=own)
        for _ in range(4):
            await wait_for_echo(channel)
            assert len(channel._open) == 1
            if loss == "reset":
                relay.reset()
            else:
                ca.write(tmp_path / "a", replica_identity("a"))
        await channel.close()
        await relay.close()


async def test_streams_above_connection_limit_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(grpc_server, "STREAMS_PER_CONNECTION_MAX", 2)
    running = list[ServerCall]()

    async def count(call: ServerCall) -> Status:
        running.append(call)
        await call.write(bytes([len(running)]))
        await call.read()
        running.remove(call)
        return OK

    async with run_server(Service("S", {"Echo": echo}, {"Count": count})) as server:
        channel = GrpcTransport().dial(f"127.0.0.1:{server.port}", message_bytes=1000)
        await wait_for_echo(channel)  # now the client knows the limit
        streams = [channel.stream("/S/Count") for _ in range(3)]
        assert [await stream.read() for stream in streams[:2]] == [b"\1", b"\2"]
        await streams[0].end_writing()
        assert await streams[2].read() == b"\2"
        for stream in streams:
            stream.close()
        await channel.close()


async def test_rejected_connection_is_discarded(tmp_path: Path) -> None:
    """A connection with an expired certificate must be dropped, or gRPC would keep retrying with that certificate."""
    ca, rejections = CertificateAuthority(), []
    own = CertificateReloader(ca.write(tmp_path / "server", replica_identity("r")))
    expired = CertificateReloader(ca.write(tmp_path / "client", replica_identity("c"), valid=-DAY / 2))
    server = GrpcTransport().bind(
        "127.0.0.1",
        0,
        [],
        ServerLimits(1000),
        flag="port",
        certificates=own,
        rejected=lambda *why: rejections.append(why),
    )
    await server.start()
    channel = GrpcTransport().dial(f"127.0.0.1:{server.port}", message_bytes=1000, certificates=expired)
    text = grpc_client.NO_CONNECTION
    while text == grpc_client.NO_CONNECTION:  # a busy machine needs longer for the handshakes
        with pytest.raises(StatusError) as rejected:
            await channel.unary("/test.Echo/Say", b"", timeout_ms=60_000)
        text = rejected.value.text
    assert "'replica c'" in rejections[0][1]
    assert not channel._open
    await channel.close()
    await server.stop(0)


async def test_close_during_handshake_gives_a_clear_error(tmp_path: Path) -> None:
    """The error must mention the TLS handshake if the peer closes during it, as a proxy with no backend does."""

    async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1 << 16)
        writer.close()

    certificates = CertificateReloader(CertificateAuthority().write(tmp_path, replica_identity("r")))
    async with await asyncio.start_server(hang_up, "127.0.0.1", 0) as proxy:
        address = f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        channel = GrpcTransport().dial(address, message_bytes=1000, certificates=certificates)
        with pytest.raises(StatusError, match="the connection ended during the TLS handshake"):
            await channel.unary("/test.Echo/Say", b"hello", timeout_ms=60_000)
        await channel.close()


async def test_private_grpc_attributes_exist() -> None:
    """The private grpcio attributes that the transport uses must exist, or its workarounds would fail silently."""
    async with grpc_factories.insecure_channel("127.0.0.1:1") as channel:
        call: Any = channel.stream_stream("/S/Any")()
        assert hasattr(call._cython_call, "set_internal_error")
        grpc_client.apply_stream_workarounds(call)
        assert call.cancel()
        assert call._metadata_sent.is_set()


def test_workarounds_tolerate_missing_attributes() -> None:
    grpc_client.apply_stream_workarounds(object())


@pytest.mark.parametrize("has_private_modules", [True, False])
def test_replaced_factories_are_only_a_fallback(has_private_modules: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """This fails if gRPC moves its private names, because monitoring agents would then break every remote call."""
    replacement = object()
    for name in grpc_factories.__all__:
        monkeypatch.setattr(grpc.aio, name, replacement)
    if not has_private_modules:
        monkeypatch.setitem(sys.modules, "grpc.aio._channel", None)
    found = runpy.run_path(grpc_factories.__file__)
    for name in grpc_factories.__all__:
        assert (found[name] is not replacement) == has_private_modules


def test_private_key_is_not_in_repr(tmp_path: Path) -> None:
    """Error trackers upload the `repr` of local variables."""
    certificates = CertificateReloader(CertificateAuthority().write(tmp_path, replica_identity("r"))).current()
    assert "PRIVATE KEY" not in repr(certificates)
