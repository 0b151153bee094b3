"""Tests the limits on unconfirmed saves: commits with an unknown outcome, and changes behind unread stream results."""

from collections.abc import AsyncIterator
from unittest.mock import patch

import pytest

from callboard.host import Actor, ActorKey, CallError, StoreUnavailableError, method, persistent
from callboard.host.common.limits import RuntimeLimits
from callboard.testing import ActorTestCluster
from callboard.testing.virtual_time import settle


class Tickets(Actor):
    last = persistent(int)

    @method
    async def take(self, count: int) -> int:
        self.context.deactivate()
        self.last += count
        return self.last

    @method
    async def each(self) -> AsyncIterator[int]:
        while True:
            self.last += 1
            yield self.last

    @method
    async def up_to(self, most: int) -> AsyncIterator[int]:
        while self.last < most:
            yield self.last + 1
            self.last += 1


@pytest.mark.virtual_time
async def test_host_tracks_only_newest_unresolved_commits() -> None:
    async with ActorTestCluster([Tickets], hosts=1, limits=RuntimeLimits(activations_max=2)) as cluster:
        for name in "abc":
            tickets = cluster.client.actor(Tickets, name)
            await tickets.take(1)
            with patch.object(cluster.store, "commit", side_effect=StoreUnavailableError("no answer")):
                with pytest.raises(CallError, match="no answer"):
                    await tickets.take(1)
                await settle()
        assert [await cluster.client.actor(Tickets, name).take(0) for name in "abcabc"] == [1] * 6
        stored = [await cluster.store.load(ActorKey("default", "Tickets", name), 0) for name in "abc"]
        assert [each.version for each in stored] == [1, 2, 2], "only tracked actors must write once on their next read"


@pytest.mark.virtual_time
async def test_a_stream_saves_only_one_change_ahead_of_its_reader() -> None:
    async with ActorTestCluster([Tickets], hosts=1) as cluster:
        tickets = cluster.client.actor(Tickets, "a")
        stream = tickets.each()
        assert [await anext(stream), await anext(stream)] == [1, 2]
        await cluster.advance(1000)
        await stream.aclose()  # type: ignore[attr-defined]
        assert await tickets.take(1) == 3


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_stream_does_not_commit_past_unread_results() -> None:
    async with ActorTestCluster([Tickets], hosts=1) as cluster:
        tickets = cluster.client.actor(Tickets, "a")
        stream = tickets.up_to(2)
        assert await anext(stream) == 1
        await cluster.advance(1000)
        await stream.aclose()  # type: ignore[attr-defined]
        assert [each async for each in tickets.up_to(3)] == [1, 2, 3]
        assert await tickets.take(0) == 3


@pytest.mark.virtual_time
async def test_abandoned_stream_keeps_unread_messages() -> None:
    class Inbox(Actor):
        messages = persistent(list[int])

        @method
        async def fill(self) -> None:
            self.messages = [1, 2, 3]

        @method
        async def drain(self) -> AsyncIterator[int]:
            for message in self.messages:
                yield message
            self.messages.clear()

    async with ActorTestCluster([Inbox], hosts=1) as cluster:
        inbox = cluster.client.actor(Inbox, "a")
        await inbox.fill()
        async for _ in inbox.drain():
            await cluster.advance(1000)
            break
        assert [[each async for each in inbox.drain()] for _ in range(2)] == [[1, 2, 3], []]
