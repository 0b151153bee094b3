"""An event loop on virtual time, and simulated processes that run on it.

`run(main())` runs a program as `asyncio.run` does. Time does not pass while the program computes; when all its tasks
wait, the loop sets its clock to the time of the next timer. Hours of waiting take milliseconds, and the same program
takes the same course each time.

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

from __future__ import annotations

import asyncio
import inspect
import logging
import math
import warnings
from asyncio.events import _get_running_loop, _set_running_loop  # asyncio has them for other loops than its own
from asyncio.tasks import _register_task, _unregister_task  # documented in "Extending asyncio"
from collections import deque
from collections.abc import AsyncGenerator, Callable, Collection, Coroutine, Generator
from concurrent.futures import Executor
from concurrent.futures import Future as ThreadFuture
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from heapq import heapify, heappop, heappush
from typing import Any, NoReturn, TypeVar, TypeVarTuple
from weakref import WeakKeyDictionary

START_S = 1000.0
"""The first time of `VirtualLoop.time`."""
WALL_START_MS = 1_700_000_000_000
"""The first time of `VirtualLoop.wall_ms`: 2023-11-14 22:13:20 UTC."""
RESOLUTION_S = 1e-6
"""Timers that are due within so much count as due at the same time: times are sums, and have rounding errors."""
SLICE_MS = 2.0
"""See `Processor`."""
ROUNDS_MAX = 1_000_000
"""How often the loop runs all callbacks that are ready without any time passing, before it gives up."""
_TASKS_NAMED_MAX = 30
_CLOSE_ATTEMPTS = 100

Result = TypeVar("Result")
Args = TypeVarTuple("Args")

_current: ContextVar[Process | None] = ContextVar("process", default=None)


class StuckError(RuntimeError):
    """The program cannot go on: all tasks wait for ever, or tasks keep each other busy while no time passes."""


def run(main: Coroutine[Any, Any, Result], *, debug: bool | None = None) -> Result:
    """Run a program on virtual time, as `asyncio.run` does on real time.

    Raises:
        StuckError: the program cannot go on.
    """
    with asyncio.Runner(debug=debug, loop_factory=VirtualLoop) as runner:
        return runner.run(main)


async def settle() -> None:
    """Return once every task waits for time to pass, or for something that never comes.

    Raises:
        TypeError: the running loop does not keep virtual time.
    """
    loop = get_virtual_loop("settle")
    settled: asyncio.Future[None] = loop.create_future()
    loop._before_time_passes.append(settled)
    await settled


async def advance(duration_ms: float) -> None:
    """Let so much time pass. Then `settle`."""
    await asyncio.sleep(duration_ms / 1000)
    await settle()


async def step(most_ms: float) -> None:
    """Let time pass until the next timer is due, but not longer than `most_ms`. Then `settle`."""
    loop = get_virtual_loop("step")
    passed: asyncio.Future[None] = loop.create_future()
    loop.call_at(min(loop._next_due_s(), loop.time() + most_ms / 1000), passed.set_result, None)
    await passed
    await settle()


def compute(duration_ms: float) -> None:
    """Let time pass in which nothing else runs, as during a long computation. Timers that are due fire afterwards."""
    loop = get_virtual_loop("compute")
    loop._now_s += duration_ms / 1000
    loop.computed_s += duration_ms / 1000


def get_virtual_loop(needed_by: str) -> VirtualTime:
    """Return the running loop.

    Raises:
        TypeError: the loop does not keep virtual time, which `needed_by` needs.
    """
    loop = asyncio.get_running_loop()
    if not isinstance(loop, VirtualTime):
        raise TypeError(f"{needed_by} needs virtual time: use it within `async with ActorTestCluster(...)`")
    return loop


def current_process() -> Process | None:
    """The simulated process whose code asks; None outside of all processes."""
    return _current.get()


def call_outside(function: Callable[..., Result], *args: Any) -> Result:
    """Call a function outside of all processes. Simulated networks and disks use it when a process calls them.

    Tasks, callbacks and timers that the function creates outlive the calling process, and follow no process's clock.
    """
    return _call_in(None, function, *args)


def _call_in(process: Process | None, function: Callable[..., Result], *args: Any) -> Result:
    token = _current.set(process)
    try:
        return function(*args)
    finally:
        _current.reset(token)


class Process:
    """A simulated process on the running loop with virtual time, with clocks of its own.

    All tasks, callbacks and timers that code of the process creates belong to the process.

    `clock_rate`: 1.05 lets its clocks run 5 % fast. `clock_offset_ms`: how far `loop.time()` is ahead in the
    process, as on a computer that was started earlier.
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
        """What runs the process; None runs everything in no time. May be changed at any time."""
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

    def start(self, coroutine: Coroutine[Any, Any, Result]) -> asyncio.Task[Result]:
        """Run a coroutine in this process. If the process is killed, the task never ends.

        Raises:
            RuntimeError: the process is dead.
        """
        if not self.alive:
            coroutine.close()
            raise RuntimeError(f"process {self.name} is dead")
        return _call_in(self, self._loop.create_task, coroutine)

    def call(self, function: Callable[..., Result], *args: Any) -> Result:
        """Call a function in this process now."""
        return _call_in(self, function, *args)

    # -- life ------------------------------------------------------------------------------------------------------

    @property
    def frozen(self) -> bool:
        """Whether the process waits for `thaw`."""
        return self.alive and self._held is not None

    def kill(self) -> None:
        """End the process as SIGKILL does: no code of it runs again, not even `finally` blocks. Idempotent.

        Code of the process that calls this method itself still runs up to its next `await`. What the process held is
        freed when the loop is closed, or keeps virtual time no longer; Python runs `finally` blocks then.
        """
        if not self.alive:
            return
        self._hold()
        self.alive = False
        for callback in self._exit_callbacks:
            call_outside(self._loop.call_soon, callback)
        self._exit_callbacks.clear()

    def freeze(self) -> None:
        """Stop the process as SIGSTOP does, until `thaw`. Its clocks go on. Idempotent."""
        if self.alive:
            self._hold()

    def thaw(self) -> None:
        """Let a frozen process go on. First it runs what became ready meanwhile, in order. Idempotent."""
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
        """Run what the process has set by `loop.add_signal_handler` for this signal; kill the process if nothing."""
        handler = self._signal_handlers.get(number)
        if handler is None or handler.callback is None:
            self.kill()
        else:
            self._loop.call_soon(handler.callback, *handler.args, context=handler.context)

    def at_exit(self, callback: Callable[[], object]) -> None:
        """Have a function called once the process was killed, outside of the process, as systems close its sockets."""
        if self.alive:
            self._exit_callbacks.append(callback)
        else:
            call_outside(self._loop.call_soon, callback)

    def _hold(self) -> None:
        """Keep the process from running, and Python from freeing its coroutines, which would run `finally` blocks."""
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
        _unregister_task(task)  # or asyncio.run would cancel the task at the end, and wait for it for ever

    def _close_coroutines(self) -> None:
        """Run the `finally` blocks of a process that never goes on, whose errors concern nobody.

        If Python ran them when it frees the coroutines, that might be in the middle of the next simulation.
        """
        while self._held_tasks:  # a `finally` block may create further ones
            task = self._held_tasks.pop()
            task._log_destroy_pending = False  # type: ignore[attr-defined]
            coroutine = task.get_coro()
            for _ in range(_CLOSE_ATTEMPTS if inspect.iscoroutine(coroutine) else 0):  # one for each `await` in them
                with suppress(Exception, asyncio.CancelledError, BaseExceptionGroup):  # a TaskGroup makes one
                    coroutine.close()
                    break
        self._held = []

    # -- clocks ----------------------------------------------------------------------------------------------------

    @property
    def clock_rate(self) -> float:
        """How fast the clocks of the process run. A new rate applies to timers that are set already, too."""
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
        """When the clock reads this time. Not a rounding error earlier, or a timer would find that it is not due."""
        true_s = self._rate_since_s + (time_s - self._time_then_s) / self._clock_rate
        while self._time_at(true_s) < time_s:
            true_s += max(math.ulp(true_s), math.ulp(time_s) / self._clock_rate)
        return true_s


