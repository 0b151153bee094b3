"""Runs one step of an actor's code, and attaches a detector to each task that the step starts.

The problem. A task that a method starts can outlive the method, and write to the state afterwards. The host must
therefore learn of each such task, even if a library starts it, as `asyncio.gather` does. asyncio announces none.

The rule. A *step* is what a coroutine does between two suspensions. For the length of a step, the event loop has two
hooks. The first is a task factory, which sees the tasks of `create_task`, and wraps their coroutines.
`asyncio.Task(...)` bypasses the factory, and shows itself only by passing its first step to `loop.call_soon`, which is
therefore the second hook.

What does not work. Permanent hooks would slow down every task and callback of the application, and would compete with
the task factory that the application or a library installs.
"""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from types import CoroutineType, FrameType
from typing import Any, override

from attrs import define

from callboard.host.common.frame_marks import Mark, mark
from callboard.host.execution.scope import get_own_scope
from callboard.host.execution.turn import StepObserver, Turn, get_current_turn
from callboard.host.runtime.isolation.detectors import TaskDetector
from callboard.host.runtime.isolation.frames import find_generator

type Work = Coroutine[Any, Any, Any]


@mark(Mark.CALLS_ACTOR)
def run_step(owner: Any, wrap: Callable[[Any, Any], Any] | None, resume: Callable[..., Any], *arguments: Any) -> Any:
    """Return `resume(*arguments)`, which runs one step.

    Args:
        owner: The turn or task that the step belongs to. Its `detector`, if any, can change during the step.
        wrap: Gets the owner and the coroutine of each new task, and returns the coroutine that the task will run.
        resume: Usually the `send` or `throw` of a coroutine.
        *arguments: The arguments of `resume`.
    """
    loop = asyncio.get_running_loop()
    previous = loop.get_task_factory()
    factory: Any = partial(_create_task, previous, owner, wrap)
    if previous is not None and getattr(previous, "__code__", None) is asyncio.eager_task_factory.__code__:
        factory = _make_eager(factory)
    loop.set_task_factory(factory)
    if is_outermost := "call_soon" not in (hooks := vars(loop)):
        hooks["call_soon"] = partial(_call_soon, loop.call_soon)
    try:
        if owner.detector is not None:
            owner.detector.begin_step()
        return resume(*arguments)
    finally:
        del arguments  # a thrown exception refers to this frame, and the cycle would keep the task's objects alive
        if is_outermost:
            del hooks["call_soon"]
        if loop.get_task_factory() is factory:  # otherwise the step has installed its own
            loop.set_task_factory(previous)
        if owner.detector is not None:
            owner.detector.end_step()


def is_within_step() -> bool:
    """Return whether `run_step` is running, as it is during the first step of an eager task."""
    return getattr(asyncio.get_running_loop().call_soon, "func", None) is _call_soon


def _make_eager(factory: Callable[..., Any]) -> Any:
    """Return a factory that anyio recognizes as eager. Its task groups then call `construct`, to start lazily."""

    def construct(work: Work, *, loop: Any, eager_start: bool | None = False, **options: Any) -> Any:
        return factory(loop, work, eager_start=eager_start, **options)

    return asyncio.create_eager_task_factory(construct)


def _create_task(previous: Any, owner: Any, wrap: Any, loop: Any, work: Any, **options: Any) -> Any:
    installed = loop.get_task_factory()
    loop.set_task_factory(previous)
    try:
        if _is_application_code(work):
            if (detector := _make_detector(work)) is not None:
                work = WatchedCoroutine(work, detector)
            if wrap is not None and isinstance(getattr(work, "cr_frame", None), FrameType):  # `anext` has none
                work = wrap(owner, work)
        return loop.create_task(work, **options)
    finally:
        loop.set_task_factory(installed)


def _is_application_code(work: Any) -> bool:
    """Return False for callboard's own tasks, such as a connection's, which serve other turns as well."""
    # There is no frame if it has finished, or is neither a coroutine nor a step of an asynchronous generator.
    # A `WatchedCoroutine` around such a step lacks the attribute.
    is_known = type(work) is CoroutineType or isinstance(work, CoroutineProxy)
    frame = getattr(work, "cr_frame", None) if is_known else getattr(find_generator(work), "ag_frame", None)
    return frame is not None and not frame.f_globals.get("__name__", "").startswith("callboard.")


def _make_detector(work: object) -> Any:
    """Return the `TaskDetector` for a coroutine that the running code starts, unless it has one or needs none."""
    scope = get_own_scope()
    return scope.guard.make_task_detector(scope, work) if scope and not isinstance(work, CoroutineProxy) else None


class CoroutineProxy(Coroutine[Any, Any, Any]):
    """Stands in for a task's coroutine. Debuggers, and the checks of this host, see the frame and state of `work`."""

    def __init__(self, work: Work) -> None:
        self._work = work

    @override
    def close(self) -> None:
        self._work.close()

    @override
    def __await__(self) -> Any:  # the task factory of a tracing library awaits it in a coroutine of its own
        return self

    def __next__(self) -> Any:
        return self.send(None)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._work, name)


class WatchedCoroutine(CoroutineProxy):
    """A task's coroutine, with its steps watched."""

    def __init__(self, work: Work, detector: TaskDetector) -> None:
        super().__init__(work)
        self.detector = detector

    @override
    @mark(Mark.CALLS_ACTOR)
    def send(self, value: Any) -> Any:
        return self._work.send(value) if self.detector.is_harmless else run_step(self, None, self._work.send, value)

    @override
    def throw(self, *arguments: Any) -> Any:
        try:
            return run_step(self, None, self._work.throw, *arguments)
        finally:
            del arguments  # as in `run_step`


def find_stepped_task(callback: Any) -> Any:
    """Return the task whose step a callback is, or None. asyncio schedules one for a new task, and after `sleep(0)`."""
    return callback.__self__ if type(callback).__name__ == "TaskStepMethWrapper" else None


def get_awaited(task: Any) -> Any:
    """Return the future for which a task waits, or None."""
    return task._fut_waiter  # noqa: SLF001  # asyncio has no public name for it


def get_wakeup(future: Any) -> Any:
    """Return the callback that was last added to a future, with its context, or None."""
    return callbacks[-1] if (callbacks := getattr(future, "_callbacks", None)) else None


def _call_soon(call_soon: Callable[..., Any], callback: Any, *arguments: Any, **options: Any) -> Any:
    task = find_stepped_task(callback)
    if task is not None and _is_application_code(work := task.get_coro()) and (detector := _make_detector(work)):
        detector.task = task
        callback = partial(_BareTask(detector.task, detector, get_current_turn()).step, callback)
    return call_soon(callback, *arguments, **options)


@define(eq=False)
class _BareTask:
    """A task that no factory has made. Its coroutine cannot be replaced, so its callbacks are wrapped instead."""

    _task: Any
    _detector: TaskDetector
    _turn: Turn | None

    @property
    def detector(self) -> StepObserver:
        """The detector of the turn, which checks its own tasks while it runs, or else that of the task."""
        return (self._turn and self._turn.detector) or self._detector

    def step(self, resume: Callable[..., Any], *arguments: Any) -> None:
        """Run a step, and take the place of the callback that the task has just added to the future that it awaits."""
        run_step(self, None, resume, *arguments)
        future = get_awaited(self._task)
        if not self._detector.is_harmless and (wakeup := get_wakeup(future)):
            wake, context = wakeup
            future.remove_done_callback(wake)
            future.add_done_callback(partial(self.step, wake), context=context)
