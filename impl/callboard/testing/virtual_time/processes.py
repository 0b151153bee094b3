"""Simulated processes, which can be killed and paused and have their own clocks, and the slow CPUs that they share."""
# ruff: noqa: SLF001 - the loop and its processes are one mechanism

import asyncio
import inspect
import math
from asyncio.tasks import _register_task, _unregister_task  # documented in "Extending asyncio"
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import suppress
from contextvars import Context
from heapq import heapify
from typing import Any, cast

from callboard.testing.virtual_time.loop import Handle, call_in, call_outside, get_virtual_loop, running_process

SLICE_MS = 2.0
"""See `Processor`."""
_CLOSE_ATTEMPTS = 100


class Process:
    """A simulated process with its own clocks. It owns the tasks, callbacks and timers that its code creates.

    Args:
        name: Process name, for diagnostics.
        clock_rate: Relative clock speed; 1.05 runs 5% fast.
        clock_offset_ms: Offset added to `loop.time()`, as on a machine that booted earlier.
    """

    def __init__(self, name: str, *, clock_rate: float = 1.0, clock_offset_ms: int = 0) -> None:
        loop = get_virtual_loop(f"process {name}")
        _check_rate(clock_rate)
        self.name = name
        self.alive = True
        """False once the process was killed."""
        self.wall_offset_ms = 0
        """How far `loop.wall_ms()` is ahead in the process. May be changed at any time."""
        self.processor: Processor | None = None
        """The simulated CPU, or None for instantaneous execution. May be changed at any time."""
        self._loop = loop
        self._clock_rate = clock_rate
        self._clock_offset_s = clock_offset_ms / 1000
        self._rate_since_s = loop._now_s
        self._time_then_s = loop._now_s + self._clock_offset_s
        self._exit_callbacks: list[Callable[[], object]] = []
        self._signal_handlers: dict[int, Handle] = {}
        self._held: list[Handle] | None = None
        """Callbacks that became ready while the process is frozen or dead; None while it runs."""
        self._held_tasks: list[asyncio.Task[Any]] = []
        self._held_generators: list[AsyncGenerator[Any, Any]] = []

    def __repr__(self) -> str:
        state = "dead" if not self.alive else "frozen" if self.frozen else "running"
        return f"<Process {self.name} {state}>"

    def start[Result](self, coroutine: Coroutine[Any, Any, Result]) -> asyncio.Task[Result]:
        """Run a coroutine in this process.

        Returns:
            Its task, which never completes if the process is killed.

        Raises:
            RuntimeError: The process is dead.
        """
        if not self.alive:
            coroutine.close()
            raise RuntimeError(f"process {self.name} is dead")
        return call_in(self, self._loop.create_task, coroutine)

    def call[Result](self, function: Callable[..., Result], *args: Any) -> Result:
        """Call a function in this process now."""
        return call_in(self, function, *args)

    # -- life ------------------------------------------------------------------------------------------------------

    @property
    def frozen(self) -> bool:
        """Whether the process waits for `thaw`."""
        return self.alive and self._held is not None

    def kill(self) -> None:
        """Kill the process like SIGKILL, without running `finally` blocks. Idempotent.

        A process that kills itself still runs until its next `await`. Its coroutines are finalized, and their `finally`
        blocks run, only when the loop closes or returns to real time.
        """
        if not self.alive:
            return
        self._hold()
        self.alive = False
        for callback in self._exit_callbacks:
            call_outside(self._loop.call_soon, callback)
        self._exit_callbacks.clear()

    def freeze(self) -> None:
        """Pause the process like SIGSTOP until `thaw`. Its clocks keep running. Idempotent."""
        if self.alive:
            self._hold()

    def thaw(self) -> None:
        """Resume a frozen process, starting with the callbacks queued while it was frozen. Idempotent."""
        if self._held is None or not self.alive:
            return
        for task in self._held_tasks:
            _register_task(task)
        self._loop._soon.extendleft(reversed(self._held))
        self._loop._held_processes.remove(self)
        self._held = None
        self._held_tasks.clear()
        self._held_generators.clear()

    def send_signal(self, number: int) -> None:
        """Run the process's handler for a signal, or kill the process if it has none."""
        handler = self._signal_handlers.get(number)
        if handler is None or handler.callback is None:
            self.kill()
        else:
            self._loop.call_soon(handler.callback, *handler.args, context=handler.context)

    def at_exit(self, callback: Callable[[], object]) -> None:
        """Register a callback to run outside the process after it dies, for example to close its sockets."""
        if self.alive:
            self._exit_callbacks.append(callback)
        else:
            call_outside(self._loop.call_soon, callback)

    def _hold(self) -> None:
        """Suspend the process, keeping its coroutines alive so that garbage collection cannot run `finally` blocks."""
        if self._held is not None:
            return
        self._held = []
        self._loop._held_processes.append(self)
        for task in asyncio.all_tasks(self._loop):
            if getattr(task, "process", None) is self:
                self._hold_task(task)
        self._held_generators += [one for one, process in self._loop._generators.items() if process is self]

    def _hold_task(self, task: asyncio.Task[Any]) -> None:
        self._held_tasks.append(task)
        _unregister_task(task)  # otherwise asyncio.run would hang trying to cancel it on exit

    def _close_coroutines(self) -> None:
        """Close the coroutines of a process that will never resume, ignoring errors.

        Left to the garbage collector, their `finally` blocks could run during the next simulation.
        """
        while self._held_tasks:  # a `finally` block may create more tasks
            task = self._held_tasks.pop()
            task._log_destroy_pending = False  # type: ignore[attr-defined]
            coroutine = task.get_coro()
            if not inspect.iscoroutine(coroutine):
                continue
            for _ in range(_CLOSE_ATTEMPTS):  # each `await` in cleanup needs one
                with suppress(Exception, asyncio.CancelledError, BaseExceptionGroup):  # groups come from TaskGroup
                    coroutine.close()
                    break
        self._held = []

    # -- clocks ----------------------------------------------------------------------------------------------------

    @property
    def clock_rate(self) -> float:
        """Relative clock speed. Changing it also affects pending timers."""
        return self._clock_rate

    @clock_rate.setter
    def clock_rate(self, rate: float) -> None:
        _check_rate(rate)
        now_s = self._loop._now_s
        self._time_then_s, self._rate_since_s, self._clock_rate = self._time_at(now_s), now_s, rate
        timers = self._loop._timers
        timers[:] = [
            (self._to_true_time(timer.when_s) if timer.clock is self else due_s, number, timer)
            for due_s, number, timer in timers
        ]
        heapify(timers)

    def _time_at(self, true_s: float) -> float:
        return self._time_then_s + (true_s - self._rate_since_s) * self._clock_rate

    def _to_true_time(self, time_s: float) -> float:
        """Convert process time to loop time, rounding up so that timers never fire early."""
        true_s = self._rate_since_s + (time_s - self._time_then_s) / self._clock_rate
        while self._time_at(true_s) < time_s:
            true_s += max(math.ulp(true_s), math.ulp(time_s) / self._clock_rate)
        return true_s


