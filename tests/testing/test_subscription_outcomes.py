"""Tests how a workload judges a subscription, which normally ends by cancellation and never returns."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress

import pytest

from callboard.host import Actor, CallError, method, persistent
from callboard.testing import Workload, check_workload


class Feed(Actor):
    length = persistent(int)

    @method
    async def add(self) -> None:
        self.length += 1

    @method(interleave=True)
    async def follow(self, how: str) -> AsyncGenerator[int]:
        if how == "hangs":
            await asyncio.sleep(60)
        yield self.length
        if how == "raises":
            raise KeyError
        await asyncio.sleep(60)


def make_workload(usually: str) -> type[Workload]:
    class Readers(Workload):
        actors = (Feed,)

        async def read(self, how: str) -> None:
            with suppress(CallError, TimeoutError):
                async with asyncio.timeout(0.2), aclosing(self.client.actor(Feed, "a").follow(how)) as lengths:
                    async for _ in lengths:
                        pass

        async def setup(self) -> None:
            await self.client.actor(Feed, "a").add()
            await self.read("raises")

        async def step(self, number: int) -> None:
            with suppress(CallError):
                await self.client.actor(Feed, "a").add()
            await self.read(usually)

        async def check(self) -> None:
            await self.read(usually)

    return Readers


async def test_a_subscription_that_serves_its_reader_until_it_leaves_has_worked() -> None:
    assert await check_workload(make_workload("waits"), duration_ms=1000)


@pytest.mark.parametrize("how", ["raises", "hangs"])
async def test_a_subscription_that_only_raises_or_sends_nothing_fails_the_run(how: str) -> None:
    with pytest.raises(AssertionError, match=r"every run of Feed\.follow raised, first with KeyError"):
        await check_workload(make_workload(how), duration_ms=1000)
