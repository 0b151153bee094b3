"""An event loop on virtual time, and simulated processes that run on it.

`run(main())` replaces `asyncio.run`. Computation takes no virtual time, and when all tasks are waiting, the clock
jumps to the next timer. Hours of waiting take milliseconds, and runs are deterministic.

    async def main() -> None:
        host = Process("host-1", clock_rate=1.01)
        host.start(serve())
        await asyncio.sleep(3600)
        host.kill()

pytest-asyncio (1.4 or newer) runs the tests of a directory, and their fixtures, on virtual time if its conftest.py has

    def pytest_asyncio_loop_factories():
        return {"virtual": VirtualLoop}
"""
# ruff: noqa: SLF001 - the loop and its processes are one mechanism in two classes

import asyncio
import inspect
import logging
import math
import warnings
from asyncio.events import _get_running_loop, _set_running_loop  # intended for custom event loops
from asyncio.tasks import _register_task, _unregister_task  # documented in "Extending asyncio"
from collections import deque
from collections.abc import AsyncGenerator, Callable, Collection, Coroutine, Generator
from concurrent.futures import Executor
from concurrent.futures import Future as ThreadFuture
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from heapq import heapify, heappop, heappush
from typing import Any, NoReturn, override
from weakref import WeakKeyDictionary

START_S = 1000.0
"""Initial value of `VirtualLoop.time`."""
WALL_START_MS = 1_700_000_000_000
"""Initial value of `VirtualLoop.wall_ms`: 2023-11-14 22:13:20 UTC."""
RESOLUTION_S = 1e-6
"""Timers this close together count as simultaneous, to absorb rounding errors."""
SLICE_MS = 2.0
"""See `Processor`."""
ROUNDS_MAX = 1_000_000
"""Loop iterations without the clock advancing, after which a livelock is reported."""
_TASKS_NAMED_MAX = 30
_CLOSE_ATTEMPTS = 100


_current: ContextVar[Process | None] = ContextVar("process", default=None)


class StuckError(RuntimeError):
    """The program is deadlocked, or livelocked so that virtual time cannot advance."""


def run[Result](main: Coroutine[Any, Any, Result], *, debug: bool | None = None) -> Result:
    """Run a coroutine like `asyncio.run`, but on a `VirtualLoop`.

    Returns:
        The coroutine's result.

    Raises:
        StuckError: The program is deadlocked or livelocked.
    """
    with asyncio.Runner(debug=debug, loop_factory=VirtualLoop) as runner:
        return runner.run(main)


async def settle() -> None:
    """Wait until all other tasks are blocked, without advancing virtual time.

    Raises:
        TypeError: The running loop is not on virtual time.
    """
    loop = get_virtual_loop("settle")
    settled: asyncio.Future[None] = loop.create_future()
    loop._before_time_passes.append(settled)
    await settled


async def advance(duration_ms: float) -> None:
    """Advance virtual time by `duration_ms`, then `settle`."""
    await asyncio.sleep(duration_ms / 1000)
    await settle()


async def step(most_ms: float) -> None:
    """Advance to the next timer, by at most `most_ms`, then `settle`."""
    loop = get_virtual_loop("step")
    passed: asyncio.Future[None] = loop.create_future()
    loop.call_at(min(loop._next_due_s(), loop.time() + most_ms / 1000), passed.set_result, None)
    await passed
    await settle()


def compute(duration_ms: float) -> None:
    """Simulate CPU work that blocks the loop for `duration_ms`. Due timers fire afterwards.

    In a process that has a `Processor`, only the processes on that processor are blocked.
    """
    loop, process = get_virtual_loop("compute"), _current.get()
    if process is not None and process.processor is not None:
        process.processor._compute(duration_ms)
    else:
        loop._now_s += duration_ms / 1000
    loop.computed_s += duration_ms / 1000


def get_virtual_loop(needed_by: str) -> VirtualTime:
    """Return the running virtual-time loop.

    Args:
        needed_by: The caller's name, for the error message.

    Raises:
        TypeError: The running loop is not on virtual time.
    """
    loop = asyncio.get_running_loop()
    if not isinstance(loop, VirtualTime):
        raise TypeError(f"{needed_by} needs virtual time: use it within `async with ActorTestCluster(...)`")
    return loop


def current_process() -> Process | None:
    """Return the calling code's simulated process, if any."""
    return _current.get()


