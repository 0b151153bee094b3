"""A method may run a step of an asynchronous generator as a task, although such a step has no frame of its own."""

import asyncio
from collections.abc import AsyncGenerator

import pytest

from callboard.host import Actor, method, persistent
from callboard.testing import ActorTestCluster

STEPS = {
    "anext": anext,
    "anext with a default": lambda pages: anext(pages, None),
    "asend": lambda pages: pages.asend(None),
}


class Feed(Actor):
    pages = persistent(list[int])

    async def download(self) -> AsyncGenerator[int]:
        for page in range(2):
            await asyncio.sleep(0)
            self.pages.append(page)
            yield page

    @method
    async def refresh(self, step: str) -> list[int]:
        pages = self.download()
        for _ in range(2):
            await asyncio.ensure_future(STEPS[step](pages))
        await asyncio.ensure_future(pages.aclose())
        return self.pages


@pytest.mark.parametrize("step", STEPS)
async def test_a_method_can_run_a_step_as_a_task(step: str) -> None:
    async with ActorTestCluster([Feed]) as cluster:
        assert await cluster.client.actor(Feed, "a").refresh(step) == [0, 1]
