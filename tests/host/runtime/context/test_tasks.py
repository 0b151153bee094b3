"""Tests the tasks that an actor starts."""

import asyncio

from callboard.host import Actor, CallError, method
from callboard.testing import ActorTestCluster


async def test_background_task_is_independent_of_its_turn() -> None:
    """After the turn ends, the task's calls inherit neither the turn's deadline nor its call chain."""
    notes: list[str] = []
    item: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    class Audit(Actor):
        @method
        async def note(self) -> str:
            return "noted"

    class Feed(Actor):
        async def on_activate(self) -> None:
            self.task = asyncio.create_task(self.follow())

        async def follow(self) -> None:
            await item
            for call in (cluster.client.actor(Audit, "x").note, cluster.client.actor(Feed, "f").hello):
                try:
                    notes.append(await call())
                except CallError as error:
                    notes.append(repr(error))

        @method
        async def hello(self) -> str:
            return "hi"

    async with ActorTestCluster(actors=[Audit, Feed]) as cluster:
        await cluster.client.actor(Feed, "f").hello()
        await cluster.advance(11_000)
        item.set_result(None)
        await cluster.advance(10)
        assert notes == ["noted", "hi"]