def call_outside[Result](function: Callable[..., Result], *args: Any) -> Result:
    """Return `function(*args)`, called outside any simulated process.

    Tasks, callbacks and timers that it creates outlive the calling process and use the loop's own clock. Simulated
    networks and disks rely on this.
    """
    return _call_in(None, function, *args)


def _call_in[Result](process: Process | None, function: Callable[..., Result], *args: Any) -> Result:
    token = _current.set(process)
    try:
        return function(*args)
    finally:
        _current.reset(token)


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
        self._signal_handlers: dict[int, _Handle] = {}
        self._held: list[_Handle] | None = None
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
        return _call_in(self, self._loop.create_task, coroutine)

    def call[Result](self, function: Callable[..., Result], *args: Any) -> Result:
        """Call a function in this process now."""
        return _call_in(self, function, *args)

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


class Processor:
    """A slow CPU, shared by one or more simulated processes, on which each callback costs `callback_ms`.

    It runs `SLICE_MS` worth of callbacks instantaneously, then pauses for their total cost.
    """

    def __init__(self, callback_ms: float) -> None:
        self.callback_ms = callback_ms
        """May be changed at any time."""
        self._loop = get_virtual_loop("a processor")
        self._used_ms = 0.0
        self._waiting: deque[_Handle] | None = None
        """Callbacks that became ready while it was busy; None while it is free."""
        self._computed_until_s = 0.0
        """When the last `compute` ends. The rest of its callback already reads that time from the clock."""

    def _compute(self, duration_ms: float) -> None:
        self._computed_until_s = max(self._computed_until_s, self._loop._now_s) + duration_ms / 1000
        if self._waiting is None:
            self._waiting = deque()
            self._resume()

    def _try_run(self, handle: _Handle) -> bool:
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
    process = context.get(_current)
    if process is None or process._held is None:
        return context
    outside = context.copy()
    outside.run(_current.set, None)
    return outside


class _Handle:
    """A scheduled callback. It has no constructor because construction dominated the loop's profile."""

    __slots__ = ("args", "callback", "context")

    callback: Callable[..., object] | None
    args: tuple[Any, ...]
    context: Context

    def cancel(self) -> None:
        self.callback, self.args = None, ()

    def run(self) -> None:
        """Call the function, unless the handle was cancelled."""
        if self.callback is not None:
            self.callback(*self.args)

    def cancelled(self) -> bool:
        return self.callback is None


class _Timer(_Handle):
    __slots__ = ("clock", "when_s")

    when_s: float
    clock: Process | None
    """The process whose clock `when_s` refers to."""

    def when(self) -> float:
        return self.when_s

    def is_of(self, processes: Collection[Process], owners: Collection[object]) -> bool:
        """Whether the timer runs in one of the processes, or calls a method of one of the owners."""
        owner = getattr(self.callback, "__self__", self)
        return any(each is self.context.get(_current) for each in processes) or any(each is owner for each in owners)


class _Task[Result](asyncio.Task[Result]):
    """A task hashed by sequence number, so that sets of tasks iterate deterministically."""

    __slots__ = ("number", "process")

    def __init__(self, number: int, process: Process | None, coroutine: Any, **options: Any) -> None:
        self.number = number  # first: asyncio puts the task into a set
        self.process = process
        super().__init__(coroutine, **options)

    def __hash__(self) -> int:
        return self.number


