"""`python -m asyncio ps` shows where turns and their tasks wait."""

import asyncio
import os
from asyncio.tools import build_task_table, get_all_awaited_by

import pytest

from callboard.host import Actor, method, persistent
from callboard.testing import ActorTestCluster

pytestmark = pytest.mark.virtual_time


async def child() -> None:
    await asyncio.sleep(5)


async def background() -> None:
    await asyncio.sleep(5)


class Cart(Actor):
    items = persistent(int)

    @method
    async def stuck(self) -> None:
        self.context.start_task(background())
        await self.context.save_state()
        await self.helper()

    async def helper(self) -> None:
        await asyncio.gather(child())


def list_stacks() -> list[str]:
    """Return the stacks that the command would print for the turn."""
    table = build_task_table(get_all_awaited_by(os.getpid()))
    return sorted(
        str(row[3]).partition(" -> MethodInvoker")[0] for row in table if row[2] == "default/Cart/alice.stuck"
    )


async def test_waiting_turn_is_listed_with_its_actor_and_stacks() -> None:
    async with ActorTestCluster([Cart]) as cluster:
        call = asyncio.ensure_future(cluster.client.actor(Cart, "alice").stuck())
        await cluster.advance(1_000)
        assert list_stacks() == ["Cart.helper -> Cart.stuck", "sleep -> background", "sleep -> child"]
        assert not [task for task in asyncio.all_tasks() if task.get_name() == "default/Cart/alice.stuck"]
        await call
        await cluster.advance(1_000)
        assert not list_stacks()
