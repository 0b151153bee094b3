"""The timer that removes an actor's receipts is not one of its own, and does not postpone its eviction."""

from datetime import timedelta

import pytest

from callboard.host import Actor, DeactivationReason, method, persistent
from callboard.host.runtime.activations.evictor import ACTIVATION_BYTES
from callboard.testing import ActorTestCluster
from callboard.testing import cluster as cluster_module
from callboard.util.memory import MemoryUsage


async def test_actor_with_receipts_goes_before_one_with_a_timer(monkeypatch: pytest.MonkeyPatch) -> None:
    ended: list[str] = []
    usages: list[MemoryUsage] = []
    monkeypatch.setattr(cluster_module, "read_resource_limits", lambda: usages)

    class Account(Actor):
        cents = persistent(int)

        @method(idempotent=timedelta(hours=1))
        async def deposit(self) -> None:
            self.cents += 1

        @method
        async def start_timer(self) -> None:
            self.context.start_timer("tick", lambda: None, due_ms=60_000)

        async def on_deactivate(self, reason: DeactivationReason) -> None:
            ended.append(self.context.actor_id)

    async with ActorTestCluster([Account], hosts=1) as cluster:
        await cluster.client.actor(Account, "timer").start_timer()
        await cluster.client.actor(Account, "receipts").deposit()
        limit = 10 * ACTIVATION_BYTES
        usages.append(MemoryUsage("pod", limit, limit * 8 // 10 + ACTIVATION_BYTES // 2, 0))
        await cluster.advance(3_000)
        assert ended == ["receipts"]
