"""Tests listeners with silent clients and exhausted file descriptors."""

import asyncio
import errno
import os
import resource
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest
from attrs import evolve

from callboard.server.startup import start_when_possible
from callboard.transport.listener import AddressError, AddressNotYetError, Listener, bind
from harness.cluster.processes import DEADLINE_S
from tests.support.replicas import memory_settings, until


class Echo(asyncio.Protocol):
    """Echoes all received data."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.transport.write(data)


async def exchange(client: socket.socket) -> bytes:
    """Send a word and return its echo, or b"" if the connection is closed."""
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(DEADLINE_S):
            await loop.sock_sendall(client, b"hello")
            return await loop.sock_recv(client, 100)
    except OSError:
        return b""


async def test_oldest_untrusted_connection_is_evicted() -> None:
    listener = Listener(Echo, callers_max=3, caller_s=DEADLINE_S)
    listener.listen("--port", "127.0.0.1", 0)
    clients = []
    loop = asyncio.get_running_loop()
    for number in range(8):
        client = socket.socket()
        client.setblocking(False)
        await loop.sock_connect(client, ("127.0.0.1", listener.port))
        assert await exchange(client) == b"hello", "the newest is served"
        if number == 0:
            listener.trust(client.getsockname())
        clients.append(client)
    assert [await exchange(client) for client in clients] == [b"hello", *[b""] * 4, *[b"hello"] * 3]
    listener.close()
    assert await exchange(clients[-1]) == b""
    assert await exchange(clients[0]) == b"hello"
    for client in clients:
        client.close()
    with pytest.raises(AddressError, match=r"--port: cannot listen on 192\.0\.2\.1:0: Cannot assign requested address"):
        listener.listen("--port", "192.0.2.1", 0)
    with pytest.raises(AddressError, match=r"--port: cannot resolve address 'nowhere\.invalid'"):
        listener.listen("--port", "nowhere.invalid", 0)
    with pytest.raises(AddressError, match=r"--port: invalid host name 'a\.\.b'"):
        listener.listen("--port", "a..b", 0)


async def test_flood_does_not_evict_other_machines() -> None:
    listener = Listener(Echo, callers_max=4, caller_s=DEADLINE_S)
    listener.listen("--port", "127.0.0.1", 0)
    clients = []
    for machine in ("127.0.0.2", *["127.0.0.1"] * 9):
        client = socket.create_connection(("127.0.0.1", listener.port), source_address=(machine, 0))
        client.setblocking(False)
        assert await exchange(client) == b"hello"
        clients.append(client)
    assert [await exchange(client) for client in clients] == [b"hello", *[b""] * 6, *[b"hello"] * 3]
    for client in clients:
        client.close()
    listener.close()


@contextmanager
def exhaust_descriptors() -> Iterator[None]:
    """Use up all of this process's file descriptors for the duration of the block."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    taken: list[int] = []
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft, 512), hard))
    try:
        while True:
            try:
                taken.append(os.open("/dev/null", os.O_RDONLY))
            except OSError:
                break
        yield
    finally:
        for descriptor in taken:
            os.close(descriptor)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


async def test_listener_recovers_from_descriptor_exhaustion(caplog: pytest.LogCaptureFixture) -> None:
    listener = Listener(Echo, callers_max=100, caller_s=DEADLINE_S)
    listener.listen("--port", "127.0.0.1", 0)
    clients = [socket.socket() for _ in range(20)]
    with exhaust_descriptors():
        for client in clients:
            client.setblocking(False)
            client.connect_ex(("127.0.0.1", listener.port))
        await until(lambda: "cannot accept" in caplog.text, "the failure is logged")
    assert [await exchange(client) for client in clients] == [b"hello"] * 20
    assert [record.message for record in caplog.records] == [
        f"port {listener.port} cannot accept connections for now: Too many open files"
    ]
    for client in clients:
        client.close()
    listener.close()


async def test_denied_port_is_fatal_but_busy_port_is_not(monkeypatch: pytest.MonkeyPatch) -> None:
    def reject(_: socket.socket, address: object) -> None:
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))

    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(AddressNotYetError, match="already in use"):
        bind("--port", "127.0.0.1", taken.getsockname()[1])
    monkeypatch.setattr(socket.socket, "bind", reject)
    with pytest.raises(AddressError, match=r"^--port: cannot listen on 127\.0\.0\.1:80: Permission denied$") as caught:
        await start_when_possible(evolve(memory_settings(), port=80), None)
    assert not isinstance(caught.value, AddressNotYetError)


@pytest.mark.parametrize("host", ["", "::"] if socket.has_dualstack_ipv6() else [""])
def test_a_listener_on_all_interfaces_accepts_ipv4(host: str) -> None:
    with ExitStack() as opened:
        for listener in bind("--port", host, 0):
            opened.enter_context(listener).listen()
        socket.create_connection(("127.0.0.1", listener.getsockname()[1])).close()
