"""Tests switching a running asyncio loop to virtual time, while threads and sockets still get real time."""

import asyncio
import socket
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextvars import Context
from datetime import date
from typing import Self

import pytest

from callboard.host import Actor, method
from callboard.testing import ActorTestCluster, settle
from callboard.testing import borrowed_loop as module
from callboard.testing.borrowed_loop import virtual_time
from callboard.testing.virtual_time import START_S
from callboard.transport import dialer

YEAR_S = 31_536_000


def now() -> float:
    return asyncio.get_running_loop().time()


async def test_virtual_time_lasts_until_last_user_exits() -> None:
    loop = asyncio.get_running_loop()
    own_class, real_s = type(loop), loop.time()
    first, second = virtual_time(), virtual_time()
    await first.__aenter__()
    assert now() == START_S
    await asyncio.sleep(YEAR_S)
    await second.__aenter__()
    await first.__aexit__(None, None, None)
    await asyncio.sleep(YEAR_S)
    assert now() == START_S + 2 * YEAR_S
    await second.__aexit__(None, None, None)
    assert type(loop) is own_class
    assert real_s <= now() <= time.monotonic()


async def test_earlier_timers_stay_on_real_time() -> None:
    """Timers set before virtual time starts must fire on real time, so that a timeout can still stop a hanging test."""
    events: list[str] = []
    loop = asyncio.get_running_loop()
    loop.call_later(0.01, events.append, "real timer")
    loop.call_later(YEAR_S, events.append, "much later")
    loop.call_soon(events.append, "ready")
    async with virtual_time():
        await settle()
        assert events == ["ready"]
        await asyncio.sleep(YEAR_S)
        while len(events) < 2:  # noqa: ASYNC110 - this task is busy until real time has passed
            await asyncio.sleep(0)
    assert events == ["ready", "real timer"]


async def test_remaining_timers_continue_on_real_time() -> None:
    async with virtual_time():
        short, long = asyncio.create_task(asyncio.sleep(0.01, "done")), asyncio.create_task(asyncio.sleep(YEAR_S))
        asyncio.get_running_loop().call_later(0.001, pytest.fail, "a cancelled timer ran").cancel()
    assert not short.done()
    assert await short == "done"
    assert not long.done()
    long.cancel()


@pytest.fixture
async def open_cluster() -> AsyncIterator[ActorTestCluster]:
    async with ActorTestCluster(actors=[Patient]) as cluster:
        yield cluster


async def test_a_fixture_may_open_the_cluster(open_cluster: ActorTestCluster) -> None:
    assert await open_cluster.client.actor(Patient, "a").wait(1) == "done"


def test_unsupported_loop_error_suggests_alternative(monkeypatch: pytest.MonkeyPatch) -> None:
    class OtherLoop:
        """A loop that, like uvloop, does not expose the internal queues that virtual time needs."""

    monkeypatch.setattr(asyncio, "get_running_loop", OtherLoop)
    with pytest.raises(TypeError, match=r"OtherLoop .* does not support virtual time: .* callboard\.testing\.run"):
        virtual_time().__aenter__().send(None)


# -- threads -----------------------------------------------------------------------------------------------------------


class Patient(Actor):
    """An actor that waits for real I/O outside the cluster."""

    outside: Callable[[], Awaitable[object]]

    @method
    async def wait(self, times: int) -> str:
        for _ in range(times):
            await Patient.outside()
        return "done"

    @method
    async def today(self) -> list[date]:
        return [self.context.now().date(), (await asyncio.to_thread(self.context.now)).date()]


async def in_thread() -> None:
    await asyncio.to_thread(time.sleep, 0.02)


@pytest.fixture(autouse=True)
def outside() -> None:
    Patient.outside = in_thread


async def test_calls_do_not_time_out_while_a_thread_works_for_them() -> None:
    async with ActorTestCluster(actors=[Patient], hosts=2) as cluster:
        assert await cluster.client.actor(Patient, "a", timeout_ms=20_000).wait(10) == "done"
        assert await cluster.client.actor(Patient, "a").today() == [date(2023, 11, 14)] * 2, "not the virtual date"


async def test_time_advances_while_thread_waits_for_call() -> None:
    """Synchronous code in a thread may block on an actor call, so virtual time must still advance."""
    async with ActorTestCluster(actors=[Patient], hosts=2) as cluster:
        loop = asyncio.get_running_loop()

        def call() -> str:
            waiting = asyncio.run_coroutine_threadsafe(wait_and_call(), loop)
            return waiting.result()

        async def wait_and_call() -> str:
            await asyncio.sleep(0.5)
            return await cluster.client.actor(Patient, "a").wait(0)

        assert await asyncio.to_thread(call) == "done"


# -- sockets -----------------------------------------------------------------------------------------------------------


class Connection:
    """A connection to a thread that echoes each line after a real-time delay."""

    def __init__(self, delay_s: float = 0.02) -> None:
        self._delay_s = delay_s
        self._client, self._server = socket.socketpair()
        self._thread = threading.Thread(target=self._reply)

    def _reply(self) -> None:
        with self._server, self._server.makefile("rwb") as lines:
            for line in lines:
                time.sleep(self._delay_s)
                lines.write(line)
                lines.flush()

    async def __aenter__(self) -> Self:
        self._thread.start()
        self.reader, self.writer = await asyncio.open_connection(sock=self._client)
        return self

    async def ask(self) -> None:
        """Send a line, and wait for its echo."""
        self.writer.write(b"question\n")
        assert await self.reader.readline() == b"question\n"

    async def __aexit__(self, *_: object) -> None:
        self.writer.close()
        await self.writer.wait_closed()
        self._thread.join()