def current_process() -> Process | None:
    """Return the calling code's simulated process, if any."""
    return cast("Process | None", running_process.get())


class Processor:
    """A slow CPU, shared by one or more simulated processes, on which each callback costs `callback_ms`.

    It runs `SLICE_MS` worth of callbacks instantaneously, then pauses for their total cost.
    """

    def __init__(self, callback_ms: float) -> None:
        self.callback_ms = callback_ms
        """May be changed at any time."""
        self._loop = get_virtual_loop("a processor")
        self._used_ms = 0.0
        self._waiting: deque[Handle] | None = None
        """Callbacks that became ready while it was busy; None while it is free."""
        self._computed_until_s = 0.0
        """When the last `compute` ends. The rest of its callback already reads that time from the clock."""

    def _compute(self, duration_ms: float) -> None:
        self._computed_until_s = max(self._computed_until_s, self._loop._now_s) + duration_ms / 1000
        if self._waiting is None:
            self._waiting = deque()
            self._resume()

    def _try_run(self, handle: Handle) -> bool:
        """Charge for a callback and return True, or queue it and return False if the CPU is busy."""
        if self._waiting is not None:
            self._waiting.append(handle)
            return False
        self._used_ms += self.callback_ms
        if self._used_ms >= SLICE_MS:
            self._waiting = deque()
            call_outside(self._loop.call_later, self._used_ms / 1000, self._resume)
            self._used_ms = 0.0
        return True

    def _resume(self) -> None:
        assert self._waiting is not None
        if self._loop._now_s < self._computed_until_s:
            call_outside(self._loop.call_at, self._computed_until_s, self._resume)
            return
        self._loop._soon.extendleft(reversed(self._waiting))
        self._waiting = None


def _check_rate(rate: float) -> None:
    if not 0 < rate < math.inf:
        raise ValueError(f"clock_rate is {rate}: it must be positive and finite")


def guard_context(context: Context) -> Context:
    """Return `context`; if its process is frozen or has ended, a copy that belongs to no process."""
    process = context.get(running_process)
    if process is None or process._held is None:
        return context
    outside = context.copy()
    outside.run(running_process.set, None)
    return outside


def compute(duration_ms: float) -> None:
    """Simulate CPU work that blocks the loop for `duration_ms`. Due timers fire afterwards.

    In a process that has a `Processor`, only the processes on that processor are blocked.
    """
    loop, process = get_virtual_loop("compute"), running_process.get()
    if process is not None and process.processor is not None:
        process.processor._compute(duration_ms)
    else:
        loop._now_s += duration_ms / 1000
    loop.computed_s += duration_ms / 1000
