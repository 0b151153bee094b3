"""Scheduling perturbations: delayed I/O, late event loop wake-ups and badly timed cancellations.

These are not faults; any asyncio program can encounter them. The loop preserves asyncio's guarantees: callbacks run in
registration order, and timers in deadline order and never early.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar
from enum import StrEnum
from functools import partial
from inspect import currentframe, getcoroutinelocals
from random import Random
from typing import Any

from attrs import define, field

from callboard.host.execution.turn import Turn, get_current_turn
from callboard.testing.virtual_time import Process, VirtualLoop, current_process

PAUSED_PERCENT = 20
"""Percentage of transport, store and log accesses that return late."""
ITERATIONS_MAX = 4
DELAYED_PERCENT = 40
"""Percentage of those pauses that also take virtual time."""
LATE_WAKE_UP_PERCENT = 20
TIMEOUTS = frozenset({"_on_timeout", "_release_waiter"})
"""The names of the callbacks by which `asyncio.timeout` and `asyncio.wait` end a wait."""


class Perturbation(StrEnum):
    """Kinds of perturbation. The notes below say when each counts as effective."""

    TRANSPORT = "a transport read or write returns late"
    STORE = "a store access returns late"
    LOG = "a proposal or linearizable read returns late"
    """The three above: another I/O operation in the same process completed during the delay."""
    WAKE_UP = "the event loop wakes up late"
    """Timers of one process that were due at different times ran in one iteration."""
    LATE_ACCESS = "a store access or its response is delayed"
    """The host had already timed out."""
    CALLER = "a caller is cancelled at the worst moment"
    READER = "a reader is cancelled at the worst moment"
    TURN = "a turn is cancelled at the worst moment"
    """The three above: the call or turn was still running."""
    STREAM = "a stream breaks just after a message has arrived"
    """The stream had not ended yet."""


@define(eq=False)
class _Call:
    """A caller's task in one call. Tasks that the call starts inherit this record."""

    kind: Perturbation
    task: asyncio.Task[Any]
    over: bool = False
    cancelled: bool = False


_call: ContextVar[_Call | None] = ContextVar("cancellable_call", default=None)


@define(eq=False)
class Perturbations:
    """Generates and counts a run's perturbations.

    Attributes:
        delay_ms: Maximum I/O delay, and twice the maximum wake-up delay. 0 disables both.
        cancel_percent: Chance of cancelling a caller, reader or turn at each wait or task start. May be changed at any
            time.
    """

    random: Random
    delay_ms: int = 0
    cancel_percent: float = 0
    made: Counter[Perturbation] = field(init=False, factory=Counter)
    effective: Counter[Perturbation] = field(init=False, factory=Counter)
    _accesses: Counter[Process | None] = field(init=False, factory=Counter)
    """Completed I/O operations per process."""

    def roll(self, percent: float) -> bool:
        """Return True with the given probability in percent."""
        return percent > 0 and 100 * self.random.random() < percent

    def count(self, perturbation: Perturbation, *, had_effect: bool) -> None:
        """Count a perturbation that was made."""
        self.made[perturbation] += 1
        self.effective[perturbation] += had_effect

    async def maybe_delay[Result](self, seam: Perturbation, access: Awaitable[Result]) -> Result:
        """Await an I/O operation, sometimes delaying its result or error."""
        try:
            result = await access
        except Exception:
            await self._pause(seam)
            raise
        await self._pause(seam)
        return result

    async def _pause(self, seam: Perturbation) -> None:
        process = current_process()
        if self.delay_ms and self.roll(PAUSED_PERCENT):
            before = self._accesses[process]
            if self.roll(DELAYED_PERCENT):
                await asyncio.sleep(self.random.random() * self.delay_ms / 1000)
            for _ in range(self.random.randint(1, ITERATIONS_MAX)):
                await asyncio.sleep(0)
            self.count(seam, had_effect=self._accesses[process] != before)
        self._accesses[process] += 1

    @contextmanager
    def cancellable(self, kind: Perturbation) -> Iterator[None]:
        """Allow the current task to be cancelled just after a wait completes in this block or in its child tasks.

        Raises:
            TimeoutError: A cancellation was injected, as with `asyncio.timeout`.
            asyncio.CancelledError: The task was cancelled for another reason.
        """
        task = asyncio.current_task()
        assert task is not None
        call = _Call(kind, task)
        _call.set(call)
        try:
            yield
        except asyncio.CancelledError:
            if call.cancelled and task.uncancel() == 0:
                raise TimeoutError from None
            raise
        finally:
            call.over = True

    def draw_cancellation(self, turn: Turn | None) -> Callable[..., None] | None:
        """Randomly return a callback that cancels the current caller or `turn`; otherwise None."""
        call = _call.get()
        if call is not None and not call.over and self.roll(self.cancel_percent):
            return partial(self._cancel_call, call)
        if turn is not None and not turn.over and self.roll(self.cancel_percent):
            return partial(self._cancel_turn, turn)
        return None

    def _cancel_call(self, call: _Call, *_: object) -> None:
        had_effect = not call.over and not call.cancelled
        self.count(call.kind, had_effect=had_effect)
        if had_effect:
            call.cancelled = True
            call.task.cancel()

    def _cancel_turn(self, turn: Turn, *_: object) -> None:
        self.count(Perturbation.TURN, had_effect=not turn.over)
        if not turn.over:
            turn.cancel()


