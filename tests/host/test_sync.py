"""Tests synchronous calls and router readiness."""

import asyncio
import threading
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from unittest.mock import Mock

import pytest

from callboard.host import (
    Actor,
    ActorFailedError,
    CallSettings,
    MemoryStore,
    NotServedError,
    Router,
    SyncRouter,
    method,
)
from tests.support.replicas import make_host, run_replica

CALLS = CallSettings(timeout_ms=120_000)


class Counter(Actor):
    @method
    async def count(self, number: int) -> AsyncIterator[int]:
        for each in range(number):
            yield each

    @method
    async def double(self, number: int) -> int:
        if number < 0:
            raise ValueError(number)
        return 2 * number


def run_script(cluster: str) -> int:
    """Call actors like a program that has no event loop."""
    with SyncRouter(cluster=cluster, calls=CALLS) as router:
        counter = router.actor(Counter, "a")
        assert list(router.stream(counter.count(3))) == [0, 1, 2]
        for number in router.stream(counter.count(1_000_000)):
            if number == 5:
                break
        with pytest.raises(ActorFailedError, match="ValueError: -1"):
            router.run(counter.double(-1))
        return router.run(counter.double(21))


@pytest.mark.slow
async def test_a_script_calls_actors() -> None:
    async with run_replica() as replica, make_host(replica, "h", Counter, store=MemoryStore()):
        cluster = f"127.0.0.1:{replica.grpc_port}"
        assert await asyncio.to_thread(run_script, cluster) == 42
        router = SyncRouter(cluster=cluster)
        with closing(router), pytest.raises(RuntimeError, match="would block the event loop"):
            router.run(router.actor(Counter, "a").double(1))


@pytest.mark.slow
async def test_router_ready_succeeds_or_reports_reason() -> None:
    async with run_replica() as replica, make_host(replica, "h", Counter, store=MemoryStore()):
        async with Router(cluster=f"127.0.0.1:{replica.grpc_port}") as router:
            await router.ready(timeout_ms=120_000)
            assert router.client.owner("Counter", "a") is not None
        async with Router(cluster="127.0.0.1:1") as router:
            with pytest.raises(NotServedError, match=r"no placement table received in 300 ms: "):
                await router.ready(timeout_ms=300)


def test_racing_threads_start_one_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    router, together, lock = SyncRouter(cluster="127.0.0.1:1"), threading.Barrier(2), threading.RLock()

    class HeldLock:
        def __enter__(self) -> None:
            if threading.current_thread().name.startswith("caller"):
                together.wait()
            lock.acquire()

        def __exit__(self, *_: object) -> None:
            lock.release()

    starts = Mock(wraps=router._register_exit_handler)
    monkeypatch.setattr(router, "_register_exit_handler", starts)
    monkeypatch.setattr(router, "_lock", HeldLock())
    with ThreadPoolExecutor(2, "caller") as callers:
        list(callers.map(lambda _: router._start_thread(), range(2)))
    assert starts.call_count == 1
    with router:
        pass
