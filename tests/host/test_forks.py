"""Tests forking a process that has a host, router or client, as `multiprocessing` does by default on Linux."""

import asyncio
import multiprocessing
import os
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ProcessPoolExecutor

import pytest

from callboard.host import Actor, Host, MemoryStore, Router, SyncRouter, method
from callboard.util.signals import on_signal
from tests.support.replicas import make_host, run_replica

FORK = multiprocessing.get_context("fork")


class Pooled(Actor):
    @method
    async def heavy(self, number: int) -> int:
        with ProcessPoolExecutor(1, FORK) as pool:
            return await asyncio.get_running_loop().run_in_executor(pool, abs, number)


class Forking(Actor):
    @method
    async def fork(self, end: str) -> int:
        """Fork a child that leaves this method as `end` specifies, and return its exit code."""
        child = os.fork()
        if child == 0:
            if end == "no output":
                sys.stdout = None  # so that it cannot be flushed
            if end in {"return", "no output"}:
                return 0
            raise SystemExit(5) if end == "exit" else ValueError(end)
        return os.waitstatus_to_exitcode((await asyncio.to_thread(os.waitpid, child, 0))[1])


@pytest.fixture
async def host() -> AsyncIterator[Host]:
    async with run_replica() as replica, make_host(replica, "h", Pooled, store=MemoryStore()) as host:
        yield host


async def test_forked_child_exits_when_method_ends() -> None:
    """A child forked in an actor method must exit when the method ends, or it would keep running as a second host."""
    async with run_replica() as replica, make_host(replica, "h", Forking, store=MemoryStore()) as host:
        actor = host.client.actor(Forking, "a")
        assert [await actor.fork(end) for end in ("return", "no output", "exit", "raise")] == [0, 0, 5, 1]


async def run_in_fork(work: Callable[[], object]) -> int | None:
    """Run `work` in a forked process, and return its exit code."""
    child = FORK.Process(target=work)
    child.start()
    await asyncio.to_thread(child.join)
    return child.exitcode


@pytest.mark.slow
async def test_forked_processes_and_pools_work_alongside_a_host(host: Host) -> None:
    async with Router(cluster=",".join(host._membership.runner.connection.replicas.addresses)) as router:
        for number in range(10):
            assert await router.client.actor(Pooled, "a").heavy(-number) == number
            assert [await run_in_fork(int) for _ in range(2)] == [0, 0]


@pytest.mark.slow
async def test_using_callboard_after_fork_raises_clear_error(host: Host) -> None:
    cluster = ",".join(host._membership.runner.connection.replicas.addresses)

    async def enter() -> None:
        async with Router(cluster=cluster):
            pass

    uses: dict[str, Callable[[], Awaitable[object]]] = {
        "the host's client": lambda: host.client.actor(Pooled, "a").heavy(1),
        "a router": enter,
        "another host": Host(listen="127.0.0.1:0", cluster=cluster, actors=[Pooled], store=MemoryStore()).start,
        "a router for programs without an event loop": lambda: asyncio.to_thread(
            lambda: SyncRouter(cluster=cluster).run(host.client.actor(Pooled, "a").heavy(1))
        ),
    }

    for what, use in uses.items():

        def expect_rejection(use: Callable[[], Awaitable[object]] = use) -> None:
            async def main() -> None:
                await use()

            with pytest.raises(RuntimeError, match="was forked from one that runs a host or router"):
                asyncio.run(main())

        assert await run_in_fork(expect_rejection) == 0, what


@pytest.mark.slow
async def test_signal_to_forked_child_does_not_reach_host() -> None:
    arrived: asyncio.Queue[str] = asyncio.Queue()
    on_signal(signal.SIGTERM, lambda: arrived.put_nowait("SIGTERM"))
    try:
        for _ in range(20):
            child = FORK.Process(target=time.sleep, args=(600,))
            child.start()
            child.terminate()
            await asyncio.to_thread(child.join)
            assert child.exitcode == -signal.SIGTERM
        assert arrived.empty()
        os.kill(os.getpid(), signal.SIGTERM)
        assert await arrived.get() == "SIGTERM"
    finally:
        asyncio.get_running_loop().remove_signal_handler(signal.SIGTERM)


@pytest.mark.slow
@pytest.mark.parametrize(("imports", "warned"), [("grpc, callboard", True), ("callboard, grpc", False)])
def test_fork_warns_if_grpc_was_imported_first(imports: str, warned: bool) -> None:
    program = f"""
import {imports}, asyncio, os
from callboard.transport.grpc_transport import GrpcTransport
async def main():
    GrpcTransport().dial("127.0.0.1:1", message_bytes=1)
    for _ in range(2):
        if os.fork() == 0:
            os._exit(0)
        os.wait()
asyncio.run(main())
"""
    environment = {name: value for name, value in os.environ.items() if name != "GRPC_ENABLE_FORK_SUPPORT"}
    done = subprocess.run(
        [sys.executable, "-c", program], env=environment, check=True, capture_output=True, text=True, timeout=600
    )
    assert done.stderr.count("the program imported grpc before callboard") == warned, done.stderr


def test_forked_child_does_not_collect_parent_garbage() -> None:
    """A forked child must not free its parent's garbage, because destroying an inherited gRPC channel can hang."""
    program = """
import asyncio, gc, os, signal
from callboard.transport.grpc_transport import GrpcTransport
from grpc import aio
async def main():
    gc.disable()
    GrpcTransport().dial("127.0.0.1:1", message_bytes=1)
    server = aio.server()
    channel = aio.insecure_channel(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}")
    await server.start()
    await channel.channel_ready()
    await server.stop(0)
    garbage = [server, channel]
    garbage.append(garbage); del server, channel, garbage
    if os.fork() == 0:
        signal.alarm(20)
        gc.collect()
        os._exit(0)
    os._exit(os.waitstatus_to_exitcode(os.wait()[1]))
asyncio.run(main())
"""
    assert subprocess.run([sys.executable, "-c", program], check=False, timeout=600).returncode == 0
