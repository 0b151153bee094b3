"""Tests that the usual mistakes with `watch`, `resubscribe` and `SyncRouter.stream` are reported."""

import asyncio
from collections.abc import AsyncGenerator
from typing import Any, cast

import pytest

from callboard.host import Actor, SyncRouter, method, persistent, resubscribe
from callboard.testing import ActorTestCluster

WARNING = "its method must yield one before it waits"


class Hall(Actor):
    free = persistent(int)

    @method(read_only=True)
    async def count(self) -> int:
        return self.free

    @method(read_only=True)
    async def follow(self, *, waits_first: bool) -> AsyncGenerator[int]:
        if waits_first:
            await self.context.wait_for_change()
        while True:
            yield self.free
            await self.context.wait_for_change()


async def read_all(results: AsyncGenerator[int]) -> list[int]:
    return [result async for result in results]


async def test_a_method_that_waits_before_its_first_result_is_named_once(caplog: pytest.LogCaptureFixture) -> None:
    async with ActorTestCluster([Hall]) as cluster:
        reader = asyncio.create_task(read_all(cluster.client.watch(Hall, "gala").follow(waits_first=True)))
        await cluster.advance(60_000)
        reader.cancel()
    [warning] = [message for message in caplog.messages if WARNING in message]
    assert "Hall/gala.follow" in warning


async def test_lost_hosts_are_not_blamed_on_the_method(caplog: pytest.LogCaptureFixture) -> None:
    async with ActorTestCluster([Hall], hosts=3) as cluster:
        reader = asyncio.create_task(read_all(cluster.client.watch(Hall, "gala").follow(waits_first=False)))
        for lose in (cluster.freeze, cluster.kill):
            await cluster.advance(1000)
            await lose(cluster.owner(Hall, "gala"))
            await cluster.advance(40_000)
        assert not reader.done()
        reader.cancel()
    assert WARNING not in caplog.text


async def test_resubscribe_rejects_a_call_that_does_not_stream() -> None:
    async with ActorTestCluster([Hall]) as cluster:
        with pytest.raises(TypeError, match=r"resubscribe needs .* `yield`: got .*Hall\.count"):
            await anext(resubscribe(cast("Any", cluster.client.actor(Hall, "gala").count)))


def test_stream_rejects_a_call_that_does_not_stream() -> None:
    router = SyncRouter(cluster="127.0.0.1:22499")  # never started, so it connects to nothing
    with pytest.raises(TypeError, match=r"stream needs .* `yield`: got .*Hall\.count"):
        next(router.stream(cast("Any", router.actor(Hall, "gala").count())))
