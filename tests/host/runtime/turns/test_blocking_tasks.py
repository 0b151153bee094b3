"""A task that blocks the event loop after its turn has ended counts against the request that has started it."""

import asyncio
import inspect
from contextlib import suppress
from typing import ClassVar

import pytest

from callboard.host import Actor, BusyError, method
from callboard.host.runtime.load.running_step import find_step
from callboard.testing import ActorTestCluster
from callboard.testing.virtual_time import compute

pytestmark = pytest.mark.virtual_time


class Poller(Actor):
    errors: ClassVar[list[str]] = []

    async def on_activate(self) -> None:
        if self.context.actor_id == "eager":
            self.context.start_task(self.poll("bad"))

    @method
    async def start(self, address: str) -> None:
        self.context.start_task(self.poll(address))

    @method
    async def start_later(self) -> None:
        self.context.start_task(self.poll("bad", 2))

    @method
    async def read(self) -> None: ...

    async def poll(self, address: str, delay_s: float = 0.1) -> None:
        """Block on a bad address, and then do what the signal handler does."""
        await asyncio.sleep(delay_s)
        if address == "bad":
            compute(3_500)
            frame = inspect.currentframe()
            assert frame is not None
            step = find_step(frame)
            assert step is not None
            error = step.interrupt(frame)
            self.errors.append(str(error))
            raise error


@pytest.fixture(autouse=True)
def reset() -> None:
    Poller.errors.clear()


async def test_task_of_on_activate_pauses_the_activation() -> None:
    async with ActorTestCluster([Poller]) as cluster:
        poller = cluster.client.actor(Poller, "eager")
        for _ in range(4):
            with suppress(BusyError):
                await poller.read()
            await cluster.advance(5_000)
        assert len(Poller.errors) == 2
        assert all("Poller/eager.on_activate blocked" in each for each in Poller.errors)
        with pytest.raises(BusyError, match="on_activate of Poller/eager"):
            await poller.start("good")


async def test_task_of_a_method_pauses_it_for_those_arguments() -> None:
    async with ActorTestCluster([Poller]) as cluster:
        poller = cluster.client.actor(Poller, "a")
        for _ in range(2):
            await poller.start("bad")
            await cluster.advance(8_000)
        with pytest.raises(BusyError, match="start of Poller/a has blocked the event loop 2 times"):
            await poller.start("bad")
        await poller.start("good")
        await poller.read()
        assert len(Poller.errors) == 2


async def test_tasks_that_block_in_every_actor_stay_paused() -> None:
    async with ActorTestCluster([Poller]) as cluster:

        async def start(number: int) -> None:
            await asyncio.sleep(number)
            with suppress(BusyError):
                await cluster.client.actor(Poller, str(number)).start_later()

        calls = asyncio.gather(*map(start, range(200)))
        await cluster.advance(80_000)
        before = len(Poller.errors)
        await calls
        assert len(Poller.errors) - before == 1  # the trial after the second pause, which has doubled


async def test_task_that_does_not_block_resets_the_count_and_ends_the_pause() -> None:
    async with ActorTestCluster([Poller]) as cluster:

        async def start(actor_id: str, address: str) -> None:
            await cluster.client.actor(Poller, actor_id).start(address)
            await cluster.advance(8_000)

        for actor_id in "abcd":
            await start(actor_id, "bad")
            await start("healthy", "good")
        for actor_id in "efg":
            await start(actor_id, "bad")
        with pytest.raises(BusyError, match="for 3 different actors"):
            await start("healthy", "good")
        await cluster.advance(30_000)
        await start("healthy", "good")
        await asyncio.gather(*(start(actor_id, "good") for actor_id in "abc"))
