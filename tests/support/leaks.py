"""The law that stopped code leaves no task and no timer behind. conftest.py checks it after each async test."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextvars import ContextVar
from typing import Any

SURROUNDINGS = ("callboard.testing.", "callboard.testing.network", "callboard.testing.links")
"""The modules of the simulated log and network, which no test stops."""
LINGERING = ("TurnExecutor._check_ended", "BatchedLog._write", "LeaderRunner._take_repeated")
"""Timers that nobody keeps: they fire once and soon, and then do nothing or write a last line of the log."""
TIMEOUT_S = 30
"""For a task that is ending. Only a task that stays reaches it."""

stops: ContextVar[list[Callable[[], Awaitable[object]]]] = ContextVar("stops")


def at_end(stop: Callable[[], Awaitable[object]]) -> None:
    """Stop something when the async test has ended, in whichever state the test has left it."""
    stops.get([]).append(stop)


def _is_ours(module: str) -> bool:
    return module.startswith("callboard.") and not module.startswith(SURROUNDINGS)


def _tasks() -> list[asyncio.Task[Any]]:
    def counts(task: Any) -> bool:
        frame, process = getattr(task.get_coro(), "cr_frame", None), getattr(task, "process", None)
        module = "" if frame is None else frame.f_globals.get("__name__", "")  # compiled coroutines of gRPC name none
        return _is_ours(module) and (process is None or process.alive)

    return [task for task in asyncio.all_tasks() if counts(task)]


def _timers() -> Iterator[str]:
    """Only on virtual time: on a real clock it is chance which timers have fired already."""
    for _, _, timer in getattr(asyncio.get_running_loop(), "_timers", ()):
        function = getattr(timer.callback, "func", timer.callback)
        if _is_ours(getattr(function, "__module__", None) or "") and (timer.clock is None or timer.clock.alive):
            yield function.__qualname__


async def left() -> list[str]:
    """Return the tasks and timers of callboard in the running event loop, but for those of killed processes."""
    timers = [name for name in _timers() if name not in LINGERING]
    if tasks := _tasks():
        await asyncio.wait(tasks, timeout=TIMEOUT_S)
    return [*timers, *(repr(task) for task in tasks if not task.done())]