class Processor:
    """A slow processor for one simulated process, or for several that share it: each callback takes `callback_ms`.

    It runs callbacks for up to `SLICE_MS` at one moment of virtual time, and then none for as long as they take.
    """

    def __init__(self, callback_ms: float) -> None:
        self.callback_ms = callback_ms
        """May be changed at any time."""
        self._loop = get_virtual_loop("a processor")
        self._used_ms = 0.0
        self._waiting: deque[_Handle] | None = None
        """Callbacks that became ready while it was busy; None while it is free."""

    def _try_run(self, handle: _Handle) -> bool:
        """Whether the processor runs a callback now; otherwise the callback waits for it."""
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
        self._loop._soon.extendleft(reversed(self._waiting))
        self._waiting = None


def _check_rate(rate: float) -> None:
    if not 0 < rate < math.inf:
        raise ValueError(f"clock_rate is {rate}: a clock runs forward")


def guard_context(context: Context) -> Context:
    """Return `context`; if its process is frozen or has ended, a copy that belongs to no process."""
    process = context.get(_current)
    if process is None or process._held is None:
        return context
    outside = context.copy()
    outside.run(_current.set, None)
    return outside


class _Handle:
    """A callback that waits. Not of attrs, and without a constructor: most of the loop's time went there."""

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


