"""`SyncRouter.stream` takes results in batches, which must not change what the actor or the reader sees."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from itertools import islice

import pytest

from callboard.host import Actor, ActorFailedError, CallSettings, MemoryStore, SyncRouter, method, persistent
from callboard.host.client.proxy import BatchReader
from callboard.host.common.results import AHEAD_MAX
from callboard.testing import ActorTestCluster
from tests.support.replicas import make_host, run_replica


class Dispenser(Actor):
    sold = persistent(int)

    @method
    async def offer(self, free: int) -> AsyncGenerator[int]:
        """Yield some results without a change, and then three that each save one."""
        for number in range(free + 3):
            self.sold += number >= free
            yield number

    @method
    async def count(self) -> int:
        return self.sold

    @method
    async def mix(self) -> AsyncGenerator[int | str]:
        for each in (0, 1, 2, "three", 4):
            yield each


async def take_after_a_while[Result](reader: BatchReader[Result]) -> list[Result]:
    await asyncio.sleep(0.1)
    return await reader.take()


async def test_a_change_is_saved_only_once_the_reader_asks_beyond_its_batch() -> None:
    async with ActorTestCluster([Dispenser]) as cluster:
        for name, wanted in (("leaves", 5), ("takes one", 6)):
            dispenser, taken = cluster.client.actor(Dispenser, name), []
            reader = BatchReader(stream := dispenser.offer(5))
            while len(taken) < wanted:
                taken += await take_after_a_while(reader)
            reader.acknowledge(0)
            await asyncio.sleep(1)
            await stream.aclose()
            assert (taken, await dispenser.count()) == (list(range(wanted)), wanted - 5)


async def test_progress_within_a_batch_renews_the_timeout() -> None:
    async with ActorTestCluster([Dispenser]) as cluster:
        reader, taken = BatchReader(cluster.client.actor(Dispenser, "a", timeout_ms=2000).offer(2 * AHEAD_MAX)), []
        sizes = []
        while batch := await take_after_a_while(reader):
            sizes.append(len(batch))
            while batch:
                taken.append(batch.pop(0))
                reader.acknowledge(len(batch))
                await asyncio.sleep(0.5)
        assert taken == list(range(2 * AHEAD_MAX + 3))
        assert max(sizes) >= AHEAD_MAX // 2


async def test_an_undecodable_result_follows_the_results_before_it() -> None:
    class Older(Actor):
        type_name = "Dispenser"

        @method
        async def mix(self) -> AsyncGenerator[int]:
            yield 0

    async with ActorTestCluster([Dispenser]) as cluster:
        reader, taken = BatchReader(stream := cluster.client.actor(Older, "a").mix()), []
        while len(taken) < 3:
            taken += await take_after_a_while(reader)
        assert taken == [0, 1, 2]
        with pytest.raises(ActorFailedError):
            await reader.take()
        await stream.aclose()


async def test_the_callers_own_generator_is_not_run_ahead() -> None:
    async def double(stream: AsyncIterator[int]) -> AsyncGenerator[int]:
        async for number in stream:
            yield 2 * number

    async with ActorTestCluster([Dispenser]) as cluster:
        reader = BatchReader(double(cluster.client.actor(Dispenser, "a").offer(2)))
        assert [await take_after_a_while(reader) for _ in range(6)] == [[0], [2], [4], [6], [8], []]


@pytest.mark.slow
@pytest.mark.parametrize("report_s", [0, 3600])
async def test_a_script_that_takes_one_ticket_uses_up_one(report_s: int, monkeypatch: pytest.MonkeyPatch) -> None:
    def run_script(cluster: str) -> int:
        with SyncRouter(cluster=cluster, calls=CallSettings(timeout_ms=120_000)) as router:
            dispenser, free = router.actor(Dispenser, "a"), 3 * AHEAD_MAX + 5
            assert list(islice(router.stream(dispenser.offer(free)), free + 1)) == list(range(free + 1))
            return router.run(dispenser.count())

    monkeypatch.setattr("callboard.host.sync.REPORT_S", report_s)
    async with run_replica() as replica, make_host(replica, "h", Dispenser, store=MemoryStore()):
        assert await asyncio.to_thread(run_script, f"127.0.0.1:{replica.grpc_port}") == 1
