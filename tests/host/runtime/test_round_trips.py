"""Counts the store accesses of messages and reminders that wait for one actor."""

import asyncio
from collections import Counter
from typing import Any, ClassVar

import pytest

from callboard.host import Actor, MemoryStore, StoreUnavailableError, method, persistent
from callboard.host.runtime.reminders.queue import KEPT_PAYLOAD_BYTES_MAX
from callboard.host.runtime.transactions.committer import SENDERS_MAX
from callboard.testing import ActorTestCluster

COUNT = 40
SINCE = 10
"""The count begins after this many deliveries, and so leaves out the activation."""


class CountedStore:
    def __init__(self) -> None:
        self.store, self.accesses = MemoryStore(), Counter[str]()

    def __getattr__(self, name: str) -> Any:
        function = getattr(self.store, name)

        async def access(*arguments: Any, **named: Any) -> Any:
            self.accesses[name] += 1
            return await function(*arguments, **named)

        return access


class Inbox(Actor):
    sends_messages = True
    count = persistent(int)
    store: ClassVar[Any]
    samples: ClassVar[list[Counter[str]]]

    @method
    async def send(self, count: int) -> None:
        for _ in range(count):
            await self.context.send(Inbox, "receiver").add()

    @method
    async def remind(self, payload: bytes) -> None:
        for number in range(COUNT):
            await self.context.remind(str(number), due_ms=1000, payload=payload)

    @method
    async def add(self) -> None:
        self.count += 1
        self.samples.append(self.store.accesses.copy())

    async def on_reminder(self, name: str, payload: bytes) -> None:
        await self.add()


@pytest.fixture(autouse=True)
def _reset() -> None:
    Inbox.store, Inbox.samples = CountedStore(), []


async def count_per_delivery(cluster: ActorTestCluster) -> dict[str, int]:
    await cluster.until(lambda: len(Inbox.samples) == COUNT)
    accesses = Inbox.samples[-1] - Inbox.samples[SINCE - 1]
    return {name: each for name, count in accesses.items() if (each := round(count / (COUNT - SINCE)))}


@pytest.mark.parametrize(("hosts", "senders"), [(1, 1), (3, 4)])
async def test_message_in_a_backlog_takes_two(hosts: int, senders: int) -> None:
    async with ActorTestCluster([Inbox], hosts=hosts, store=Inbox.store) as cluster:
        await asyncio.gather(*(cluster.client.actor(Inbox, str(n)).send(COUNT // senders) for n in range(senders)))
        assert await count_per_delivery(cluster) == {"begin_message": 1, "commit": 1}


async def test_receiver_remembers_a_limited_number_of_senders() -> None:
    async with ActorTestCluster([Inbox], store=Inbox.store) as cluster:

        async def count_reads(sender: int) -> int:
            before, delivered = Inbox.store.accesses["load_message"], len(Inbox.samples)
            await cluster.client.actor(Inbox, str(sender)).send(1)
            await cluster.until(lambda: len(Inbox.samples) > delivered)
            return int(Inbox.store.accesses["load_message"] - before)

        assert {await count_reads(sender) for sender in range(SENDERS_MAX + 1)} == {1}
        assert (await count_reads(1), await count_reads(0)) == (0, 1)


async def test_reminder_takes_two() -> None:
    async with ActorTestCluster([Inbox], store=Inbox.store) as cluster:
        await cluster.client.actor(Inbox, "a").remind(bytes(KEPT_PAYLOAD_BYTES_MAX))
        assert await count_per_delivery(cluster) == {"save_reminder": 1, "commit": 1}


async def test_reminders_that_activate_their_actor_are_read_once() -> None:
    """Their attempts are recorded together, before `on_activate` can crash. Each turn then confirms its own."""
    async with ActorTestCluster([Inbox], hosts=2, store=Inbox.store) as cluster:
        await cluster.client.actor(Inbox, "a").remind(b"")
        await cluster.kill(cluster.owner(Inbox, "a"))
        assert await count_per_delivery(cluster) == {"load_reminder": 1, "commit": 1}
        assert Inbox.store.accesses["load_reminder"] <= COUNT


async def test_large_reminder_is_not_kept_in_memory() -> None:
    async with ActorTestCluster([Inbox], store=Inbox.store) as cluster:
        await cluster.client.actor(Inbox, "a").remind(bytes(KEPT_PAYLOAD_BYTES_MAX + 1))
        assert await count_per_delivery(cluster) == {"load_reminder": 1, "save_reminder": 1, "commit": 1}


async def test_lost_response_to_the_first_read_is_no_crash() -> None:
    counts: list[int] = []

    class Lossy(MemoryStore):
        async def update_message(self, row: Any) -> None:  # `begin_message` writes through this too
            await super().update_message(row)
            counts.append(row.unfinished)
            if len(counts) == 1:
                raise StoreUnavailableError("the response was lost")

    class Echo(Actor):
        sends_messages = True
        count = persistent(int)

        @method
        async def begin(self) -> None:
            await self.context.send(Echo, "b").take()

        @method
        async def take(self) -> None:
            self.count += 1

    async with ActorTestCluster([Echo], store=Lossy()) as cluster:
        await cluster.client.actor(Echo, "a").begin()
        await cluster.advance(60_000)
    assert counts == [1, 1]
