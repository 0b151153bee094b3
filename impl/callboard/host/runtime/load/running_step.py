"""Finds the step of a turn that is running when a signal arrives, and makes the exception that ends it.

Libraries expect one exception from nowhere, `KeyboardInterrupt`, and many clean up only after that. psycopg cancels its
query then, and otherwise leaves its connection busy for good. But a `KeyboardInterrupt` that leaves any task stops the
event loop, and a future can carry it to a task that is not ours. So our exception is one only until its step ends.
Then we change its class, which also reaches every reference that the application has kept.
"""

import asyncio
import traceback
import types
from collections.abc import Callable
from typing import Any

from attrs import frozen

from callboard.host.common.errors import TurnBlockedError
from callboard.host.common.frame_marks import Mark, has_mark
from callboard.host.execution.turn import Turn
from callboard.host.runtime.load.requests import Request


class TurnInterrupt(TurnBlockedError, KeyboardInterrupt):
    """A `TurnBlockedError` during the step in which it was raised."""


interrupts: list[TurnBlockedError] = []
"""Those of the running step. If there are any, the end of the step must call `defuse_interrupts`."""


def defuse_interrupts() -> None:
    """Turn each `TurnInterrupt` into a plain `TurnBlockedError`."""
    while interrupts:
        interrupts.pop().__class__ = TurnBlockedError


@frozen
class Step:
    """A running step of a turn, of a task that the turn has started, or of the validation of a call's arguments.

    Attributes:
        code: That of the task's outermost coroutine.
        frame: The monitor's frame, which is the same for all steps of the coroutine.
        on_interrupt: That of the monitor.
        origin: For a task, the request that has started it.
    """

    turn: Turn
    began_ms: int
    code: types.CodeType
    frame: types.FrameType
    on_interrupt: Callable[[Step, types.FrameType], TurnBlockedError]
    origin: Request | None = None

    def interrupt(self, frame: types.FrameType) -> BaseException:
        """Fail the turn, and return the exception to raise in the step's innermost `frame`."""
        error = self.on_interrupt(self, frame)
        error.__class__ = TurnInterrupt
        interrupts.append(error)
        asyncio.get_running_loop().call_soon(defuse_interrupts)  # a validator's step does not pass the monitor
        return error


def find_step(frame: types.FrameType) -> Step | None:
    """Return the step within which a frame runs, if any. It is read from the stack, so that steps pay nothing."""
    for each, _ in traceback.walk_stack(frame):
        if has_mark(each, Mark.RUNS_STEP):
            step: Step | None = each.f_locals["self"].find_step(each)
            return step
    return None


def is_like_interrupted(work: Any, turn: Turn) -> bool:
    """Return whether a task of a turn runs the same function as one that was interrupted, as under `gather`."""
    return turn.timing.interruption is not None and work.cr_code is turn.timing.interruption.code