class _Task(asyncio.Task[Result]):
    """Sets of tasks have the same order in each run, since their hashes are no addresses."""

    __slots__ = ("number", "process")

    def __init__(self, number: int, process: Process | None, coroutine: Any, **options: Any) -> None:
        self.number = number  # first: asyncio puts the task into a set
        self.process = process
        super().__init__(coroutine, **options)

    def __hash__(self) -> int:
        return self.number


class VirtualTime(asyncio.BaseEventLoop):
    """The part of an event loop that keeps virtual time.

    The clock moves only when all tasks wait, and then to the time of the next timer.
    """

    # Of asyncio:
    _task_factory: Any
    _stopping: bool
    _closed: bool

    def begin_virtual_time(self) -> None:
        """Set the clocks to their first values. Nothing waits yet."""
        self._now_s = START_S
        self.computed_s = 0.0
        """The time that has passed in `compute`."""
        self._soon: deque[_Handle] = deque()
        """Callbacks that are ready."""
        self._timers: list[tuple[float, int, _Timer]] = []
        """A heap: when the timer is due, a number that rises, the timer."""
        self._timers_max = 1000
        """The number of timers at which the loop removes cancelled ones."""
        self._last_timer = 0
        self._last_task = 0
        self._rounds = 0
        """How often callbacks ran since the clock moved."""
        self._before_time_passes: list[asyncio.Future[None]] = []
        """The futures of callers of `settle`."""
        self._held_processes: list[Process] = []
        self._generators: WeakKeyDictionary[AsyncGenerator[Any, Any], Process | None] = WeakKeyDictionary()

    # -- clocks ----------------------------------------------------------------------------------------------------

    def time(self) -> float:
        """Seconds on the clock of the process that asks, or on the loop's own outside of all processes."""
        process = _current.get()
        return self._now_s if process is None else process._time_at(self._now_s)

    def now_ms(self) -> int:
        """`time` in whole milliseconds: a timer for a certain millisecond finds that this one has begun."""
        return math.floor(self.time() * 1000 + 0.001)

    def wall_ms(self) -> int:
        """Milliseconds since 1970 on the wall clock of the process that asks."""
        process = _current.get()
        if process is None:
            return WALL_START_MS + math.floor((self._now_s - START_S) * 1000 + 0.001)
        passed_s = process._time_at(self._now_s) - process._clock_offset_s - START_S
        return WALL_START_MS + math.floor(passed_s * 1000 + 0.001) + process.wall_offset_ms

    # -- callbacks -------------------------------------------------------------------------------------------------

    def call_soon(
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

    def call_later(
        self, delay: float, callback: Callable[[*Args], object], *args: *Args, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return self._add_timer(self.time() + delay, callback, args, context)

    def call_at(
        self, when: float, callback: Callable[[*Args], object], *args: *Args, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """See `asyncio.AbstractEventLoop`. `when` is a time on the clock of the process that calls this method."""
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
        """Run the callbacks that are ready; if there are none, let time pass. Loops of asyncio have this method too.

        Raises:
            StuckError: the program cannot go on.
        """
        timers, ready = self._timers, self._soon
        while timers and timers[0][0] <= self._now_s:
            ready.append(heappop(timers)[2])
        if not ready:
            if not self._stopping:
                self._advance_time()
            return
        self._rounds += 1
        if self._rounds > ROUNDS_MAX:
            raise StuckError(f"tasks keep each other busy, and no time passes:{self._describe_tasks()}")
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
                if not args:  # a call with a star takes twice as long
                    context.run(callback)
                elif len(args) == 1:
                    context.run(callback, args[0])
                else:
                    context.run(callback, *args)
            except (SystemExit, KeyboardInterrupt):
                raise
            except BaseException as error:  # noqa: BLE001 - also asyncio.CancelledError, as asyncio's loops do
                what = {"message": f"Exception in callback {callback!r}", "exception": error, "handle": handle}
                context.run(self.call_exception_handler, what)

    def _advance_time(self) -> None:
        """Set the clock to the time of the next timer, unless somebody wants to know that everything waits for it."""
        self._rounds = 0
        next_s = self._next_due_s()
        if self._before_time_passes and next_s > self._now_s + RESOLUTION_S:
            for settled in self._before_time_passes:
                if not settled.done():
                    settled.set_result(None)
            self._before_time_passes.clear()
            return
        if next_s == math.inf:
            raise StuckError(f"all tasks wait for ever, since no timer is set:{self._describe_tasks()}")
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
        """In how many seconds the next timer is due, and its process. Timers of the processes `paused`, and those that
        call methods of `owners`, do not count. (0, None) while something outside of virtual time is awaited."""
        if self._soon or self._io_timeout_s() > 0:
            return 0, None
        others = [each for each in self._timers if not each[2].cancelled() and not each[2].is_of(paused, owners)]
        if not others:
            return math.inf, None
        due_s, _, timer = min(others)
        return due_s - self._now_s, timer.context.get(_current)

    def skip(self, duration_s: int, paused: Collection[Process], owners: Collection[object]) -> None:
        """Set the clock forward, and put off the timers that `find_next_timer` leaves out. Of the processes `paused`
        only the wall clocks go forward."""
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
        """The time that threads and sockets still get to answer before virtual time passes."""
        return 0

    def _describe_tasks(self) -> str:
        lines = [_describe(task) for task in sorted(asyncio.all_tasks(self), key=hash)]
        if len(lines) > _TASKS_NAMED_MAX:
            lines[_TASKS_NAMED_MAX:] = [f"and {len(lines) - _TASKS_NAMED_MAX} more"]
        lines += [f"all tasks of {process.name}, which is frozen" for process in self._held_processes if process.frozen]
        return "".join(f"\n  {line}" for line in lines)

    # -- tasks and async generators --------------------------------------------------------------------------------

    def create_task(
        self,
        coro: Generator[Any, None, Result] | Coroutine[Any, Any, Result],
        *,
        name: object = None,
        context: Context | None = None,
        **options: Any,  # `eager_start`, since Python 3.14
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
        """Free what killed and frozen processes hold, since they never go on. What their code logs concerns nobody."""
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
        "virtual time has no sockets, pipes or subprocesses, because real ones take real time: connect simulated "
        "processes by callboard.testing.network, or run this program on a loop of asyncio"
    )


class VirtualLoop(VirtualTime):
    """An event loop for programs that do nothing but compute and wait.

    Programs on asyncio run on it unchanged, apart from sockets, pipes and subprocesses. `run_in_executor` runs its
    function at once, in the thread of the loop. The loop does not wait for other threads.
    """

    def __init__(self) -> None:
        super().__init__()
        self.begin_virtual_time()

    call_soon_threadsafe = VirtualTime.call_soon

    def close(self) -> None:
        """Free what killed and frozen processes held, and close the loop."""
        if not self.is_closed() and not self.is_running():
            running_loop = _get_running_loop()
            _set_running_loop(self)
            try:
                self._free_held_processes()
            finally:
                _set_running_loop(running_loop)
            for task in asyncio.all_tasks(self):
                task._log_destroy_pending = False  # type: ignore[attr-defined]  # the program was stuck, and said so
        super().close()
        self._soon.clear()
        self._timers.clear()

    async def shutdown_asyncgens(self) -> None:
        """Close generators in the order in which they began, without those of killed and frozen processes."""
        open_ones = [one for one, process in self._generators.items() if process is None or process._held is None]
        self._generators.clear()
        results = await asyncio.gather(*(generator.aclose() for generator in open_ones), return_exceptions=True)
        for generator, result in zip(open_ones, results, strict=True):
            if isinstance(result, Exception):
                message = f"an error occurred during closing of asynchronous generator {generator!r}"
                self.call_exception_handler({"message": message, "exception": result, "asyncgen": generator})

    # -- threads and signals ---------------------------------------------------------------------------------------

    def run_in_executor(
        self,
        executor: Executor | None,  # noqa: ARG002
        func: Callable[[*Args], Result],
        *args: *Args,
    ) -> asyncio.Future[Result]:
        """Run a function at once, in this thread. Callbacks of its future run a little later, as those of any other."""
        outcome: ThreadFuture[Result] = ThreadFuture()
        running_loop = _get_running_loop()
        _set_running_loop(None)  # as in another thread
        try:
            outcome.set_result(func(*args))
        except BaseException as error:  # noqa: BLE001 - whoever awaits the future gets it
            outcome.set_exception(error)
        finally:
            _set_running_loop(running_loop)
        return asyncio.wrap_future(outcome, loop=self)

    def set_default_executor(self, executor: Executor) -> None:
        """Has no effect: see `run_in_executor`."""

    def add_signal_handler(self, sig: int, callback: Callable[[*Args], object], *args: *Args) -> None:
        """Have a function called by `Process.send_signal`. Has no effect outside of all processes."""
        process = _current.get()
        if process is not None:
            handler = process._signal_handlers[sig] = _Handle()
            handler.callback, handler.args, handler.context = callback, args, copy_context()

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
    """Say which task of which process waits, and in which function, with its callers."""
    process, places = getattr(task, "process", None), []
    awaited: Any = task.get_coro()
    while (frame := getattr(awaited, "cr_frame", None)) is not None:
        places.append(f"{awaited.__qualname__}:{frame.f_lineno}")
        awaited = awaited.cr_await
    return f"{task.get_name()}{f' of {process.name}' if process else ''}: {' > '.join(places)}"
