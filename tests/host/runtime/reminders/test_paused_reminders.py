"""A reminder that waits for the pause of a blocking request has not run, so it counts no attempt and no crash."""

import inspect
from collections import Counter

import pytest

from callboard.host import Actor, MemoryStore, method
from callboard.host.runtime.load.running_step import find_step
from callboard.host.stores.base import Reminder
from callboard.testing import ActorTestCluster
from callboard.testing.virtual_time import compute

pytestmark = pytest.mark.virtual_time


class RecordingStore(MemoryStore):
    """Remembers the last reminder that a host has saved by itself, as it does to record an attempt."""

    last: Reminder

    async def save_reminder(self, reminder: Reminder, *, fence: int, replaces: str | None = None) -> bool:
        self.last = reminder
        return await super().save_reminder(reminder, fence=fence, replaces=replaces)


@pytest.mark.parametrize("place", ["on_reminder", "on_activate"])
async def test_waiting_for_a_pause_is_not_an_attempt(place: str) -> None:
    blocking: set[str] = set()
    runs = Counter[str]()

    def run(where: str) -> None:
        """If this place blocks, let time pass, and then do what the signal handler does."""
        runs[where] += 1
        if where in blocking:
            compute(3_500)
            frame = inspect.currentframe()
            assert frame is not None
            step = find_step(frame)
            assert step is not None
            raise step.interrupt(frame)

    class Job(Actor):
        async def on_activate(self) -> None:
            run("on_activate")

        async def on_reminder(self, name: str, payload: bytes) -> None:
            run("on_reminder")

        @method
        async def start(self) -> None:
            await self.context.remind("work", due_ms=1_000)
            self.context.deactivate()

    store = RecordingStore()
    async with ActorTestCluster([Job], store=store) as cluster:
        await cluster.client.actor(Job, "a").start()
        runs.clear()
        blocking.add(place)
        await cluster.advance(30_000)
        assert runs[place] == 2
        assert (store.last.attempts, store.last.unfinished) == (2, 0)

        blocking.clear()
        runs.clear()
        await cluster.advance(30_000)
        assert runs["on_reminder"] == 1
