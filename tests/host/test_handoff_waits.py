"""Tests the fixed waits of planned handoffs, on virtual time, where the network and the log add none."""

import asyncio

import pytest

from callboard.host import HostSettings
from callboard.testing import ActorTestCluster
from tests.support.cart import Cart

pytestmark = pytest.mark.virtual_time


@pytest.mark.parametrize("replicas", [1, 3])
async def test_slots_of_a_leaving_host_are_served_at_once(replicas: int) -> None:
    async with ActorTestCluster([Cart], hosts=2, replicas=replicas) as cluster:
        await cluster.advance(3000)
        leaver, began_ms = cluster.owner(Cart, "ada"), cluster.clock.now_ms()
        stopping = asyncio.ensure_future(cluster.stop(leaver))
        await cluster.until(lambda: cluster.owner(Cart, "ada") != leaver)
        await cluster.run(cluster.client.actor(Cart, "ada").add())
        assert cluster.clock.now_ms() - began_ms <= 25
        await stopping


async def test_slots_of_a_joining_host_do_not_wait_for_the_next_tick() -> None:
    ids = [str(number) for number in range(50)]
    async with ActorTestCluster([Cart], hosts=2, replicas=3) as cluster:
        for name in "abc":
            await cluster.advance(1170)
            began_ms, joining = cluster.clock.now_ms(), asyncio.ensure_future(cluster.add_host(name))
            await cluster.until(lambda: any(cluster.owner(Cart, each) == name for each in ids))  # noqa: B023
            moved = next(each for each in ids if cluster.owner(Cart, each) == name)
            await cluster.run(cluster.client.actor(Cart, moved).add())
            assert cluster.clock.now_ms() - began_ms <= 125
            await joining


@pytest.mark.parametrize("hosts", [1, 2])
@pytest.mark.parametrize("after_ms", [0, 1400])
async def test_a_host_without_callers_stops_promptly(hosts: int, after_ms: int) -> None:
    async with ActorTestCluster([Cart], hosts=hosts) as cluster:
        await cluster.advance(after_ms)
        began_ms = cluster.clock.now_ms()
        await cluster.stop("host-1")
        assert cluster.clock.now_ms() - began_ms <= 200


async def test_a_host_with_a_caller_keeps_its_port_open() -> None:
    async with ActorTestCluster([Cart], hosts=2) as cluster:
        await cluster.client.actor(Cart, "ada").add()
        began_ms = cluster.clock.now_ms()
        await cluster.stop(cluster.owner(Cart, "ada"))
        assert cluster.clock.now_ms() - began_ms >= HostSettings().linger_ms
