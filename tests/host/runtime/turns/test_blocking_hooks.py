"""Reminders and timers that block in every actor are paused as a whole, and a blocked activation names its cause."""

import asyncio
import inspect
from contextlib import suppress
from typing import ClassVar

import pytest

from callboard.host import ActivationFailedError, Actor, TurnBlockedError, method
from callboard.host.runtime.load.running_step import find_step
from callboard.testing import ActorTestCluster
from callboard.testing.virtual_time import compute

pytestmark = pytest.mark.virtual_time


def block() -> None:
    """Let time pass, and then do what the signal handler does."""
    compute(3_500)
    frame = inspect.currentframe()
    assert frame is not None
    step = find_step(frame)
    assert step is not None
    raise step.interrupt(frame)


class Order(Actor):
    runs: ClassVar[list[str]] = []
    is_down: ClassVar[bool] = True

    async def on_activate(self) -> None:
        if self.context.actor_id == "caught":
            with suppress(TurnBlockedError):
                block()
        elif self.context.actor_id == "wrapped":
            try:
                block()
            except KeyboardInterrupt as error:
                raise RuntimeError("aborted") from error

    async def on_reminder(self, name: str, payload: bytes) -> None:
        self.run(name)

    @method
    async def schedule(self, kind: str, name: str, due_ms: int) -> None:
        if kind == "reminder":
            await self.context.remind(name, due_ms=due_ms)
        else:
            self.context.start_timer(name, lambda: self.run(name), due_ms=due_ms)

    def run(self, name: str) -> None:
        self.runs.append(name)
        if self.is_down and name != "healthy":
            block()


@pytest.fixture(autouse=True)
def reset() -> None:
    Order.runs.clear()
    Order.is_down = True


@pytest.mark.parametrize("name", ["charge", "charge {}"])
@pytest.mark.parametrize("kind", ["reminder", "timer"])
@pytest.mark.slow
async def test_schedules_that_block_for_every_actor_are_paused(kind: str, name: str) -> None:
    async with ActorTestCluster([Order]) as cluster:

        async def schedule(number: int) -> None:
            await asyncio.sleep(number)
            await cluster.client.actor(Order, str(number), timeout_ms=60_000).schedule(kind, name.format(number), 1_000)

        await asyncio.gather(*map(schedule, range(20)))
        await asyncio.sleep(60)
        assert 3 <= len(Order.runs) <= 6
        Order.is_down = False
        await asyncio.sleep(300)
        assert len(Order.runs) >= 20


@pytest.mark.parametrize("kind", ["reminder", "timer"])
async def test_one_bad_name_does_not_pause_another(kind: str) -> None:
    async with ActorTestCluster([Order]) as cluster:
        for number in range(5):
            await cluster.client.actor(Order, str(number)).schedule(kind, "charge", 1_000)
        await cluster.client.actor(Order, "other").schedule(kind, "healthy", 25_000)
        await asyncio.sleep(28)
        assert Order.runs[-1] == "healthy"


@pytest.mark.parametrize("actor_id", ["caught", "wrapped"])
async def test_activation_that_hides_its_interruption_still_reports_it(actor_id: str) -> None:
    async with ActorTestCluster([Order]) as cluster:
        with pytest.raises(ActivationFailedError, match=f"Order/{actor_id}.on_activate blocked"):
            await cluster.client.actor(Order, actor_id).schedule("timer", "healthy", 0)
