"""Finds the step of a turn that is running when a signal arrives, so that `interrupts` can end it."""

import traceback
import types
from collections.abc import Callable
from typing import Any

from attrs import frozen

from callboard.host.common.frame_marks import Mark, has_mark
from callboard.host.execution.turn import Turn
from callboard.host.runtime.load.requests import Request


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
    on_interrupt: Callable[[Step, types.FrameType], BaseException]
    origin: Request | None = None

    def interrupt(self, frame: types.FrameType) -> BaseException:
        """Fail the turn, and return the exception to raise in the step's innermost `frame`."""
        return self.on_interrupt(self, frame)


def find_step(frame: types.FrameType) -> Step | None:
    """Return the step within which a frame runs, if any. It is read from the stack, so that steps pay nothing."""
    for each, _ in traceback.walk_stack(frame):
        if has_mark(each, Mark.RUNS_STEP):
            step: Step | None = each.f_locals["self"].find_step(each)
            return step
    return None


def is_like_interrupted(work: Any, turn: Turn) -> bool:
    """Return whether a task of a turn runs the same function as one that was interrupted, as under `gather`."""
    return turn.interruption is not None and work.cr_code is turn.interruption.code
