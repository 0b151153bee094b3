"""A deletion never discards a change that another turn then acknowledges."""

from __future__ import annotations

import asyncio
from itertools import product

import pytest

from callboard.host import Actor, StoreError, method, persistent
from callboard.testing import ActorTestCluster

pytestmark = pytest.mark.virtual_time


class Cart(Actor):
    items = persistent(list[str])

    @method(interleave=True)
    async def delete_if_empty(self, before_s: float, after_s: float) -> None:
        await asyncio.sleep(before_s)
        if not self.items:
            await self.context.delete()
        await asyncio.sleep(after_s)

    @method
    async def add(self, before_s: float, after_s: float) -> None:
        await asyncio.sleep(before_s)
        self.items.append("tea")
        await asyncio.sleep(after_s)

    @method(interleave=True)
    async def check_out(self) -> None:
        self.items.append("receipt")
        await self.context.delete()

    @method
    async def remind(self) -> None:
        await asyncio.sleep(0.3)
        await self.context.remind("later", due_ms=1000)

    async def on_reminder(self, name: str, payload: bytes) -> None:
        self.items.append(name)

    @method
    async def get(self, before_s: float = 0) -> list[str]:
        await asyncio.sleep(before_s)
        return self.items


async def test_background_task_cannot_delete_its_actor() -> None:
    errors = []

    class Expiring(Cart):
        async def on_activate(self) -> None:
            self.context.start_task(self.expire())

        async def expire(self) -> None:
            try:
                await self.delete_if_empty(1, 0)
            except RuntimeError as error:
                errors.append(str(error))

    async with ActorTestCluster([Expiring]) as cluster:
        await cluster.client.actor(Expiring, "a").add(2, 0)
        assert await cluster.client.actor(Expiring, "a").get() == ["tea"]
    assert "only in a turn" in errors[0]


async def test_background_task_cannot_save_while_its_deleted_actor_deactivates() -> None:
    errors = []

    class Saving(Cart):
        async def on_activate(self) -> None:
            self.context.start_task(self.save_when_cancelled())

        async def save_when_cancelled(self) -> None:
            try:
                await asyncio.Event().wait()
            finally:
                self.items.append("late")
                try:
                    await self.context.save_state()
                except StoreError as error:
                    errors.append(str(error))

    async with ActorTestCluster([Saving]) as cluster:
        await cluster.client.actor(Saving, "a").delete_if_empty(1, 0)
        await cluster.advance(100)
    assert errors == ["default/Saving/a was deleted by another turn, so these changes were not saved"]


async def test_acknowledged_change_survives_concurrent_delete() -> None:
    async with ActorTestCluster([Cart]) as cluster:
        for times in product((0.1, 0.3, 0.5), (0, 0.3)):
            cart = cluster.client.actor(Cart, str(times))
            failed, _ = await asyncio.gather(cart.add(*times), cart.delete_if_empty(0.2, 0.2), return_exceptions=True)
            assert await cart.get() == ([] if failed else ["tea"]), times


async def test_read_only_turn_succeeds_despite_concurrent_delete() -> None:
    async with ActorTestCluster([Cart]) as cluster:
        cart = cluster.client.actor(Cart, "a")
        await asyncio.gather(cart.get(1), cart.check_out())


async def test_acknowledged_reminder_survives_concurrent_delete() -> None:
    async with ActorTestCluster([Cart]) as cluster:
        cart = cluster.client.actor(Cart, "a")
        failed, error = await asyncio.gather(cart.remind(), cart.delete_if_empty(0.2, 0.2), return_exceptions=True)
        await cluster.advance(5000)
        assert (failed, await cart.get()) == (None, ["later"])
        assert "was not deleted" in str(error)
