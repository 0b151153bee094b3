"""The scheduler of virtual time: it runs callbacks, timers and tasks, and knows the process of each."""
# ruff: noqa: SLF001 - the loop and its processes are one mechanism

import asyncio
import logging
import math
import warnings
from collections import deque
from collections.abc import AsyncGenerator, Callable, Collection, Coroutine, Generator
from contextvars import Context, ContextVar, copy_context
from heapq import heapify, heappop, heappush
from typing import Any, Protocol, override
from weakref import WeakKeyDictionary

START_S = 1000.0
"""Initial value of `VirtualLoop.time`."""
WALL_START_MS = 1_700_000_000_000
"""Initial value of `VirtualLoop.wall_ms`: 2023-11-14 22:13:20 UTC."""
RESOLUTION_S = 1e-6
"""Timers this close together count as simultaneous, to absorb rounding errors."""
ROUNDS_MAX = 1_000_000
"""Loop iterations without the clock advancing, after which a livelock is reported."""
_TASKS_NAMED_MAX = 30


class Scheduled(Protocol):
    """What the loop needs of a simulated process. `processes.Process` describes these members."""

    name: str
    wall_offset_ms: int
    processor: Any
    _clock_offset_s: float
    _rate_since_s: float
    _held: list[Handle] | None
    _signal_handlers: dict[int, Handle]
    _held_generators: list[AsyncGenerator[Any, Any]]

    @property
    def frozen(self) -> bool:
        """Whether the process is paused."""

    def _time_at(self, true_s: float) -> float: ...
    def _to_true_time(self, time_s: float) -> float: ...
    def _hold_task(self, task: asyncio.Task[Any]) -> None: ...
    def _close_coroutines(self) -> None: ...


running_process: ContextVar[Scheduled | None] = ContextVar("process", default=None)


class StuckError(RuntimeError):
    """The program is deadlocked, or livelocked so that virtual time cannot advance."""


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


def call_outside[Result](function: Callable[..., Result], *args: Any) -> Result:
    """Return `function(*args)`, called outside any simulated process.

    Tasks, callbacks and timers that it creates outlive the calling process and use the loop's own clock. Simulated
    networks and disks rely on this.
    """
    return call_in(None, function, *args)


def call_in[Result](process: Scheduled | None, function: Callable[..., Result], *args: Any) -> Result:
    """Return `function(*args)`, called in a process, or outside all of them."""
    token = running_process.set(process)
    try:
        return function(*args)
    finally:
        running_process.reset(token)


class Handle:
    """A scheduled callback. It has no constructor because construction dominated the loop's profile."""

    __slots__ = ("args", "callback", "context")

    callback: Callable[..., object] | None
    args: tuple[Any, ...]
    context: Context

    def cancel(self) -> None:
        """See `asyncio.Handle`."""
        self.callback, self.args = None, ()

    def run(self) -> None:
        """Call the function, unless the handle was cancelled."""
        if self.callback is not None:
            self.callback(*self.args)

    def cancelled(self) -> bool:
        """See `asyncio.Handle`."""
        return self.callback is None


class _Timer(Handle):
    __slots__ = ("clock", "when_s")

    when_s: float
    clock: Scheduled | None
    """The process whose clock `when_s` refers to."""

    def when(self) -> float:
        return self.when_s

    def is_of(self, processes: Collection[Scheduled], owners: Collection[object]) -> bool:
        """Whether the timer runs in one of the processes, or calls a method of one of the owners."""
        owner = getattr(self.callback, "__self__", self)
        return any(each is self.context.get(running_process) for each in processes) or any(
            each is owner for each in owners
        )


class _Task[Result](asyncio.Task[Result]):
    """A task hashed by sequence number, so that sets of tasks iterate deterministically."""

    __slots__ = ("number", "process")

    def __init__(self, number: int, process: Scheduled | None, coroutine: Any, **options: Any) -> None:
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
        self._soon: deque[Handle] = deque()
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
        self._held_processes: list[Scheduled] = []
        self._generators: WeakKeyDictionary[AsyncGenerator[Any, Any], Scheduled | None] = WeakKeyDictionary()

    # -- clocks ----------------------------------------------------------------------------------------------------

    def time(self) -> float:
        """Return seconds on the calling process's clock, or on the loop's clock outside any process."""
        process = running_process.get()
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
        process = running_process.get()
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
        handle = Handle()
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
        timer.clock = clock = running_process.get()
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
            process = context.get(running_process)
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

    def find_next_timer(
        self, paused: Collection[Scheduled], owners: Collection[object]
    ) -> tuple[float, Scheduled | None]:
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
        return due_s - self._now_s, timer.context.get(running_process)

    def skip(self, duration_s: int, paused: Collection[Scheduled], owners: Collection[object]) -> None:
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
        if context is not None and running_process not in context and running_process.get() is not None:
            context = context.copy()  # other processes may use the same one
            context.run(
                running_process.set, running_process.get()
            )  # a task with an empty context still ends with its process
        process = running_process.get() if context is None else context.get(running_process)
        self._last_task += 1
        task: asyncio.Task[Result]
        if self._task_factory is None:
            name = name or f"Task-{self._last_task}"
            task = _Task(self._last_task, process, coro, loop=self, name=name, context=context, **options)
        else:
            task = self._task_factory(self, coro, **({} if context is None else {"context": context}), **options)
            task.process = process
            if name is not None:
                task.set_name(name)
        if process is not None and process._held is not None:
            process._hold_task(task)
        return task

    def _asyncgen_firstiter_hook(self, generator: AsyncGenerator[Any, Any]) -> None:
        self._generators[generator] = running_process.get()
        super()._asyncgen_firstiter_hook(generator)  # type: ignore[misc]

    def _free_held_processes(self) -> None:
        """Finalize killed and frozen processes, suppressing their logs and warnings."""
        disabled = logging.root.manager.disable
        logging.disable()
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")
                for process in self._held_processes:
                    call_in(process, process._close_coroutines)
                    for generator in process._held_generators:  # or asyncio's own loop would close them at its end
                        self._asyncgens.discard(generator)  # type: ignore[attr-defined]
        finally:
            logging.disable(disabled)
        for handle in [*self._soon, *(timer for _, _, timer in self._timers)]:
            owner = handle.context.get(running_process)
            if owner is not None and owner._held is not None:
                handle.cancel()
        self._held_processes.clear()


def _describe(task: asyncio.Task[Any]) -> str:
    """Format a task's name, process and await stack."""
    process, places = getattr(task, "process", None), []
    awaited: Any = task.get_coro()
    while (frame := getattr(awaited, "cr_frame", None)) is not None:
        places.append(f"{awaited.__qualname__}:{frame.f_lineno}")
        awaited = awaited.cr_await
    return f"{task.get_name()}{f' of {process.name}' if process else ''}: {' > '.join(places)}"
