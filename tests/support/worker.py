"""Actors whose turns and hooks a test can block, on a single host."""

import asyncio
from typing import ClassVar

from callboard.host import Actor, ActorKey, DeactivationReason, method
from callboard.host.common.limits import RuntimeLimits
from callboard.testing import settle
from tests.support.leaks import at_end
from tests.support.single_host import SETTINGS, SingleHost

KEY = ActorKey("default", "Worker", "a")
LATE_MS = SETTINGS.lease_ms + 1


class Worker(Actor):
    """An actor whose turns block on named events, which the test sets with `unblock`."""

    mailbox_max = 3
    blockers: ClassVar[dict[str, asyncio.Event]] = {}
    log: ClassVar[list[str]] = []
    inside: ClassVar[set[str]] = set()
    host: ClassVar[SingleHost]
    slow_ends: ClassVar[bool] = False

    async def on_deactivate(self, reason: DeactivationReason) -> None:
        Worker.log.append(f"{reason.value} begins")
        if Worker.slow_ends:
            await self._block_on("end")
        Worker.log.append(reason.value)

    async def _block_on(self, name: str) -> None:
        await Worker.blockers.setdefault(name, asyncio.Event()).wait()

    @method
    async def work(self, door: str) -> str:
        """Block until the event named `door` is set."""
        me = self.context.actor_id
        assert me not in Worker.inside, "two turns ran concurrently"
        Worker.inside.add(me)
        try:
            await self._block_on(door)
        finally:
            Worker.inside.discard(me)
        return door

    @method
    async def quick(self) -> str:
        me = self.context.actor_id
        assert me not in Worker.inside, "two turns ran concurrently"
        return "quick"

    @method
    async def stubborn(self, *, saves: bool = False, fails: bool = False) -> str:
        """Ignore cancellation until the event "late" is set."""
        door = Worker.blockers.setdefault("late", asyncio.Event())
        while not door.is_set():
            try:
                await door.wait()
            except asyncio.CancelledError:
                Worker.log.append("cancelled")
        if saves:
            await self.context.save_bytes(b"too late")
        if fails:
            raise KeyError("too late")
        return "done"

    @method
    async def tick_every(self, period_ms: int) -> None:
        async def tick() -> None:
            assert self.context.actor_id not in Worker.inside, "two turns ran concurrently"
            Worker.log.append("tick")

        self.context.start_timer("t", tick, due_ms=period_ms, period_ms=period_ms)

    @method
    async def put_off_ticks(self, after_ms: int, period_ms: int) -> None:
        await asyncio.sleep(after_ms / 1000)
        await self.tick_every(period_ms)

    @method
    async def stop_ticking(self) -> None:
        self.context.cancel_timer("t")


class Circle(Worker):
    """A reentrant actor that calls itself recursively."""

    reentrant = True
    reentrancy_depth_max = 4

    @method
    async def ring(self, depth: int) -> int:
        return 0 if depth == 0 else 1 + await Worker.host.actor(Circle, self.context.actor_id).ring(depth - 1)


class Straight(Worker):
    """An actor that calls itself although it is not reentrant."""

    @method
    async def ring(self) -> str:
        return await Worker.host.actor(Straight, self.context.actor_id).quick()


def make_host(*actors: type[Actor], limits: RuntimeLimits | None = None, given: bool = True) -> SingleHost:
    Worker.blockers, Worker.log, Worker.inside, Worker.slow_ends = {}, [], set(), False
    Worker.host = host = SingleHost(*(actors or (Worker, Circle, Straight)), limits=limits)
    at_end(_unblock_all)
    if given:
        host.give()
    return host


async def _unblock_all() -> None:
    """Let all waiting turns end after the test, since some of them ignore their cancellation."""
    for blocker in Worker.blockers.values():
        blocker.set()
    await asyncio.gather(*Worker.host.calls, return_exceptions=True)


async def unblock(name: str) -> None:
    Worker.blockers.setdefault(name, asyncio.Event()).set()
    await settle()


class Restless(Actor):
    """An actor that cancels or replaces timers that are already due, and cleans up slowly when cancelled."""

    mailbox_max = 3

    async def on_activate(self) -> None:
        self.done: list[str] = []

    @method
    async def start_timers(self, cancels: bool) -> None:
        for number in range(10):
            self.context.start_timer(str(number) if cancels else "same", self._tick, due_ms=0)
            await asyncio.sleep(0.01)
            self.context.cancel_timer(str(number - 1))
        await asyncio.sleep(1)

    async def _tick(self) -> None:
        for name in ("9", "same"):
            self.context.cancel_timer(name)  # must not cancel the timer's running turn
        self.done.append(await asyncio.sleep(0.01, "tick"))

    @method
    async def hang(self, clean_up_s: float = 0.1) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            self.done.append(await asyncio.sleep(clean_up_s, "cleaned up"))

    @method
    async def report(self) -> list[str]:
        return self.done