class VirtualTime(asyncio.BaseEventLoop):
    """Base class for event loops whose clock jumps to the next timer when all tasks are waiting."""

    # Inherited from asyncio:
    _task_factory: Any
    _stopping: bool
    _closed: bool

    def begin_virtual_time(self) -> None:
        """Initialize the virtual clock and empty queues."""
        self._now_s = START_S
        self.computed_s = 0.0
        """The time that has passed in `compute`."""
        self._soon: deque[_Handle] = deque()
        """Callbacks that are ready."""
        self._timers: list[tuple[float, int, _Timer]] = []
        """Heap of (due time, sequence number, timer)."""
        self._timers_max = 1000
        """The number of timers at which the loop removes cancelled ones."""
        self._last_timer = 0
        self._last_task = 0
        self._rounds = 0
        """Loop iterations since the clock last advanced."""
        self._before_time_passes: list[asyncio.Future[None]] = []
        """The futures of callers of `settle`."""
        self._held_processes: list[Process] = []
        self._generators: WeakKeyDictionary[AsyncGenerator[Any, Any], Process | None] = WeakKeyDictionary()

    # -- clocks ----------------------------------------------------------------------------------------------------

    def time(self) -> float:
        """Return seconds on the calling process's clock, or on the loop's clock outside any process."""
        process = _current.get()
        if process is None:
            return self._now_s
        if process.processor is None:
            return process._time_at(self._now_s)
        return process._time_at(max(self._now_s, process.processor._computed_until_s))

    def now_ms(self) -> int:
        """Return `time` in whole milliseconds, compensating for rounding so that timers never appear early."""
        return math.floor(self.time() * 1000 + 0.001)

    def wall_ms(self) -> int:
        """Return the calling process's wall clock in Unix milliseconds."""
        process = _current.get()
        if process is None:
            return WALL_START_MS + math.floor((self._now_s - START_S) * 1000 + 0.001)
        passed_s = process._time_at(self._now_s) - process._clock_offset_s - START_S
        return WALL_START_MS + math.floor(passed_s * 1000 + 0.001) + process.wall_offset_ms

    # -- callbacks -------------------------------------------------------------------------------------------------

    @override
    def call_soon[*Args](
        self, callback: Callable[[*Args], object], *args: *Args, context: Context | None = None
    ) -> asyncio.Handle:
        if self._closed:
            raise RuntimeError("Event loop is closed")
        handle = _Handle()
        handle.callback = callback
        handle.args = args
        handle.context = copy_context() if context is None else context
        self._soon.append(handle)
        return handle  # type: ignore[return-value]

    @override
    def call_later[*Args](
        self, delay: float, callback: Callable[[*Args], object], *args: *Args, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return self._add_timer(self.time() + delay, callback, args, context)

    def call_at[*Args](
        self, when: float, callback: Callable[[*Args], object], *args: *Args, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """Schedule a callback for time `when` on the calling process's clock."""
        return self._add_timer(when, callback, args, context)

    def _add_timer(
        self, when_s: float, callback: Callable[..., object], args: tuple[Any, ...], context: Context | None
    ) -> asyncio.TimerHandle:
        if self._closed:
            raise RuntimeError("Event loop is closed")
        timer = _Timer()
        timer.callback = callback
        timer.args = args
        timer.context = copy_context() if context is None else context
        timer.when_s = when_s
        timer.clock = clock = _current.get()
        timers = self._timers
        if len(timers) >= self._timers_max:
            timers[:] = [entry for entry in timers if entry[2].callback is not None]
            heapify(timers)
            self._timers_max = max(1000, 2 * len(timers))
        self._last_timer += 1
        heappush(timers, (when_s if clock is None else clock._to_true_time(when_s), self._last_timer, timer))
        return timer  # type: ignore[return-value]

    # -- running ---------------------------------------------------------------------------------------------------

    def _run_once(self) -> None:
        """Run ready callbacks or advance the clock. Raise StuckError on deadlock or livelock."""
        timers, ready = self._timers, self._soon
        while timers and timers[0][0] <= self._now_s:
            ready.append(heappop(timers)[2])
        if not ready:
            if not self._stopping:
                self._advance_time()
            return
        self._rounds += 1
        if self._rounds > ROUNDS_MAX:
            raise StuckError(f"livelock: tasks keep running, so virtual time cannot advance:{self._describe_tasks()}")
        for _ in range(len(ready)):
            handle = ready.popleft()
            callback, args, context = handle.callback, handle.args, handle.context
            if callback is None:
                continue
            process = context.get(_current)
            if process is not None:
                if process._held is not None:
                    process._held.append(handle)
                    continue
                if process.processor is not None and not process.processor._try_run(handle):
                    continue
            try:
                if not args:  # argument unpacking doubles the call overhead
                    context.run(callback)
                elif len(args) == 1:
                    context.run(callback, args[0])
                else:
                    context.run(callback, *args)
            except SystemExit, KeyboardInterrupt:
                raise
            except BaseException as error:  # noqa: BLE001 - also asyncio.CancelledError, as asyncio's loops do
                what = {"message": f"Exception in callback {callback!r}", "exception": error, "handle": handle}
                context.run(self.call_exception_handler, what)
        del handle, callback, args  # a task's traceback refers to this frame, which would form a cycle

    def _advance_time(self) -> None:
        """Wake any `settle` callers, or else advance the clock to the next timer."""
        self._rounds = 0
        next_s = self._next_due_s()
        if self._before_time_passes and next_s > self._now_s + RESOLUTION_S:
            for settled in self._before_time_passes:
                if not settled.done():
                    settled.set_result(None)
            self._before_time_passes.clear()
            return
        if next_s == math.inf:
            raise StuckError(f"deadlock: all tasks are blocked and no timer is set:{self._describe_tasks()}")
        self._now_s = next_s

    def _next_due_s(self) -> float:
        """When the next timer is due; infinity if no timer is set."""
        while self._timers:
            due_s, _, timer = self._timers[0]
            if timer.callback is not None:
                return due_s
            heappop(self._timers)
        return math.inf

    def find_next_timer(self, paused: Collection[Process], owners: Collection[object]) -> tuple[float, Process | None]:
        """Find the next timer, ignoring those in `paused` processes and those that call methods of `owners`.

        Returns:
            The seconds until it is due, and its process; (0, None) if callbacks are ready or real I/O is pending.
        """
        if self._soon or self._io_timeout_s() > 0:
            return 0, None
        others = [each for each in self._timers if not each[2].cancelled() and not each[2].is_of(paused, owners)]
        if not others:
            return math.inf, None
        due_s, _, timer = min(others)
        return due_s - self._now_s, timer.context.get(_current)

    def skip(self, duration_s: int, paused: Collection[Process], owners: Collection[object]) -> None:
        """Advance the clock and postpone the timers that `find_next_timer` ignores.

        In `paused` processes, only the wall clock advances.
        """
        self._now_s += duration_s
        for process in paused:
            process._rate_since_s += duration_s
            process._clock_offset_s -= duration_s
        self._timers[:] = [
            (due_s + duration_s * timer.is_of(paused, owners), number, timer)
            for due_s, number, timer in self._timers
            if not timer.cancelled()
        ]
        for _, _, timer in self._timers:
            if timer.is_of(paused, owners) and (timer.clock is None or timer.clock not in paused):
                timer.when_s += duration_s
        heapify(self._timers)

    def _io_timeout_s(self) -> float:
        """Return how long to wait for threads and real sockets before advancing virtual time."""
        return 0

    def _describe_tasks(self) -> str:
        lines = [_describe(task) for task in sorted(asyncio.all_tasks(self), key=hash)]
        if len(lines) > _TASKS_NAMED_MAX:
            lines[_TASKS_NAMED_MAX:] = [f"and {len(lines) - _TASKS_NAMED_MAX} more"]
        lines += [f"all tasks of {process.name}, which is frozen" for process in self._held_processes if process.frozen]
        return "".join(f"\n  {line}" for line in lines)

    # -- tasks and async generators --------------------------------------------------------------------------------

    @override
    def create_task[Result](
        self,
        coro: Generator[Any, None, Result] | Coroutine[Any, Any, Result],
        *,
        name: object = None,
        context: Context | None = None,
        **options: Any,  # `eager_start`
    ) -> asyncio.Task[Result]:
        if context is not None and _current not in context and _current.get() is not None:
            context = context.copy()  # other processes may use the same one
            context.run(_current.set, _current.get())  # a task with an empty context still ends with its process
        process = _current.get() if context is None else context.get(_current)
        self._last_task += 1
        task: asyncio.Task[Result]
        if self._task_factory is None:
            name = name or f"Task-{self._last_task}"
            task = _Task(self._last_task, process, coro, loop=self, name=name, context=context, **options)
        else:
            task = self._task_factory(self, coro, **({} if context is None else {"context": context}), **options)
            task.process = process  # type: ignore[attr-defined]
            if name is not None:
                task.set_name(name)
        if process is not None and process._held is not None:
            process._hold_task(task)
        return task

    def _asyncgen_firstiter_hook(self, generator: AsyncGenerator[Any, Any]) -> None:
        self._generators[generator] = _current.get()
        super()._asyncgen_firstiter_hook(generator)  # type: ignore[misc]

    def _free_held_processes(self) -> None:
        """Finalize killed and frozen processes, suppressing their logs and warnings."""
        disabled = logging.root.manager.disable
        logging.disable()
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")
                for process in self._held_processes:
                    _call_in(process, process._close_coroutines)
                    for generator in process._held_generators:  # or asyncio's own loop would close them at its end
                        self._asyncgens.discard(generator)  # type: ignore[attr-defined]
        finally:
            logging.disable(disabled)
        for handle in [*self._soon, *(timer for _, _, timer in self._timers)]:
            owner = handle.context.get(_current)
            if owner is not None and owner._held is not None:
                handle.cancel()
        self._held_processes.clear()


def _reject(*_: object, **__: object) -> NoReturn:
    raise NotImplementedError(
        "virtual time has no sockets, pipes or subprocesses: connect simulated processes with "
        "callboard.testing.network, or use a standard asyncio loop"
    )


class VirtualLoop(VirtualTime):
    """A virtual-time event loop without real I/O.

    Sockets, pipes and subprocesses are unsupported. `run_in_executor` runs its function synchronously, and the loop
    does not wait for other threads.
    """

    def __init__(self) -> None:
        super().__init__()
        self.begin_virtual_time()

    call_soon_threadsafe = VirtualTime.call_soon

    def close(self) -> None:
        """Finalize killed and frozen processes, and close the loop."""
        if not self.is_closed() and not self.is_running():
            running_loop = _get_running_loop()
            _set_running_loop(self)
            try:
                self._free_held_processes()
            finally:
                _set_running_loop(running_loop)
            for task in asyncio.all_tasks(self):
                task._log_destroy_pending = False  # type: ignore[attr-defined]  # StuckError already reported it
        super().close()
        self._soon.clear()
        self._timers.clear()

    async def shutdown_asyncgens(self) -> None:
        """Close async generators in start order, skipping those of killed and frozen processes."""
        open_ones = [one for one, process in self._generators.items() if process is None or process._held is None]
        self._generators.clear()
        results = await asyncio.gather(*(generator.aclose() for generator in open_ones), return_exceptions=True)
        for generator, result in zip(open_ones, results, strict=True):
            if isinstance(result, Exception):
                message = f"an error occurred during closing of asynchronous generator {generator!r}"
                self.call_exception_handler({"message": message, "exception": result, "asyncgen": generator})

    # -- threads and signals ---------------------------------------------------------------------------------------

    def run_in_executor[*Args, Result](
        self,
        executor: Executor | None,  # noqa: ARG002
        func: Callable[[*Args], Result],
        *args: *Args,
    ) -> asyncio.Future[Result]:
        """Run a function synchronously in this thread and return a future for its result."""
        outcome: ThreadFuture[Result] = ThreadFuture()
        running_loop = _get_running_loop()
        _set_running_loop(None)  # as in another thread
        try:
            outcome.set_result(func(*args))
        except BaseException as error:  # noqa: BLE001 - propagated through the future
            outcome.set_exception(error)
        finally:
            _set_running_loop(running_loop)
        return asyncio.wrap_future(outcome, loop=self)

    def set_default_executor(self, executor: Executor) -> None:
        """Has no effect: see `run_in_executor`."""

    def add_signal_handler[*Args](self, sig: int, callback: Callable[[*Args], object], *args: *Args) -> None:
        """Register a handler for `Process.send_signal`. Does nothing outside a simulated process."""
        process = _current.get()
        if process is not None:
            handler = process._signal_handlers[sig] = _Handle()
            handler.callback, handler.args, handler.context = callback, args, copy_context()

    @override
    def remove_signal_handler(self, sig: int) -> bool:
        process = _current.get()
        return process is not None and process._signal_handlers.pop(sig, None) is not None

    # -- what takes real time --------------------------------------------------------------------------------------

    add_reader = remove_reader = add_writer = remove_writer = _reject
    create_connection = create_server = create_datagram_endpoint = connect_accepted_socket = start_tls = _reject
    create_unix_connection = create_unix_server = connect_read_pipe = connect_write_pipe = _reject
    sock_accept = sock_connect = sock_recv = sock_recv_into = sock_recvfrom = sock_recvfrom_into = _reject
    sock_sendall = sock_sendfile = sock_sendto = sendfile = getaddrinfo = getnameinfo = _reject
    subprocess_exec = subprocess_shell = _reject


def _describe(task: asyncio.Task[Any]) -> str:
    """Format a task's name, process and await stack."""
    process, places = getattr(task, "process", None), []
    awaited: Any = task.get_coro()
    while (frame := getattr(awaited, "cr_frame", None)) is not None:
        places.append(f"{awaited.__qualname__}:{frame.f_lineno}")
        awaited = awaited.cr_await
    return f"{task.get_name()}{f' of {process.name}' if process else ''}: {' > '.join(places)}"
