"""Tests that idle actors cost the garbage collector little, and that it still frees their cycles."""

import asyncio
import gc
import weakref
from typing import Any, ClassVar

import pytest

from callboard.host import Actor, method, persistent
from callboard.host.runtime.activations import untracked
from callboard.testing import ActorTestCluster

ACTORS = 200


class Looped(Actor):
    """Each instance is in a cycle through the runtime's objects, and in one of its own."""

    idle_timeout_ms = 60_000
    count = persistent(int)
    instances: ClassVar[weakref.WeakSet[Looped]] = weakref.WeakSet()

    async def on_activate(self) -> None:
        context: Any = self.context
        context.owner = self.itself = self
        self.instances.add(self)

    @method
    async def add(self) -> int:
        self.count += 1
        return self.count


class Plain(Actor):
    count = persistent(int)

    @method
    async def add(self) -> int:
        self.count += 1
        return self.count


@pytest.fixture(autouse=True)
def few_tracked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(untracked, "TRACKED_MAX", 2)
    Looped.instances.clear()


async def call_each(cluster: ActorTestCluster, kind: type[Plain | Looped], numbers: range) -> set[int]:
    return set(await asyncio.gather(*(cluster.client.actor(kind, str(each)).add() for each in numbers)))


def count_tracked() -> int:
    gc.collect()
    return len(gc.get_objects())


@pytest.mark.virtual_time
@pytest.mark.slow
async def test_idle_actor_has_few_tracked_objects() -> None:
    async with ActorTestCluster([Plain], slot_bits=4) as cluster:
        await call_each(cluster, Plain, range(ACTORS))
        before = count_tracked()
        for count in (1, 2):
            assert await call_each(cluster, Plain, range(ACTORS, 2 * ACTORS)) == {count}
        await cluster.advance(100)
        # The actor, its attributes, its value's cell, and its record in the memory store.
        assert (count_tracked() - before) / ACTORS < 5


@pytest.mark.virtual_time
@pytest.mark.slow
async def test_cycles_are_freed_after_deactivation() -> None:
    async with ActorTestCluster([Looped], slot_bits=4) as cluster:
        await call_each(cluster, Looped, range(10))
        gc.collect()
        assert await call_each(cluster, Looped, range(10)) == {2}
        assert len(Looped.instances) == 10
        await cluster.advance(2 * Looped.idle_timeout_ms)
        gc.collect()
        assert not Looped.instances


def test_parts_of_an_abandoned_host_are_tracked_again() -> None:
    async def run(kind: type[Plain | Looped]) -> list[Looped]:
        async with ActorTestCluster([kind], slot_bits=4) as cluster:
            await call_each(cluster, kind, range(10))
            await cluster.kill("host-1")
            return list(Looped.instances)

    actors = asyncio.run(run(Looped))
    assert sum(gc.is_tracked(each.context) for each in actors) == untracked.TRACKED_MAX
    asyncio.run(run(Plain))
    assert all(gc.is_tracked(each.context) for each in actors)
