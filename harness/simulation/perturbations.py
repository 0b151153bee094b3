"""Perturbations: the simulator lets seams take their time, wakes the event loop late, and cancels at the worst moment.

None of these is a fault: each can happen to any program on asyncio. The loop keeps what asyncio promises: callbacks run
in the order of their registration, and timers in the order of their times, never early.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar
from enum import StrEnum
from functools import partial
from inspect import currentframe, getcoroutinelocals
from random import Random
from typing import Any, TypeVar

from attrs import define, field

from callboard.host.actor.turn import Turn, get_current_turn
from callboard.testing.virtual_time import Process, VirtualLoop, current_process

Result = TypeVar("Result")

PAUSED_PERCENT = 20
"""Of the accesses to a seam."""
ITERATIONS_MAX = 4
DELAYED_PERCENT = 40
"""Of the pauses: these take virtual time too."""
LATE_WAKE_UP_PERCENT = 20
TIMEOUTS = frozenset({"_on_timeout", "_release_waiter"})
"""The names of the callbacks by which `asyncio.timeout` and `asyncio.wait` end a wait."""


class Perturbation(StrEnum):
    """What the simulator does beside faults. The docstring of each says when it counts as having had an effect."""

    TRANSPORT = "a read or write on the wire returns late"
    STORE = "an access to the store returns late"
    LOG = "a proposal or confirmed read returns late"
    """These three: an access of the same process to any seam ended meanwhile."""
    WAKE_UP = "the event loop wakes up late"
    """Timers of one process that were due at different times ran in one iteration."""
    LATE_ACCESS = "an access to the store, or its answer, is long on its way"
    """The host had stopped waiting for the answer."""
    CALLER = "a caller is cancelled at the worst moment"
    READER = "a reader is cancelled at the worst moment"
    TURN = "a turn is cancelled at the worst moment"
    """These three: the call or turn had not ended yet."""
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
    """Draws and counts the perturbations of one run.

    `delay_ms`: the longest delay at a seam, and twice the longest delay of a wake-up; 0 for no pauses and delays.
    `cancel_percent`: of the waits of callers, readers and turns, and of the tasks that they start.
    May be changed at any time.
    """

    random: Random
    delay_ms: int = 0
    cancel_percent: float = 0
    made: Counter[Perturbation] = field(init=False, factory=Counter)
    effective: Counter[Perturbation] = field(init=False, factory=Counter)
    _accesses: Counter[Process | None] = field(init=False, factory=Counter)
    """How many accesses to seams have ended in each process."""

    def roll(self, percent: float) -> bool:
        """Draw whether something happens."""
        return percent > 0 and 100 * self.random.random() < percent

    def count(self, perturbation: Perturbation, *, had_effect: bool) -> None:
        """Count a perturbation that was made."""
        self.made[perturbation] += 1
        self.effective[perturbation] += had_effect

    async def maybe_delay(self, seam: Perturbation, access: Awaitable[Result]) -> Result:
        """Await an access to a seam. Now and then its result or error comes some iterations of the loop later."""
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
        """Let the present task be cancelled just after one of its waits in this block has ended, or a wait of a task
        that it starts there. The block then raises TimeoutError, as `asyncio.timeout` does."""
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
        """Draw whether to cancel the present caller, or else this turn. Returns the callback that does so."""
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
    """Carries out the perturbations that need the event loop's help, and reports waits that end by their timeout."""

    def __init__(self) -> None:
        super().__init__()
        self.perturbations = Perturbations(Random(0))
        self.timed_out: Callable[[str], None] | None = None
        """Gets the qualified name of each function whose `TimeLimit` or `asyncio.wait` runs out."""

    def create_future(self) -> asyncio.Future[Any]:
        """Return a future. If a cancellation is to follow its end, that is its first callback: so it runs before the
        task that waits for the future."""
        future: asyncio.Future[Any] = asyncio.Future(loop=self)
        if self.perturbations.cancel_percent and (cancel := self.perturbations.draw_cancellation(get_current_turn())):
            future.add_done_callback(cancel)
        return future

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        """Return a task. A cancellation of the caller, or of the turn that the task is to run, may come before the
        task's first step."""
        if self.perturbations.cancel_percent:
            arguments = getcoroutinelocals(coro).values()
            turn = next((each for each in arguments if isinstance(each, Turn)), None)
            if cancel := self.perturbations.draw_cancellation(turn):
                self.call_soon(cancel)
        return super().create_task(coro, **options)

    def _advance_time(self) -> None:
        """Wake up late now and then, as a busy computer does: all timers that are due by then run in one iteration."""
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
    """Name the function that asks asyncio for a timer now."""
    frame = currentframe()
    while frame is not None and not frame.f_globals["__name__"].startswith("asyncio"):
        frame = frame.f_back
    while frame is not None and frame.f_globals["__name__"].startswith(("asyncio", "callboard.util.futures")):
        frame = frame.f_back
    return "" if frame is None else frame.f_code.co_qualname


def _report(timed_out: Callable[[str], None], function: str, callback: Callable[..., object], *args: Any) -> None:
    timed_out(function)
    callback(*args)
