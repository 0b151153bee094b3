"""Tests the backoff of keys whose function crashes its host."""

import asyncio

import pytest

from callboard.host import ActorKey, MemoryStore, OwnedKey, ReminderSettings, owned
from callboard.host.runtime.owned.crashes import CrashBackoff
from callboard.system import System
from callboard.testing import ActorTestCluster

pytestmark = pytest.mark.virtual_time


@pytest.mark.slow
async def test_normal_return_resets_the_crash_count() -> None:
    starts, now = asyncio.Queue[float](), asyncio.get_running_loop().time

    @owned("Poller", keys=["inbox"])
    async def poll(key: OwnedKey) -> None:
        starts.put_nowait(now())
        await asyncio.sleep(5)

    async with ActorTestCluster([poll], hosts=2) as cluster:
        for _ in range(3):
            await starts.get()
            crashed_s, host = await starts.get(), cluster.owner(poll, "inbox")
            await cluster.kill(host)
            assert await starts.get() - crashed_s < 15
            await cluster.add_host(host)


async def test_crash_backoff_is_capped_at_five_minutes() -> None:
    crashes, key = CrashBackoff(MemoryStore(), System(), ReminderSettings()), ActorKey("shop", "Poller", "inbox")
    for fence in range(1, 10):
        await crashes.record_start(key, fence, has_waited=True)
    assert 0 < await crashes.record_start(key, 10, has_waited=False) <= 300_000
