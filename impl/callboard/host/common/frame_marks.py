"""Marks the functions of callboard above which the application's code may be interrupted.

A signal can arrive anywhere, and most of callboard would be left half done by an exception from nowhere. So nothing is
interrupted unless the nearest frame of callboard has a mark. `runtime.load.interrupts` reads them from the stack.

A mark belongs to a function's code object. It therefore costs a call nothing, moves with the function, and cannot be
confused with an application's function of the same name.
"""

from collections.abc import Callable
from enum import Flag, auto
from types import CodeType, FrameType
from typing import Any


class Mark(Flag):
    """What the handler of a signal may assume about a function."""

    CALLS_ACTOR = auto()
    """It calls an actor's code, and expects any exception from that. It calls no store or codec directly."""
    CHECKS_VALUE = auto()
    """It only converts or checks a value, and so leaves nothing half done if a validator raises."""
    CALLS_NATIVE_CHECK = auto()
    """It only calls a validator that has no frame of its own, so its own frame may be interrupted."""
    RUNS_STEP = auto()
    """It is a method that runs a step, and `self.find_step(frame)` describes that step."""


_marks: dict[int, tuple[CodeType, Mark]] = {}
"""By the address of the code, which the value keeps alive. Code objects from different files can be equal."""


def mark[Function: Callable[..., Any]](marks: Mark) -> Callable[[Function], Function]:
    """Return a decorator that gives a function these marks, and does not wrap it."""

    def register(function: Function) -> Function:
        _marks[id(function.__code__)] = function.__code__, marks
        return function

    return register


def has_mark(frame: FrameType, wanted: Mark) -> bool:
    """Return whether a frame's function has this mark."""
    found = _marks.get(id(frame.f_code))
    return found is not None and wanted in found[1]
