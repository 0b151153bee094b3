"""Starts turns in order of arrival: in a task if they can suspend, and otherwise as a function call.

Both kinds of turn are the same coroutine. A function call runs it from a callback of the event loop, in the turn's own
context, so it sees neither the task nor the context variables of its caller. It waits for admission without a task too.
Only if it has something to commit does it get one (`Turn.enter_task`), because stores need a task for their timeouts.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Coroutine, Generator
from contextvars import Context
from typing import Any, TypeAlias

_Steps: TypeAlias = Generator[Any, None, None]

_ENDED: Any = object()


class Scheduler:
    """Runs the coroutines of one host's turns."""

    def __init__(self) -> None:
        self._ready: deque[tuple[Coroutine[Any, Any, None], Context]] | None = None
        """The function calls that share the newest callback."""

    def start_task(self, work: Coroutine[Any, Any, None], variables: Context, name: str) -> None:
        """Run `work` in a new task."""
        self._ready = None  # a later call must not overtake this one
        asyncio.get_running_loop().create_task(work, name=name, context=variables)

    def call_soon(self, work: Coroutine[Any, Any, None], variables: Context) -> None:
        """Run `work` without a task, once the code that is running has returned to the event loop."""
        if self._ready is None:
            self._ready = deque()
            asyncio.get_running_loop().call_soon(self._call_all, self._ready, context=variables.copy())
        self._ready.append((work, variables))

    def _call_all(self, ready: deque[tuple[Coroutine[Any, Any, None], Context]]) -> None:
        try:
            while ready:
                work, variables = ready.popleft()
                run_steps(work.__await__(), variables)
        finally:
            if ready:  # one turn's unexpected error must not strand the others
                asyncio.get_running_loop().call_soon(self._call_all, ready)
            elif self._ready is ready:
                self._ready = None


def run_steps(steps: _Steps, variables: Context) -> None:
    """Advance a coroutine now, and whenever a future that it awaits is done. A bare `yield` moves it into a task."""
    awaited = variables.run(next, steps, _ENDED)
    if awaited is _ENDED:
        return
    if awaited is None:
        asyncio.get_running_loop().create_task(_resume(_Started(steps)), context=variables)
    else:
        awaited.add_done_callback(lambda _: run_steps(steps, variables), context=variables.copy())


class _Started:
    """Makes a suspended coroutine awaitable. `await` itself rejects one that has already started."""

    __slots__ = ("_steps",)

    def __init__(self, steps: _Steps) -> None:
        self._steps = steps

    def __await__(self) -> _Steps:
        return self._steps


async def _resume(work: _Started) -> None:
    await work
