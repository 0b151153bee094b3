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
    async def read(self) -> None: ...

    async def poll(self, address: str) -> None:
        """Block on a bad address, and then do what the signal handler does."""
        await asyncio.sleep(0.1)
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
