"""An actor whose turn never finishes."""

import asyncio

from callboard.host import Actor, method
from callboard.testing import ActorTestCluster

HOUR_MS = 3_600_000


class Endless(Actor):
    @method
    async def work(self) -> None:
        await asyncio.Event().wait()


async def start_endless_call(cluster: ActorTestCluster, actor_id: str = "a") -> asyncio.Task[None]:
    """Start a call that never returns, and wait until its turn is running."""
    call = asyncio.ensure_future(cluster.client.actor(Endless, actor_id, timeout_ms=HOUR_MS).work())
    await cluster.advance(1000)
    return call
