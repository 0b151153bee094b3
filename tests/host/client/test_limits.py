"""Tests the limits on a client's owner hints and connections."""

import asyncio

import pytest

from callboard.core.state.slot_records import HandoffSettings
from callboard.host import OutcomeUnknownError
from callboard.host.client import invoker
from callboard.host.client.pool import GONE_MS
from callboard.testing import ActorTestCluster
from tests.support.cart import Cart
from tests.support.endless import Endless, start_endless_call


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_the_owner_hint_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(invoker, "HINTS_MAX", 2)
    async with ActorTestCluster([Cart], hosts=1) as cluster:
        cluster.network.cut("client", "replica-1")
        joining = asyncio.ensure_future(cluster.add_host())
        await cluster.advance(2000)
        for number in range(20):
            assert await cluster.client.actor(Cart, str(number)).add() == 1
            assert len(cluster.client._invoker._hints) <= 2
        assert cluster.client._invoker.stats.redirected > 2
        cluster.network.heal("client", "replica-1")
        await joining


@pytest.mark.virtual_time
async def test_call_to_removed_host_times_out() -> None:
    async with ActorTestCluster([Endless], hosts=2) as cluster:
        call, owner = await start_endless_call(cluster), cluster.owner(Endless, "a")
        cluster.processes[owner].freeze()
        tables = cluster.client._invoker.tables
        await cluster.until(lambda: tables.view is not None and len(tables.view.hosts) == 1)
        await cluster.advance(HandoffSettings().leave_ms)
        assert not call.done()
        await cluster.advance(GONE_MS + 10)
        assert isinstance(call.exception(), OutcomeUnknownError)
        await cluster.kill(owner)
