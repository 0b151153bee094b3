"""A task that outlives its turn cannot change the state, and a write to a reader's copy is never acknowledged."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, aclosing, suppress
from dataclasses import dataclass
from functools import cached_property

import pytest

from callboard.host import Actor, ActorFailedError, CallError, Commit, MemoryStore, method, persistent
from callboard.host.actor.state import Persistent
from callboard.testing import ActorTestCluster

pytestmark = pytest.mark.virtual_time


@dataclass
class Order:
    shipped: int = 0
    notes: int = 0


async def ship(order: Order) -> None:
    await asyncio.sleep(1)
    order.shipped += 1


async def decline() -> None:
    raise ValueError("declined")


class Shop(Actor):
    order = persistent(Order)

    @cached_property
    def index(self) -> dict[str, Order]:
        return {"main": self.order}

    @method
    async def note(self, pause: int = 0) -> Order:
        await asyncio.sleep(pause)
        self.order.notes += 1
        return self.order

    @method
    async def ship_and_wait(self) -> None:
        await asyncio.gather(ship(self.order), ship(self.order))

    @method
    async def ship_and_fail(self) -> None:
        await asyncio.gather(ship(self.order), decline())  # the other task goes on

    @method
    async def ship_later(self) -> None:
        self.task = asyncio.create_task(ship(self.order))

    @method
    async def ship_each(self) -> AsyncGenerator[int]:
        self.index["main"].shipped += 1
        yield self.index["main"].shipped

    @method(interleave=True)
    async def ship_by_timer(self) -> None:
        order = self.order
        self.context.start_timer("ship", lambda: ship(order), due_ms=0)

    @method(interleave=True)
    async def look_up(self) -> Order:
        return self.index["main"]

    @method(interleave=True)
    async def stall(self) -> AsyncGenerator[Order]:
        yield self.order
        await asyncio.sleep(60)


@pytest.mark.parametrize("is_busy", [False, True], ids=["idle", "beside a method"])
@pytest.mark.parametrize("name", ["ship_and_fail", "ship_later"])
async def test_write_of_a_task_that_outlives_its_turn_is_not_stored(
    name: str, is_busy: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async with ActorTestCluster([Shop]) as cluster:
        shop = cluster.client.actor(Shop, "a")
        await shop.note()
        with suppress(ActorFailedError):
            await getattr(shop, name)()
        if is_busy:
            with pytest.raises(ActorFailedError, match="other code has changed the state"):
                await shop.note(pause=2)
        await cluster.advance(2000)
        assert await shop.note() == Order(shipped=0, notes=2)
    assert caplog.text.count("cancelling a background task") == 1


async def test_tasks_that_end_with_their_turn_cost_no_encodings(monkeypatch: pytest.MonkeyPatch) -> None:
    async with ActorTestCluster([Shop]) as cluster:
        shop, pack, packed = cluster.client.actor(Shop, "a"), Persistent.pack, []
        await shop.note()
        monkeypatch.setattr(Persistent, "pack", lambda *arguments: packed.append(None) or pack(*arguments))
        await shop.ship_and_wait()
        assert await shop.note() == Order(shipped=2, notes=2)
        assert len(packed) == 2


async def test_stream_does_not_acknowledge_a_write_to_a_readers_copy() -> None:
    async with ActorTestCluster([Shop]) as cluster:
        shop = cluster.client.actor(Shop, "a")
        await shop.look_up()
        with pytest.raises(ActorFailedError, match="build indexes in on_activate"):
            await anext(shop.ship_each())
        assert [count async for count in shop.ship_each()] == [1]
        assert (await shop.note()).shipped == 1


async def test_timer_that_writes_to_a_readers_copy_fails(caplog: pytest.LogCaptureFixture) -> None:
    async with ActorTestCluster([Shop]) as cluster:
        shop = cluster.client.actor(Shop, "a")
        await shop.ship_by_timer()
        await cluster.advance(2000)
        assert "pass the callback a key" in caplog.text
        assert await shop.note() == Order(shipped=0, notes=1)


async def test_stalled_subscriptions_do_not_hide_a_global_cache() -> None:
    cache = list[Order]()

    class CachingShop(Shop):
        @method(interleave=True)
        async def fill_cache(self) -> None:
            cache.append(self.order)

        @method
        async def ship_cached(self) -> None:
            cache[0].shipped += 1

    async with ActorTestCluster([CachingShop]) as cluster, AsyncExitStack() as streams:
        shop = cluster.client.actor(CachingShop, "a")
        for _ in range(5):
            await anext(await streams.enter_async_context(aclosing(shop.stall())))
            await shop.note()
        await shop.fill_cache()
        with pytest.raises(ActorFailedError, match="in an attribute or a cache"):
            await shop.ship_cached()


class IndexedShop(Shop):
    async def on_activate(self) -> None:
        assert self.index

    @method
    async def note_and_fail(self) -> None:
        self.order.notes += 1
        raise ValueError("declined")

    @method(interleave=True)
    async def ship_beside(self) -> None:
        await ship(self.index["main"])

    @method(interleave=True)
    async def read_later(self) -> Order:
        await asyncio.sleep(2)
        return self.order


@pytest.mark.parametrize("cause", ["note_and_fail", "ship_beside"])
async def test_write_through_an_index_fails_while_the_activation_ends(cause: str) -> None:
    async with ActorTestCluster([IndexedShop]) as cluster:
        shop = cluster.client.actor(IndexedShop, "a")
        await shop.note()
        calls = asyncio.gather(shop.read_later(), shop.ship_beside(), return_exceptions=True)
        await cluster.advance(100)
        late = asyncio.ensure_future(shop.ship_beside())
        await cluster.advance(100)
        with pytest.raises(ActorFailedError):
            await getattr(shop, cause)()
        with pytest.raises(ActorFailedError, match="can only read it"):
            await late
        innocent, guilty = await calls
        assert (innocent, type(guilty)) == (Order(notes=1), ActorFailedError)


class StreamingShop(IndexedShop):
    batch_turns = True

    @method(interleave=True)
    async def ship_after_first(self) -> AsyncGenerator[None]:
        yield
        await ship(self.index["main"])
        yield

    @method(interleave=True)
    async def tick(self) -> AsyncGenerator[int]:
        for _ in range(4):
            yield self.order.notes
            await asyncio.sleep(1)

    @method
    async def note_slowly(self) -> None:
        for _ in range(3):
            self.order.notes += 1
            await asyncio.sleep(1)

    @method
    async def ship_by_callback(self) -> None:
        asyncio.get_running_loop().call_later(1, setattr, self.order, "shipped", 1)
        self.order.notes += 1
        await asyncio.sleep(0.9)  # the callback runs during the commit

    @method
    async def count(self) -> int:
        return self.order.shipped


@pytest.mark.parametrize("is_busy", [False, True], ids=["idle", "beside a method"])
async def test_subscription_fails_if_it_writes_through_an_index_after_its_first_result(
    is_busy: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async with ActorTestCluster([StreamingShop]) as cluster:
        shop = cluster.client.actor(StreamingShop, "a")
        async with aclosing(shop.ship_after_first()) as stream:
            await anext(stream)
            if is_busy:
                with pytest.raises(ActorFailedError, match="other code has changed the state"):
                    await shop.note(pause=2)
            with pytest.raises(CallError, match="can only read it"):
                await anext(stream)
        assert await shop.note() == Order(notes=1)
    assert "can only read it" in caplog.text


async def test_subscriptions_beside_an_index_share_encodings_and_are_not_blamed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def collect(stream: AsyncGenerator[int]) -> list[int]:
        return [each async for each in stream]

    pack, packed = Persistent.pack, []
    monkeypatch.setattr(Persistent, "pack", lambda *arguments: packed.append(None) or pack(*arguments))
    async with ActorTestCluster([StreamingShop]) as cluster:
        shop = cluster.client.actor(StreamingShop, "a")
        results = asyncio.gather(*(collect(shop.tick()) for _ in range(50)))
        await cluster.advance(500)
        packed.clear()
        await shop.note_slowly()
        assert await results == [[0, 0, 0, 0]] * 50
        assert len(packed) < 3 * 50, "fewer than one for each result"
        assert (await shop.note()).notes == 4


async def test_batch_does_not_store_a_change_from_outside_a_turn() -> None:
    class SlowStore(MemoryStore):
        async def commit(self, commit: Commit) -> int:
            await asyncio.sleep(0.5)
            return await super().commit(commit)

    async with ActorTestCluster([StreamingShop], store=SlowStore()) as cluster:
        shop = cluster.client.actor(StreamingShop, "a")
        await shop.look_up()
        shipping = asyncio.ensure_future(shop.ship_by_callback())
        await cluster.advance(500)
        assert await asyncio.gather(shop.count(), shop.count(), shipping) == [0, 0, None]
