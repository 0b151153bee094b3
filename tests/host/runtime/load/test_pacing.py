"""Tests admission control for turns that use the CPU after an `await`, when the host can no longer delay them."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from callboard.host import Actor, OutcomeUnknownError, method, persistent
from callboard.testing import ActorTestCluster
from callboard.testing.virtual_time import Processor, compute

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow]


class Worker(Actor):
    @method
    async def stream(self, steps: int, wait_s: float, work_ms: int) -> AsyncIterator[None]:
        for _ in range(steps):
            yield None
            await asyncio.sleep(wait_s)
            compute(work_ms)

    @method
    async def work(self, steps: int, wait_s: float, work_ms: int) -> None:
        async for _ in self.stream(steps, wait_s, work_ms):
            pass

    @method
    async def ping(self) -> None:
        pass


class Counter(Actor):
    count = persistent(int)

    @method
    async def add(self) -> int:
        await asyncio.sleep(0.1)
        compute(50)
        self.count += 1
        return self.count


class Renderer(Actor):
    """Sleeps and then uses the CPU. The actor id selects the hook or method in which that happens."""

    async def on_activate(self) -> None:
        if self.context.actor_id.startswith("on_activate"):
            await self.render()

    async def on_reminder(self, name: str, payload: bytes) -> None:
        await self.render()

    async def render(self) -> None:
        await asyncio.sleep(1)
        compute(250)

    @method
    async def start(self) -> None:
        match self.context.actor_id.partition("/")[0]:
            case "timer":
                self.context.start_timer("render", self.render, due_ms=1000)
            case "reminder":
                await self.context.remind("render", due_ms=1000)
            case "after nested calls":
                for _ in range(10):
                    await self.context.actor(Worker, self.context.actor_id).ping()
                await self.render()


async def call(worker: Worker, name: str, steps: int, wait_s: float, work_ms: int) -> None:
    if name == "work":
        await worker.work(steps, wait_s, work_ms)
    else:
        async for _ in worker.stream(steps, wait_s, work_ms):
            pass


@pytest.mark.parametrize("name", ["work", "stream"])
async def test_turns_that_mostly_sleep_do_not_delay_a_burst_of_calls(name: str) -> None:
    async with ActorTestCluster([Worker]) as cluster:
        for size, steps in ((20, 120), (200, 2)):
            workers = [cluster.client.actor(Worker, str(number), timeout_ms=200_000) for number in range(size)]
            async with asyncio.timeout(steps + 1):
                await asyncio.gather(*(call(each, name, steps, 1, 1) for each in workers))


@pytest.mark.parametrize("place", ["on_activate", "timer", "reminder", "after nested calls"])
async def test_burst_of_turns_with_measured_cpu_cost_does_not_expire_lease(place: str) -> None:
    async with ActorTestCluster([Renderer, Worker]) as cluster:
        cluster.processes["host-1"].processor = Processor(0)
        for size in (10, 11, 50):
            actors = (cluster.client.actor(Renderer, f"{place}/{size}/{n}", timeout_ms=60_000) for n in range(size))
            await asyncio.gather(*(each.start() for each in actors))
            await cluster.advance(30_000)
        assert "lease" not in cluster.hosts["host-1"]._runtime.stats.deactivations


async def test_throttling_one_method_does_not_delay_other_methods() -> None:
    async with ActorTestCluster([Worker]) as cluster:
        workers = [cluster.client.actor(Worker, str(number)) for number in range(30)]
        await asyncio.gather(*(each.work(1, 0.1, 100) for each in workers))
        paced = asyncio.gather(*(each.work(1, 5, 0) for each in workers))
        for _ in range(20):
            async with asyncio.timeout(0.02):
                await cluster.client.actor(Worker, "other").ping()
        await paced


async def test_host_that_lost_lease_in_cpu_burst_survives_the_next_burst() -> None:
    async with ActorTestCluster([Counter]) as cluster:
        cluster.processes["host-1"].processor = Processor(0)
        counters = [cluster.client.actor(Counter, str(number), timeout_ms=30_000) for number in range(200)]
        first = await asyncio.gather(*(each.add() for each in counters), return_exceptions=True)
        assert {type(each) for each in first} - {int} == {OutcomeUnknownError}
        await cluster.advance(60_000)
        second = await asyncio.gather(*(each.add() for each in counters))
        assert all(after == 2 for before, after in zip(first, second, strict=True) if before == 1)
        assert 1 in second, "turns committed after the lease had expired"