class PerturbedLoop(VirtualLoop):
    """An event loop that injects late wake-ups and cancellations, and reports waits that time out."""

    def __init__(self) -> None:
        super().__init__()
        self.perturbations = Perturbations(Random(0))
        self.timed_out: Callable[[str], None] | None = None
        """Gets the qualified name of each function whose `asyncio.timeout` or `asyncio.wait` runs out."""

    def create_future(self) -> asyncio.Future[Any]:
        """Create a future, sometimes with a first callback that cancels the waiter before it resumes."""
        future: asyncio.Future[Any] = asyncio.Future(loop=self)
        if self.perturbations.cancel_percent and (cancel := self.perturbations.draw_cancellation(get_current_turn())):
            future.add_done_callback(cancel)
        return future

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        """Create a task, sometimes cancelling its caller or turn before its first step."""
        if self.perturbations.cancel_percent:
            arguments = getcoroutinelocals(coro).values()
            turn = next((each for each in arguments if isinstance(each, Turn)), None)
            if cancel := self.perturbations.draw_cancellation(turn):
                self.call_soon(cancel)
        return super().create_task(coro, **options)

    def _advance_time(self) -> None:
        """Occasionally wake up late, like a busy machine, so that several timers fire in one iteration."""
        before_s, perturbations = self._now_s, self.perturbations
        super()._advance_time()
        if self._now_s == before_s or not perturbations.delay_ms or not perturbations.roll(LATE_WAKE_UP_PERCENT):
            return
        self._now_s += perturbations.random.random() * perturbations.delay_ms / 2000
        due, places = set[tuple[Process | None, float]](), [0]
        while places:  # from the top of the heap down to the timers that are not due
            place = places.pop()
            if place < len(self._timers) and self._timers[place][0] <= self._now_s:
                due_s, _, timer = self._timers[place]
                places += 2 * place + 1, 2 * place + 2
                if not timer.cancelled():
                    due.add((timer.context.run(current_process), due_s))
        perturbations.count(Perturbation.WAKE_UP, had_effect=len(due) > len({process for process, _ in due}))

    def _add_timer(
        self, when_s: float, callback: Callable[..., object], args: tuple[Any, ...], context: Context | None
    ) -> asyncio.TimerHandle:
        if self.timed_out is not None and getattr(callback, "__name__", "") in TIMEOUTS:
            callback = partial(_report, self.timed_out, _waiting_function(), callback)
        return super()._add_timer(when_s, callback, args, context)


def _waiting_function() -> str:
    """Return the name of the function that is creating an asyncio timer."""
    frame = currentframe()
    while frame is not None and not frame.f_globals["__name__"].startswith("asyncio"):
        frame = frame.f_back
    while frame is not None and frame.f_globals["__name__"].startswith("asyncio"):
        frame = frame.f_back
    return "" if frame is None else frame.f_code.co_qualname


def _report(timed_out: Callable[[str], None], function: str, callback: Callable[..., object], *args: Any) -> None:
    timed_out(function)
    callback(*args)
