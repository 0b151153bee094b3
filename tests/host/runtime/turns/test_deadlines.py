"""A nested call times out in the same way, whichever host runs it."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from callboard.host import Actor, ActorFailedError, method
from callboard.testing import ActorTestCluster

pytestmark = [pytest.mark.virtual_time, pytest.mark.parametrize("is_local", [True, False])]


class Peer(Actor):
    @method
    async def ask(self, other: str) -> None:
        await asyncio.sleep(0.1)
        await self.context.actor(Peer, other).hang()

    @method
    async def listen(self, other: str) -> None:
        async for _ in self.context.actor(Peer, other).stream():
            pass

    @method
    async def hang(self) -> None:
        await asyncio.Event().wait()

    @method
    async def stream(self) -> AsyncIterator[None]:
        await self.hang()
        yield None


def find_peer(cluster: ActorTestCluster, is_local: bool) -> str:
    """Return the id of an actor on the same host as "a", or on another."""
    owner = cluster.client.owner
    return next(each for each in map(str, range(100)) if (owner("Peer", each) == owner("Peer", "a")) == is_local)


async def test_deadlock_error_names_the_blocking_turn(is_local: bool) -> None:
    async with ActorTestCluster([Peer], hosts=2) as cluster:
        other = find_peer(cluster, is_local)
        reverse = asyncio.ensure_future(cluster.client.actor(Peer, other, timeout_ms=20_000).ask("a"))
        with pytest.raises(ActorFailedError, match=rf"NotServedError.*Peer/{other}\.ask"):
            await cluster.client.actor(Peer, "a").ask(other)
        await asyncio.gather(reverse, return_exceptions=True)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["ask", "listen"])
async def test_inner_call_times_out_first(name: str, is_local: bool) -> None:
    async with ActorTestCluster([Peer], hosts=2) as cluster:
        other = find_peer(cluster, is_local)
        with pytest.raises(ActorFailedError, match=rf"OutcomeUnknownError.*Peer/{other}\..* was still running"):
            await getattr(cluster.client.actor(Peer, "a"), name)(other)
