"""Tests the timestamps that an actor gets from its context."""

import sys
from datetime import datetime

from freezegun import freeze_time

from callboard.host import Actor, method, persistent
from callboard.testing import ActorTestCluster


class Diary(Actor):
    times = persistent(list[datetime])

    @method
    async def write(self) -> list[datetime]:
        self.times.append(self.context.now())
        await self.context.remind("write", due_ms=1000)
        return self.times

    async def on_reminder(self, name: str, payload: bytes) -> None:
        self.times.append(self.context.due)


async def test_times_can_be_stored_under_freezegun() -> None:
    # freezegun reads every attribute of every module, which would trigger the lazy imports of other tests' libraries.
    others = [name for name in sys.modules if not "callboard".startswith(name.partition(".")[0])]
    with freeze_time("2030-01-01", ignore=others):
        async with ActorTestCluster([Diary]) as cluster:
            diary = cluster.client.actor(Diary, "a")
            await diary.write()
            await cluster.advance(2000)
            first, due, last = await diary.write()
    assert first < due < last
