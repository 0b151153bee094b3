"""Tests that interleaving calls neither deadlock with deactivation nor keep an unsavable state in memory."""

import asyncio
from typing import Any

import pytest

from callboard.host import Actor, ActorFailedError, method, persistent
from callboard.testing import ActorTestCluster


class Tally(Actor):
    state = persistent(dict[str, Any])

    @method
    async def add(self) -> int:
        count: int = self.state.get("count", 0) + 1
        await asyncio.sleep(0.4)  # overlapping turns would lose an update
        self.state["count"] = count
        return count

    @method(interleave=True)
    async def add_later(self, hops: int = 0) -> int:
        await asyncio.sleep(1)
        own = self.context.actor(Tally, self.context.actor_id)
        return await (own.add_later(hops - 1) if hops else own.add())

    @method
    async def end(self, deletes: bool, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        if deletes:
            await self.context.delete()
        else:
            self.context.deactivate()

    @method(interleave=True)
    async def poll(self) -> list[str]:
        await asyncio.sleep(1.5)
        return list(self.state)

    @method
    async def spoil(self, oversized: bool) -> None:
        self.state["bad"] = bytes(2**24 + 1) if oversized else object()


@pytest.mark.slow
@pytest.mark.parametrize("hops", [0, 1])
@pytest.mark.parametrize("period_ms", [350, 700])
async def test_interleaved_self_calls_do_not_block_move(period_ms: int, hops: int) -> None:
    async with ActorTestCluster([Tally], hosts=2) as cluster:
        tally, calls = cluster.client.actor(Tally, "a"), list[asyncio.Task[int]]()
        for number in range(30):
            calls.append(asyncio.ensure_future(tally.add_later(hops)))
            await cluster.advance(period_ms)
            if number == 5:
                stop = asyncio.ensure_future(cluster.stop(cluster.owner(Tally, "a")))
        assert stop.done()
        assert sorted(await asyncio.gather(*calls)) == list(range(1, 31))


@pytest.mark.parametrize("deletes", [False, True])
@pytest.mark.parametrize("delay_s", [0, 2], ids=["arrives later", "queued"])
async def test_self_call_during_deactivation_does_not_deadlock(*, deletes: bool, delay_s: float) -> None:
    async with ActorTestCluster([Tally]) as cluster:
        tally = cluster.client.actor(Tally, "a")
        call = asyncio.ensure_future(tally.add_later())
        await cluster.advance(500)
        await tally.end(deletes, delay_s)
        if deletes:
            with pytest.raises(ActorFailedError, match="ReentrancyError"):
                await call
        else:
            assert await call == 1
        assert await tally.add() == (1 if deletes else 2)


@pytest.mark.slow
@pytest.mark.parametrize("oversized", [False, True])
async def test_unsavable_state_fails_no_other_call(*, oversized: bool) -> None:
    async with ActorTestCluster([Tally]) as cluster:
        tally, polls = cluster.client.actor(Tally, "a"), list[asyncio.Task[list[str]]]()
        await tally.add()
        for number in range(4):
            polls.append(asyncio.ensure_future(tally.poll()))
            await cluster.advance(1000)
            if number == 0:
                with pytest.raises(ActorFailedError):
                    await tally.spoil(oversized)
        assert await asyncio.gather(*polls) == [["count"]] * 4
