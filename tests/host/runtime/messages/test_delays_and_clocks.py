"""Delays that begin while their host does not yet trust a jump of its clock."""

import asyncio
from datetime import timedelta

import pytest

from callboard.host import Actor, method, persistent
from callboard.testing import ActorTestCluster

MINUTE, HOUR = 60_000, 3_600_000


class Stopwatch(Actor):
    sends_messages = True
    elapsed_minutes = persistent(list[float])

    @method
    async def start(self, minutes: int) -> None:
        later = self.context.send(Stopwatch, self.context.actor_id, due=timedelta(minutes=minutes))
        await later.stop(asyncio.get_running_loop().time())

    @method
    async def stop(self, started_s: float) -> None:
        self.elapsed_minutes.append((asyncio.get_running_loop().time() - started_s) / 60)

    @method(read_only=True)
    async def read(self) -> list[float]:
        return self.elapsed_minutes


@pytest.mark.slow
@pytest.mark.parametrize("then", ["persists", "ends", "crashes"])
async def test_a_jump_ahead_does_not_change_a_delay_that_begins_after_it(then: str) -> None:
    async with ActorTestCluster([Stopwatch], hosts=2) as cluster:
        stopwatch, owner = cluster.client.actor(Stopwatch, "s"), cluster.owner(Stopwatch, "s")
        await stopwatch.start(0)
        await cluster.advance(6 * MINUTE)
        for name in cluster.hosts:
            cluster.processes[name].wall_offset_ms = HOUR
        for minutes in (7, 10):
            await stopwatch.start(minutes)
        if then == "ends":
            for name in cluster.hosts:
                cluster.processes[name].wall_offset_ms = 0
        elif then == "crashes":
            await cluster.kill(owner)
        await cluster.advance(11 * MINUTE)
        assert await stopwatch.read() == pytest.approx([0, 7, 10], abs=0.01)
