"""`ActorTestCluster.add_host` starts hosts of another release."""

from enum import Enum

import pytest

from callboard.host import Actor, HostRefusedError, method, persistent
from callboard.testing import ActorTestCluster


def build_release(name: str, sides: str = "BUY SELL") -> type[Actor]:
    side_class = Enum("Side", sides)

    class Book(Actor):
        sides = persistent(list[side_class])

        @method
        async def sell(self) -> str:
            self.sides.append(side_class.SELL)
            return name

    return Book


class Other(Actor):
    @method
    async def ping(self) -> str:
        return "pong"


OLD, NEW = build_release("old"), build_release("new")


async def test_host_keeps_its_classes_when_it_starts_again() -> None:
    async with ActorTestCluster([OLD]) as cluster:
        book = cluster.client.actor(OLD, "a")
        added = await cluster.add_host(actors=[NEW])
        await cluster.stop("host-1")
        assert await book.sell() == "new"
        await cluster.stop(added)
        await cluster.add_host(added)
        assert await book.sell() == "new"
        await cluster.add_host()
        await cluster.stop(added)
        assert await book.sell() == "old"


async def test_release_may_add_and_remove_a_type() -> None:
    async with ActorTestCluster([OLD]) as cluster:
        added = await cluster.add_host(actors=[NEW, Other])
        assert await cluster.client.actor(Other, "a").ping() == "pong"
        await cluster.stop(added)
        await cluster.add_host()
        assert await cluster.client.actor(OLD, "a").sell() == "old"


async def test_refused_release_leaves_the_cluster_as_it_was() -> None:
    async with ActorTestCluster([OLD]) as cluster:
        await cluster.client.actor(OLD, "a").sell()
        with pytest.raises(HostRefusedError, match="SELL"):
            await cluster.add_host("next", actors=[build_release("new", "SELL BUY")])
        await cluster.add_host("next")
        await cluster.stop("host-1")
        assert await cluster.client.actor(OLD, "a").sell() == "old"


async def test_invalid_classes_start_no_host() -> None:
    async with ActorTestCluster([OLD]) as cluster:
        with pytest.raises(ValueError, match="actors is empty"):
            await cluster.add_host(actors=[])
        with pytest.raises(TypeError, match="int"):
            await cluster.add_host(actors=[int])
        assert await cluster.add_host() == "host-2"
