"""What a turn's leftover task starts during that turn's commit depends on the commit, like the turn's own starts."""

import asyncio
from typing import override

import pytest

from callboard.host import Actor, MemoryStore, method, persistent
from callboard.host.common.errors import StoreLimitError
from callboard.host.stores.base import Commit
from callboard.testing import ActorTestCluster

pytestmark = pytest.mark.virtual_time


class RefusingStore(MemoryStore):
    """Delays each commit that delivers a message, and refuses the first one."""

    deliveries = 0

    @override
    async def commit(self, commit: Commit) -> int:
        if commit.delivered:
            self.deliveries += 1
            await asyncio.sleep(0.5)
            if self.deliveries == 1:
                raise StoreLimitError("the commit is too large")
        return await super().commit(commit)


class Order(Actor):
    sends_messages = True
    payments: int

    @method
    async def place(self, how: str, wait_s: float) -> None:
        await self.context.send(type(self), "17").settle(how, wait_s)

    @method
    async def settle(self, how: str, wait_s: float) -> None:
        self.leftover = asyncio.create_task(self.start(how, wait_s))

    async def start(self, how: str, wait_s: float) -> None:
        await asyncio.sleep(wait_s)
        if how == "task":
            self.context.start_task(self.pay())
        else:
            self.context.start_timer("pay", self.pay, due_ms=0)

    async def pay(self) -> None:
        Order.payments += 1


class PipelinedOrder(Order):
    pipeline_turns = True
    number = persistent(int)


@pytest.mark.parametrize("kind", [Order, PipelinedOrder])
@pytest.mark.parametrize("how", ["task", "timer"])
async def test_start_during_a_commit_counts_only_if_that_succeeds(kind: type[Order], how: str) -> None:
    Order.payments, store = 0, RefusingStore()
    async with ActorTestCluster([kind], store=store) as cluster:
        await cluster.client.actor(kind, "shop").place(how, 0.1)
        await cluster.advance(10_000)
    assert (store.deliveries, Order.payments) == (2, 1)


async def test_task_that_is_started_after_the_commit_begins_immediately() -> None:
    Order.payments = 0
    async with ActorTestCluster([Order]) as cluster:
        await cluster.client.actor(Order, "17").settle("task", 0.1)
        await cluster.advance(200)
        assert Order.payments == 1
