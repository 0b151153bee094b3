"""Tests that a TLS connection behaves like a plaintext one, and keeps its local sockets private."""

import asyncio
import errno
import fcntl
import os
import shutil
import socket
import stat
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from pathlib import Path
from urllib.parse import unquote

import pytest

from callboard.transport import (
    OK,
    Channel,
    ServerCall,
    ServerLimits,
    Service,
    Status,
    StatusError,
    grpc_client,
    grpc_server,
    private_files,
    tunnels,
)
from callboard.transport.grpc_transport import GrpcTransport
from callboard.transport.identity import ReplicaIdentity
from callboard.transport.listener import AddressError
from callboard.transport.private_files import PrivateDirectory, PrivateSockets
from callboard.transport.tls import CertificateReloader
from harness.cluster.certificates import CertificateAuthority, replica_identity
from tests.support.replicas import until
from tests.support.transports import LIMITS, LONG_TIMEOUT_MS, run_server

pytestmark = pytest.mark.also_on_uvloop


async def echo(call: ServerCall) -> Status:
    while (message := await call.read()) is not None:
        await call.write(message)
    return OK


ECHO = Service("S", streams={"Echo": echo}, callers=(ReplicaIdentity,))


@pytest.fixture
def own(tmp_path: Path) -> CertificateReloader:
    return CertificateReloader(CertificateAuthority().write(tmp_path, replica_identity("r")))


@pytest.fixture(autouse=True)
def temporary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """An empty temporary directory with an awkward name. `tmp_path` is too long for a socket."""
    with tempfile.TemporaryDirectory(prefix="a %41?#é ") as name:
        monkeypatch.setattr(tempfile, "tempdir", name)
        monkeypatch.setattr(PrivateSockets, "_directory", None)
        monkeypatch.setattr(PrivateSockets, "_users", set())
        yield Path(name)


def list_files(directory: Path, pattern: str = "*") -> list[Path]:
    return list(directory.glob(pattern))


@asynccontextmanager
async def dial(port: int, certificates: CertificateReloader | None) -> AsyncIterator[Channel]:
    channel = GrpcTransport().dial(f"localhost:{port}", message_bytes=LIMITS.message_bytes, certificates=certificates)
    try:
        async with asyncio.timeout(LONG_TIMEOUT_MS / 1000):
            yield channel
    finally:
        await channel.close()


async def call(port: int, certificates: CertificateReloader | None, *messages: bytes) -> None:
    async with dial(port, certificates) as channel:
        with closing(channel.stream("/S/Echo")) as stream:
            for message in messages or [b"hello"]:
                await stream.write(message)
                assert await stream.read() == message


@pytest.mark.slow
async def test_stream_survives_a_blocked_loop(own: CertificateReloader, monkeypatch: pytest.MonkeyPatch) -> None:
    """A stream must stay open while the client's event loop is blocked for longer than the keepalive timeout."""
    # Either end would disconnect after 4 s of unanswered pings, and the client blocks its loop for 6 s.
    for module in (grpc_client, grpc_server):
        monkeypatch.setattr(module, "KEEPALIVE_S", 2)

    async def pause_between_calls(port: int) -> None:
        async with dial(port, own) as channel:
            with closing(channel.stream("/S/Echo")) as stream:
                for pause_s in (0, 6, 0):
                    await stream.write(b"hello")
                    time.sleep(pause_s)  # noqa: ASYNC251 - the fault
                    assert await stream.read() == b"hello"

    def run_client(port: int, loop_class: type[asyncio.AbstractEventLoop]) -> None:
        with asyncio.Runner(loop_factory=loop_class) as runner:
            runner.run(pause_between_calls(port))

    async with run_server(ECHO, limits=ServerLimits(1000, keepalive_timeout_ms=2000), certificates=own) as server:
        await asyncio.to_thread(run_client, server.port, type(asyncio.get_running_loop()))


@pytest.mark.slow
async def test_data_stays_in_order_when_a_background_thread_forwards_it(
    own: CertificateReloader, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tunnels, "STANDBY_S", 0.0001)
    async with run_server(ECHO, certificates=own) as server:
        await call(server.port, own, *[os.urandom(1_500_000), b"short"] * 40)


