"""A deletion never discards a change that another turn then acknowledges."""

import asyncio

import pytest

from callboard.host import Actor, method, persistent
from callboard.testing import ActorTestCluster

pytestmark = pytest.mark.virtual_time


class Cart(Actor):
    items = persistent(list[str])

    @method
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

    @method
    async def check_out(self) -> None:
        self.items.append("receipt")
        await self.context.delete()

    @method(interleave=True)
    async def remind(self, before_s: float, after_s: float) -> None:
        await asyncio.sleep(before_s)
        await self.context.remind("later", due_ms=1000)
        await asyncio.sleep(after_s)

    async def on_reminder(self, name: str, payload: bytes) -> None:
        self.items.append(name)

    @method(interleave=True)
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


async def test_read_only_turn_succeeds_despite_concurrent_delete() -> None:
    async with ActorTestCluster([Cart]) as cluster:
        cart = cluster.client.actor(Cart, "a")
        await asyncio.gather(cart.get(1), cart.check_out())


@pytest.mark.parametrize(("before_s", "after_s"), [(0, 0.5), (0.3, 0.2), (0.5, 0)])
async def test_reminder_that_would_follow_a_deletion_fails(before_s: float, after_s: float) -> None:
    async with ActorTestCluster([Cart]) as cluster:
        cart = cluster.client.actor(Cart, "a")
        calls = cart.remind(before_s, after_s), cart.delete_if_empty(0.2, 0.2)
        failed, deleted = await asyncio.gather(*calls, return_exceptions=True)
        await cluster.advance(5000)
        assert "deleted" in str(failed)
        assert (deleted, await cart.get()) == (None, [])


class Session(Actor):
    reentrant = sends_messages = True
    visits = persistent(int)

    @method
    async def visit(self) -> int:
        self.visits += 1
        return self.visits

    @method
    async def send_expiry(self, actor_id: str, saves: bool) -> None:
        await self.context.send(Session, actor_id).expire(saves)

    @method
    async def expire(self, saves: bool) -> None:
        await self.context.actor(Session, self.context.actor_id, idempotency_key=None).delete(saves)

    @method
    async def delete(self, saves: bool) -> None:
        await self.context.delete()
        if saves:
            await self.context.save_state()


@pytest.mark.parametrize("saves", [False, True])
async def test_message_cannot_delete_its_receiver_through_a_call(saves: bool, caplog: pytest.LogCaptureFixture) -> None:
    """The message would stay in the store, and each retry would delete the actor again."""
    async with ActorTestCluster([Session]) as cluster:
        session = cluster.client.actor(Session, "a")
        await session.visit()
        await cluster.client.actor(Session, "sender").send_expiry("a", saves)
        for visits in (2, 3):
            await cluster.advance(5000)
            assert await session.visit() == visits
        assert "call `delete` in the message's own method" in caplog.text
        await session.expire(saves)  # a call may do so
        assert await session.visit() == 1
