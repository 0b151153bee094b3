"""Times each step of a turn, and of the tasks that it starts, for admission control and for stall reports."""

from __future__ import annotations

import asyncio
import types
from collections.abc import Awaitable, Callable, Coroutine, Generator
from functools import partial
from typing import Any

from callboard.host.actor.turn import Turn
from callboard.host.runtime.fair_queue import FairQueue
from callboard.host.runtime.stalls import BLOCKING_MS, record_turn_stall
from callboard.host.runtime.usage import CpuMeter
from callboard.system import Clock
from callboard.util.forks import end_forked


class TurnMonitor:
    """Drives the coroutines of turns one step at a time.

    Args:
        clock: Times each step.
        queue: Gets the duration of each step, and may make the next one wait.
        meter: Gets it too, for the balancer.
        on_suspend: Called whenever a turn suspends.
    """

    def __init__(self, clock: Clock, queue: FairQueue, meter: CpuMeter, on_suspend: Callable[[Turn], None]) -> None:
        self._clock = clock
        self._queue = queue
        self._meter = meter
        self._on_suspend = on_suspend

    @types.coroutine
    def run(self, work: Awaitable[Any], turn: Turn, now_ms: int, is_child: bool = False) -> Generator[Any, Any, Any]:
        """Await `work`, which belongs to `turn` and starts at `now_ms`. `is_child` marks a task of the turn.

        Returns:
            The result of `work`.

        Yields:
            The futures that `work` waits for.
        """
        steps: Any = work.__await__()
        thrown: BaseException | None = None
        resumed = is_child
        while not (is_child and turn.over and thrown is None):
            try:
                if turn.suspends and not isinstance(thrown, GeneratorExit):  # the event loop may have ended
                    awaited = self._step(turn, steps, thrown)
                else:
                    awaited = steps.send(None) if thrown is None else steps.throw(thrown)
            except StopIteration as stop:
                return stop.value
            finally:
                end_forked()
                turn.stepped_ms = self._clock.now_ms()
                if turn.stepped_ms > now_ms:
                    self._record(turn, turn.stepped_ms - now_ms, resumed)
            if not is_child:
                self._on_suspend(turn)
            try:
                thrown = yield awaited  # asyncio sends None
                while rest := self._queue.rest:
                    yield from rest.wait().__await__()
            except BaseException as error:  # noqa: BLE001  # forward everything, including cancellation
                thrown = error
            now_ms, resumed = self._clock.now_ms(), True
        return (yield from steps)  # a task that outlives its turn, such as a library's, is none of its business

    def _record(self, turn: Turn, step_ms: int, resumed: bool) -> None:
        self._queue.record_step(turn.ticket, step_ms, resumed)
        self._meter.record(turn.key, step_ms)
        if step_ms >= BLOCKING_MS:
            record_turn_stall(turn, self._clock, step_ms)

    def _step(self, turn: Turn, steps: Any, thrown: BaseException | None) -> Any:
        """Run one step under a task factory that monitors the tasks which the step starts."""
        # `gather` and `wait_for` move a method's computation into tasks. Unseen, a burst of such calls would all be
        # admitted, and then compute in a single iteration of the event loop, which can outlast the lease.
        loop = asyncio.get_running_loop()
        previous = loop.get_task_factory()
        # anyio must recognize an eager factory, or its task groups break. Eager tasks begin within this step anyway.
        factory = previous if previous and _is_eager(previous) else partial(self._create_child, turn, previous)
        loop.set_task_factory(factory)
        try:
            return steps.send(None) if thrown is None else steps.throw(thrown)
        finally:
            if loop.get_task_factory() is factory:  # otherwise the step has installed its own
                loop.set_task_factory(previous)

    def _create_child(
        self, turn: Turn, factory: Any, loop: asyncio.AbstractEventLoop, work: Any, **options: Any
    ) -> asyncio.Task[Any]:
        installed = loop.get_task_factory()
        loop.set_task_factory(factory)
        try:
            if turn.over or not _is_application_code(work):
                return loop.create_task(work, **options)
            child: Any = self._run_child(turn, work)
            child.__qualname__ = work.__qualname__  # for the task's repr
            task = loop.create_task(child, **options)
            task.add_done_callback(lambda _: work.close())  # it was never awaited if the task was cancelled first
            return task
        finally:
            loop.set_task_factory(installed)

    async def _run_child(self, turn: Turn, work: Coroutine[Any, Any, Any]) -> Any:
        while rest := self._queue.rest:
            await rest.wait()
        return await self.run(work, turn, self._clock.now_ms(), is_child=True)


def _is_eager(factory: object) -> bool:
    """Return whether a task factory comes from `asyncio.create_eager_task_factory`, which is new in Python 3.12."""
    eager = getattr(asyncio, "eager_task_factory", None)
    return eager is not None and getattr(factory, "__code__", None) is eager.__code__


def _is_application_code(work: object) -> bool:
    """Return False for callboard's own tasks, such as a connection's, which serve other turns as well."""
    frame = work.cr_frame if isinstance(work, types.CoroutineType) else None
    return frame is not None and not frame.f_globals.get("__name__", "").startswith("callboard.")
