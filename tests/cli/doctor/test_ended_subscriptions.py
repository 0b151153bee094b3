"""Tests that a subscription which ends with its activation is not a failed call, for `callboard doctor` and alerts."""

import asyncio
from collections.abc import AsyncGenerator

import pytest

from callboard.host import Actor, CallError, OutcomeUnknownError, method
from callboard.testing import ActorTestCluster

pytestmark = pytest.mark.virtual_time


class Room(Actor):
    @method(interleave=True)
    async def follow(self, greets: bool) -> AsyncGenerator[int]:
        if greets:
            yield 0
        await asyncio.Event().wait()

    @method
    async def close(self) -> None:
        self.context.deactivate()


@pytest.mark.parametrize("ending", ["move", "stop", "deactivate"])
async def test_subscription_that_ends_with_its_activation_has_not_failed(ending):
    async with ActorTestCluster([Room], hosts=2, slot_bits=4) as cluster:
        room = cluster.client.actor(Room, "a")
        subscription = room.follow(True)
        await anext(subscription)
        owner = cluster.owner(Room, "a")
        health = cluster.hosts[owner]._health
        endings = {"move": lambda: cluster.move(Room, "a"), "stop": lambda: cluster.stop(owner)}
        await endings.get(ending, room.close)()
        with pytest.raises(OutcomeUnknownError):
            await anext(subscription)
        assert list(health.report().failed) == []


async def test_subscription_without_a_first_result_has_failed():
    async with ActorTestCluster([Room], slot_bits=4) as cluster:
        with pytest.raises(CallError):
            await anext(cluster.client.actor(Room, "a").follow(False))
        await cluster.advance(1000)
        assert [each.reason for each in cluster.hosts["host-1"]._health.report().failed] == ["cancelled"]
