"""Lets `python -m asyncio ps` show where a turn waits, and whose turn it is.

That command reads a process's memory. From each task, it follows the chain of awaited coroutines until it meets another
kind of object, such as the monitor that times a turn's steps. So a coroutine behind the monitor gets a second task,
which only refers to it. That task belongs to no real event loop: it never runs, and `asyncio.all_tasks` omits it.
"""

import asyncio
from contextvars import Context
from typing import Any, cast

from callboard.host.execution.turn import Turn


class _NoLoop:
    """What a task needs from its event loop, if it is only created and destroyed."""

    def get_debug(self) -> bool:
        return False

    def call_soon(self, *_: object, context: Context) -> None:
        """Drop the task's first step."""

    def call_exception_handler(self, _context: object) -> None:
        """Drop the complaint that the task was still pending."""


_NO_LOOP = cast("asyncio.AbstractEventLoop", _NoLoop())
_NO_VARIABLES = Context()


def create_stand_in(work: Any, turn: Turn) -> object:
    """Show a coroutine of a turn for as long as the caller keeps the result."""
    native = work.cr_frame.f_generator  # the coroutine of a background task has another wrapper
    return asyncio.Task(native, loop=_NO_LOOP, name=turn.name, context=_NO_VARIABLES)