@pytest.mark.parametrize("opened", ["before the cluster", "in the cluster"])
async def test_calls_do_not_time_out_during_socket_io(opened: str) -> None:
    cluster, connection = ActorTestCluster(actors=[Patient], hosts=2), Connection()
    Patient.outside = connection.ask
    first, second = (connection, cluster) if opened == "before the cluster" else (cluster, connection)
    async with first, second:
        assert await cluster.client.actor(Patient, "a", timeout_ms=20_000).wait(10) == "done"


@pytest.mark.slow
async def test_virtual_time_waits_for_a_database_that_stalls_briefly() -> None:
    async with virtual_time(), Connection(delay_s=1.2) as connection, asyncio.timeout(YEAR_S):
        await connection.ask()


async def test_virtual_time_waits_for_a_name_to_resolve(monkeypatch: pytest.MonkeyPatch) -> None:
    """A PostgresStore resolves even localhost on a thread that no executor has started."""
    look_up = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *a, **k: time.sleep(0.02) or look_up("127.0.0.1", *a, **k))
    monkeypatch.setattr(dialer, "_names", {})
    async with virtual_time(), asyncio.timeout(YEAR_S):
        assert await dialer.resolve("database.test") == ["127.0.0.1"]


async def test_virtual_time_waits_until_a_socket_is_writable(monkeypatch: pytest.MonkeyPatch) -> None:
    """That is how asyncio waits for a connection to another machine."""
    monkeypatch.setattr(module, "IO_TIMEOUT_S", 60)
    monkeypatch.setattr(module, "_awaited_s", {})
    client, server = socket.socketpair()
    client.setblocking(False)
    with client, server, server.makefile("rb") as received:
        reader = threading.Timer(0.02, received.readline)
        async with virtual_time(), asyncio.timeout(YEAR_S):
            reader.start()
            await asyncio.get_running_loop().sock_sendall(client, b"x" * 1_000_000 + b"\n")
        reader.join()


async def test_virtual_time_waits_for_the_first_message_of_a_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    """The server may speak first, and asyncpg sends its greeting before the loop knows the socket."""
    monkeypatch.setattr(module, "IO_TIMEOUT_S", 60)
    monkeypatch.setattr(module, "_awaited_s", {})
    connection = Connection()
    connection._client.sendall(b"greeting\n")
    async with virtual_time(), connection, asyncio.timeout(YEAR_S):
        assert await connection.reader.readline() == b"greeting\n"


async def test_virtual_time_waits_for_whole_large_response(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "REST_S", 60)  # on a busy machine too
    large = b"x" * module.LARGE_BYTES + b"\n"
    async with virtual_time(), Connection() as connection, asyncio.timeout(YEAR_S):
        connection.writer.write(large + b"rest\n")
        assert [await connection.reader.readline() for _ in range(2)] == [large, b"rest\n"]


async def test_the_wait_for_a_silent_socket_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "IO_TIMEOUT_S", 0.01)
    async with virtual_time(), Connection() as connection:
        connection.writer.write(b"no whole line")
        await asyncio.sleep(YEAR_S)
        connection.writer.write(b"\n")
        assert await connection.reader.readline() == b"no whole line\n"


async def test_use_from_another_event_loop_is_rejected() -> None:
    cluster = ActorTestCluster(actors=[Idle])
    with pytest.raises(RuntimeError, match="this test cluster is not started: use `async with"):
        _ = cluster.client
    async with cluster:
        idle = cluster.client.actor(Idle, "a")
        for use in (idle.ping(), cluster.advance(1), cluster.kill("host-1"), cluster.until(bool), cluster.add_host()):
            with pytest.raises(RuntimeError, match="this test cluster runs in another event loop"):
                await asyncio.to_thread(asyncio.run, use)
        await idle.ping()


class Idle(Actor):
    @method
    async def ping(self) -> None: ...


@pytest.mark.slow
async def test_a_shared_connection_outlives_the_host_that_opened_it() -> None:
    ours, theirs = socket.socketpair()
    streams: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []

    class Reader(Actor):
        @method
        async def read(self) -> bytes:
            if not streams:
                streams.append(await asyncio.open_connection(sock=ours))
            theirs.send(b"x")
            return await streams[0][0].read(1)

    with ours, theirs:
        async with ActorTestCluster(actors=[Reader], hosts=2) as cluster:
            reader = cluster.client.actor(Reader, "a")
            assert await reader.read() == b"x"
            await cluster.kill(cluster.owner(Reader, "a"))
            assert await reader.read() == b"x"
            streams[0][1].close()
            await cluster.until(lambda: ours.fileno() == -1, "the socket is closed")


@pytest.mark.slow
async def test_a_killed_host_leaves_no_task_and_no_thread_to_wait_for() -> None:
    release, late = threading.Event(), list[str]()

    async def later() -> None:
        await asyncio.sleep(60)
        late.append("a task outlived its host")

    class Worker(Actor):
        @method
        async def begin(self) -> None:
            self.task = asyncio.create_task(later(), context=Context())
            self.thread = asyncio.get_running_loop().run_in_executor(None, release.wait)

    async with ActorTestCluster(actors=[Worker], hosts=2) as cluster:
        await cluster.client.actor(Worker, "a").begin()
        await cluster.kill(cluster.owner(Worker, "a"))
        release.set()
        await cluster.advance(86_400_000)  # in real time, if the loop still waited for the thread
    assert not late
