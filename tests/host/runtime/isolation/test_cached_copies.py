"""Whoever changes a reader's copy of the state fails, however it has reached that copy, and nobody else does."""

import asyncio
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing, suppress

import pytest

from callboard.host import Actor, ActorFailedError, CallError, method, persistent
from callboard.testing import ActorTestCluster

pytestmark = pytest.mark.virtual_time

REMEDY = "make it in a method without `interleave=True`"
CACHE: list[list[str]] = []


@pytest.fixture(autouse=True)
def empty_cache() -> Iterator[None]:
    yield
    CACHE.clear()


class Cart(Actor):
    reentrant = True
    items = persistent(list[str])

    async def apply(self, steps: list[str]) -> AsyncGenerator[int]:
        held: list[str] = []
        for step in steps:
            match step:
                case "add":
                    self.items.append("item")
                case "hold":
                    held = self.items
                case "add to held":
                    held.append("item")
                case "cache":
                    CACHE.append(self.items)
                case "add to cached":
                    CACHE[-1].append("item")
                case "index":
                    self.index = self.items
                case "add to index":
                    self.index.append("item")
                case "call back":
                    await self.context.actor(Cart, "a").write(["add to cached"])
                    CACHE.append(["acknowledged"])
                case "wait":
                    await asyncio.sleep(1)
                case _:
                    yield len(held)

    @method
    async def write(self, steps: list[str]) -> None:
        async for _ in self.apply(steps):
            pass

    @method(interleave=True)
    async def read(self, steps: list[str]) -> None:
        await self.write(steps)

    @method(interleave=True)
    async def follow(self, steps: list[str]) -> AsyncGenerator[int]:
        async with aclosing(self.apply(steps)) as results:
            async for result in results:
                yield result


async def count_results(cart: Cart, steps: list[str]) -> int:
    """Return how many results a subscription sends before it fails."""
    results, count = cart.follow(steps), 0
    try:
        while True:
            await anext(results)
            count += 1
    except ActorFailedError as error:
        failure = str(error)
    assert REMEDY in failure
    return count


@pytest.mark.parametrize("then", [[], ["wait"]], ids=["ended", "running"])
@pytest.mark.parametrize("author", ["method", "subscription", "writer"])
async def test_change_through_another_readers_copy_fails(author: str, then: list[str]) -> None:
    async with ActorTestCluster([Cart]) as cluster:
        cart = cluster.client.actor(Cart, "a")
        caching = asyncio.ensure_future(cart.read(["cache", *then]))
        await cluster.advance(500)
        if author == "subscription":
            assert await count_results(cart, ["add to cached", "yield"]) == 0
        else:
            with pytest.raises(ActorFailedError, match="StateError"):
                await (cart.read if author == "method" else cart.write)(["add to cached"])
        with suppress(CallError):
            await caching


@pytest.mark.parametrize("idle_results", [1, 20])
@pytest.mark.parametrize("is_outdated", [False, True])
async def test_subscription_that_changes_a_variable_after_a_result_fails(idle_results: int, is_outdated: bool) -> None:
    async with ActorTestCluster([Cart]) as cluster:
        cart = cluster.client.actor(Cart, "a")
        steps = ["hold", *["yield"] * idle_results, "wait", *["cache"] * is_outdated, "add to held", "yield"]
        counting = asyncio.ensure_future(count_results(cart, steps))
        await cluster.advance(500)
        if is_outdated:
            await cart.write(["add"])
        assert await counting == idle_results


@pytest.mark.parametrize("name", ["read", "write"])
async def test_second_change_of_a_cached_copy_fails_too(name: str) -> None:
    async with ActorTestCluster([Cart]) as cluster:
        cart = cluster.client.actor(Cart, "a")
        with pytest.raises(ActorFailedError):
            await cart.read(["cache", "add"])
        await cart.read(["hold"])
        with pytest.raises(ActorFailedError, match="StateError"):
            await getattr(cart, name)(["add to cached"])


async def test_change_through_the_newest_of_many_cached_copies_fails() -> None:
    async with ActorTestCluster([Cart]) as cluster:
        cart = cluster.client.actor(Cart, "a")
        for _ in range(10):
            await cart.read(["cache"])
            await cart.write(["add"])
        with pytest.raises(ActorFailedError, match="StateError"):
            await cart.write(["add to cached"])


@pytest.mark.parametrize("steps", [["add", "wait"], ["hold", "add to held", "wait"]])
@pytest.mark.parametrize("name", ["read", "write"])
async def test_call_beside_a_reader_that_changes_its_own_copy_succeeds(name: str, steps: list[str]) -> None:
    async with ActorTestCluster([Cart]) as cluster:
        cart = cluster.client.actor(Cart, "a")
        innocent = asyncio.ensure_future(getattr(cart, name)(["hold", "wait", *["add"] * (name == "write")]))
        await cluster.advance(500)
        with pytest.raises(ActorFailedError, match=REMEDY):
            await cart.read(steps)
        await innocent


async def test_subscription_that_writes_through_the_index_of_a_running_writer_fails() -> None:
    async with ActorTestCluster([Cart]) as cluster:
        cart = cluster.client.actor(Cart, "a")
        async with aclosing(cart.follow(["yield", "wait", "add to index", "yield"])) as results:
            await anext(results)
            await cluster.advance(500)
            writing = asyncio.ensure_future(cart.write(["index", "wait"]))
            with pytest.raises(CallError, match=REMEDY):
                await anext(results)
        with pytest.raises(ActorFailedError):
            await writing


async def test_reentrant_call_fails_once_its_index_refers_to_undone_objects() -> None:
    async with ActorTestCluster([Cart]) as cluster:
        cart = cluster.client.actor(Cart, "a")
        outer = asyncio.ensure_future(cart.write(["cache", "wait", "call back"]))
        await cluster.advance(500)
        with pytest.raises(ActorFailedError, match=REMEDY):
            await cart.read(["add to cached"])
        with pytest.raises(ActorFailedError):
            await outer
        assert ["acknowledged"] not in CACHE


async def test_reentrant_call_that_cannot_write_fails_for_changing_a_copy() -> None:
    async with ActorTestCluster([Cart]) as cluster:
        cart = cluster.client.actor(Cart, "a")
        await cart.read(["cache"])
        with pytest.raises(ActorFailedError, match="a change through that cannot be stored"):
            await cart.write(["add", "call back"])
        assert ["acknowledged"] not in CACHE