@pytest.mark.slow
async def test_tunnel_closes_cleanly_while_a_client_is_connecting(own: CertificateReloader) -> None:
    errors = list[object]()
    asyncio.get_running_loop().set_exception_handler(lambda _, error: errors.append(error))

    async def keep_sending(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while not (is_closed.is_set() or writer.is_closing()):
            writer.write(b"late")
            await asyncio.sleep(0)
        writer.transport.abort()

    async with await asyncio.start_server(keep_sending, "127.0.0.1", 0, ssl=own.current().requires) as server:
        port = server.sockets[0].getsockname()[1]
        for steps in range(12):
            opened, is_closed = tunnels.Tunnels(), asyncio.Event()
            address = await opened.open("127.0.0.1", port, own.current().client, own.identity())
            with socket.socket(socket.AF_UNIX) as client, suppress(ConnectionResetError):
                client.connect(unquote(address.removeprefix("unix:")))
                client.setblocking(False)
                for _ in range(steps):
                    await asyncio.sleep(0)
                await opened.close()
                is_closed.set()
                while client.recv(4096):  # raises BlockingIOError if the tunnel is still open
                    pass
            await asyncio.sleep(0)
    assert not errors


@pytest.mark.parametrize("has_tls", [False, True])
async def test_authority_header_is_dialed_name(own: CertificateReloader, has_tls: bool) -> None:
    authority = asyncio.Future[bytes]()

    async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(bytes.fromhex("000000040000000000"))  # empty HTTP/2 settings
        await reader.readuntil(b":authority")
        authority.set_result(await reader.readexactly(ord(await reader.readexactly(1))))
        writer.transport.abort()

    async with await asyncio.start_server(
        accept, "127.0.0.1", 0, ssl=own.current().requires if has_tls else None
    ) as server:
        port = server.sockets[0].getsockname()[1]
        with pytest.raises(StatusError):
            await call(port, own if has_tls else None)
    assert authority.result().decode() == f"localhost:{port}"


@pytest.mark.parametrize("name", ["missing", "file", "long" * 25], ids=["missing", "file", "long"])
async def test_tls_calls_work_with_an_unusable_temporary_directory(
    name: str, own: CertificateReloader, temporary: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (temporary / "file").touch()
    (temporary / ("long" * 25)).mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(temporary / name))
    async with run_server(ECHO, certificates=own) as server:
        await call(server.port, own)
    assert not list_files(temporary, "*/*")


@pytest.mark.slow
async def test_tls_calls_work_with_a_full_temporary_directory(
    own: CertificateReloader, temporary: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bind = socket.socket.bind

    def bind_elsewhere(self: socket.socket, address: str) -> None:
        if str(temporary) in address:
            raise OSError(errno.ENOSPC, "No space left on device")
        bind(self, address)

    async with run_server(ECHO, certificates=own) as server:
        await call(server.port, own)
        monkeypatch.setattr(socket.socket, "bind", bind_elsewhere)  # mounting a small file system would need root
        await call(server.port, own)


async def test_socket_creation_error_lists_the_directories_tried(
    own: CertificateReloader, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", "/missing")
    monkeypatch.setattr(private_files, "FALLBACK_PARENTS", ("/dev/null",))
    error = r"this process .* tried /missing \(No such file or directory\), /dev/null \(Not a directory\)"

    def greet(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"hello")
        writer.transport.abort()

    with pytest.raises(AddressError, match=error):
        GrpcTransport().bind("127.0.0.1", 0, [ECHO], LIMITS, flag="--port", certificates=own)
    async with await asyncio.start_server(greet, "127.0.0.1", 0, ssl=own.current().requires) as server:
        with pytest.raises(StatusError, match=error):
            await call(server.sockets[0].getsockname()[1], own)


@pytest.mark.slow
@pytest.mark.parametrize("is_replaced", [False, True])
@pytest.mark.skipif(not hasattr(os, "O_PATH"), reason="this Python lacks O_PATH, so the server asks for a restart")
async def test_tunnels_survive_tmp_cleanup(own: CertificateReloader, temporary: Path, is_replaced: bool) -> None:
    strangers = set[Path]()
    async with run_server(ECHO, certificates=own) as server:
        for _ in range(3):
            await call(server.port, own)
            ours = set(list_files(temporary)) - strangers
            assert ours
            for directory in ours:
                assert stat.S_IMODE(directory.stat().st_mode) == 0o700
                shutil.rmtree(directory)
                if is_replaced:
                    directory.mkdir(0o777)
                    strangers.add(directory)
            assert server.failure() is None
    assert set(list_files(temporary)) == strangers


async def test_socket_path_of_a_closed_tunnel_is_not_redialed(own: CertificateReloader, temporary: Path) -> None:
    """A client must not reconnect to a closed tunnel's Unix socket, because another user may now listen there."""
    async with AsyncExitStack() as stack:
        server = await stack.enter_async_context(run_server(ECHO, certificates=own))
        async with dial(server.port, own) as channel:
            with closing(channel.stream("/S/Echo")) as stream, socket.socket(socket.AF_UNIX) as stranger:
                await stream.write(b"hello")
                await stream.read()
                (path,) = list_files(temporary, "*/[0-9]*")
                await stack.aclose()
                with pytest.raises(StatusError):
                    await stream.read()
                await until(lambda: not path.exists(), "the tunnel has ended")
                shutil.rmtree(path.parent)
                path.parent.mkdir()
                stranger.bind(str(path))
                stranger.listen()
                stranger.setblocking(False)
                with pytest.raises(StatusError):
                    await channel.unary("/S/Echo", b"secret", timeout_ms=1000)
                with pytest.raises(BlockingIOError):
                    stranger.accept()[0].close()


async def test_tunnels_share_one_socket_directory(own: CertificateReloader, temporary: Path) -> None:
    async with run_server(ECHO, certificates=own) as server:
        users = [tunnels.Tunnels(), tunnels.Tunnels()]
        addresses = [await each.open("127.0.0.1", server.port, own.current().client, own.identity()) for each in users]
        assert len({Path(each).parent for each in addresses}) == 1
        for each in users:
            await each.close()
    assert not list_files(temporary)


def test_socket_directory_is_locked() -> None:
    """The directory for Unix sockets must stay locked while in use, so that systemd-tmpfiles does not delete it."""
    directory = PrivateDirectory()
    cleaner = os.open(directory.path, os.O_RDONLY)
    with pytest.raises(BlockingIOError):
        fcntl.flock(cleaner, fcntl.LOCK_EX | fcntl.LOCK_NB)
    directory.remove()
    fcntl.flock(cleaner, fcntl.LOCK_EX | fcntl.LOCK_NB)
    os.close(cleaner)


def test_recreated_socket_directory_is_private() -> None:
    directory = PrivateDirectory()
    directory.path.rmdir()
    directory.recreate()
    assert stat.S_IMODE(directory.path.stat().st_mode) == 0o700
    directory.path.rmdir()
    directory.path.mkdir()
    with pytest.raises(FileExistsError):
        directory.recreate()
