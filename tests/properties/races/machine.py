"""Lets events happen to real code in any order, and checks its promises after each: the base of the machines here.

A machine names the events that can happen now. A script, which Hypothesis draws, chooses one after the other, and says
how many iterations of the event loop lie between two of them: often so few that both race. The rule for races does the
same with timers: time passes until a timer is almost due, and the timer fires just before or after the next event,
which is mostly the end of an access.

In every machine, no exception may reach the event loop or the log, and stopped code leaves no task, timer, permit, lock
or queue entry behind. Before the code stops, `check_reuse` uses the same ids and connections again.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import zlib
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from random import Random
from typing import Any, ClassVar

from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from structlog.testing import capture_logs

from callboard.system import System
from callboard.testing.network import Network
from callboard.testing.virtual_time import advance, get_virtual_loop, run, settle
from tests.properties.races.held import Event, Gate, HeldTransport
from tests.properties.races.resources import track_resources
from tests.support.leaks import wait_until_released

STEPS = 40
SCRIPT_BYTES = 2 + 3 * STEPS
"""The first two bytes choose the weights of events, and what is held at first. Each step has three: the kind of its
event, to whom it happens, and the gap that follows. A step that begins with 0 is left out, so that scripts shrink."""
GAPS = (None, 0, 1, 2, 3, 4, 5, 7, 0, 1, None, None, None, None)
"""Iterations of the event loop after an event. None: until every task waits."""
LEADS = (0, 1, -1, 2, -1, 3, -2, 4, 0, 5)
"""In a race: the iterations from the event until the timer is due; below 0 the timer is due first."""
RACE = "a timer is almost due"
WEIGHTS = (1, 0, 1, 2, 4)
"""Each script favours some kinds of events and leaves out others, so that it gets far in one direction."""
ALMOST_S = 1e-5
HORIZON_S = 120
"""Machines disable a timer by setting it later than this."""
FAKES = ("callboard.testing", "callboard.transport", "tests")
"""The modules whose timers belong to the surroundings of the code under test."""


class Machine:
    """The code under test, its surroundings, and its promises. Subclasses fill in the six methods that come first."""

    held: ClassVar[tuple[str, ...]] = ()
    """The kinds of accesses that scripts hold."""
    pauses_ms: ClassVar[tuple[int, ...]] = ()
    """How much time may pass in one step."""
    lingering: ClassVar[tuple[str, ...]] = ()
    """The names of functions whose timers may outlast the code."""

    async def begin(self) -> None:
        """Start the code."""

    def events(self) -> Iterable[Event]:
        """Return what can happen now, besides what the gate and time do."""
        return ()

    async def check(self) -> None:
        """Check what holds after each step."""

    def check_at_rest(self) -> None:
        """Check what holds when every task waits, and none of them at the gate."""

    async def reuse(self) -> None:
        """Use the script's ids and connections again, and require success."""

    async def end(self) -> None:
        """Check what holds once nothing is held any more, call `check_reuse`, and stop the code."""

    def __init__(self) -> None:
        self.loop = get_virtual_loop("a machine")
        self.gate = Gate(*self.held)
        self.network = Network(Random(0), latency_ms=(0, 0))
        self.tasks: list[asyncio.Task[Any]] = []
        self._broken: list[str] = []
        self._almost_due_s: float | None = None
        self._waits_for_timers = False
        self._list_held: Callable[[], list[str]] = list

    def system(self, node: str) -> System:
        """Return the surroundings of a process, with a held wire."""
        return System(HeldTransport(self.gate, node, self.network.transport(node)), self.loop, Random(node))

    def start(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Run a task. If it raises an exception, the machine fails."""
        task = asyncio.ensure_future(work)
        self.tasks.append(task)
        return task

    def require(self, holds: object, guarantee: str) -> None:
        """Assert something where the code under test would catch the AssertionError."""
        if not holds:
            self._broken.append(guarantee)

    async def check_released(self) -> None:
        """Require that no permit, lock or queue entry stays held."""
        await wait_until_released(self._list_held)

    async def check_reuse(self) -> None:
        """Let the pending timers fire, then require that the code still works.

        Half of the scripts skip the wait, because it would hide timers that nobody cancelled.
        """
        if self._waits_for_timers:
            delays_s = [due_s - self.loop.time() for due_s, _ in self._timers()]
            self.steps.append("all timers fire")
            await advance(max((each for each in delays_s if each <= HORIZON_S), default=0) * 1000 + 1)
        async with asyncio.timeout(HORIZON_S):
            await self.reuse()
        await self._after_step()

    # -- playing a script ------------------------------------------------------------------------------------------

    async def play(self, script: bytes, steps: list[str]) -> None:
        """Play a script, and note in `steps` what happens."""
        self.steps = steps
        self._waits_for_timers = script[0] % 2 == 0
        with track_resources() as self._list_held:
            await self._play(script)
            await self.check_released()

    async def _play(self, script: bytes) -> None:
        self.loop.set_exception_handler(lambda _, what: self._broken.append(f"the event loop got {what}"))
        await self.begin()
        await settle()
        self.gate.held.update(kind for bit, kind in enumerate(self.held) if script[1] >> bit & 1)
        self.steps.append(f"held at first: {sorted(self.gate.held)}")
        for kind, whom, gap in zip(script[2::3], script[3::3], script[4::3], strict=True):
            if kind:
                await self._step(script[0], kind, whom, gap)
                await self._after_step()
        self.steps.append("nothing is held any more")
        self.gate.free()
        await settle()
        await self._after_step()
        self.check_at_rest()
        await self.end()
        await settle()
        self._raise_failures()
        assert asyncio.all_tasks() == {asyncio.current_task()}, "a task is left"
        left = [name for _, name in self._timers() if name.rpartition(".")[2] not in self.lingering]
        assert not left, "a timer is left"

    async def _step(self, favours: int, kind: int, whom: int, gap: int) -> None:
        due_s, self._almost_due_s = self._almost_due_s, None
        if due_s is None:
            await self._happen([*self.events(), *self.gate.events(), *self._times()], favours, kind, whom)
        else:
            lead = LEADS[gap % len(LEADS)]
            if lead < 0:
                self._reach(due_s)
                await self._iterate(-lead)
            replies = [each for each in self.gate.events() if each[0] == "answered" and kind % 4]
            await self._happen(replies or [*self.events(), *self.gate.events()], favours, kind // 4, whom)
            if lead >= 0:
                await self._iterate(lead)
                self._reach(due_s)
            gap //= len(LEADS)
        if self._almost_due_s is None:
            await self._iterate(GAPS[gap % len(GAPS)])

    async def _happen(self, events: Iterable[Event], favours: int, kind: int, whom: int) -> None:
        by_kind: dict[str, list[Event]] = {}
        for event in events:
            by_kind.setdefault(event[0], []).append(event)
        kinds = [each for each in by_kind for _ in range(_weight(favours, each))] or list(by_kind)
        if kinds:
            possible = by_kind[kinds[(kind - 1) % len(kinds)]]
            name, subject, function = possible[whom % len(possible)]
            self.steps.append(f"{name}: {subject}")
            if inspect.iscoroutine(work := function()):
                await work

    async def _iterate(self, iterations: int | None) -> None:
        if iterations is not None:
            self.steps.append(f"  {iterations} iterations later")
            for _ in range(iterations):
                await asyncio.sleep(0)
            return
        await settle()
        if not self.gate.waiting:
            self.check_at_rest()

    async def _after_step(self) -> None:
        self._raise_failures()
        await self.check()

    def _raise_failures(self) -> None:
        assert not self._broken, self._broken[0]
        for task in [each for each in self.tasks if each.done()]:
            self.tasks.remove(task)
            if not task.cancelled():
                task.result()

    # -- time ------------------------------------------------------------------------------------------------------

    def _times(self) -> Iterator[Event]:
        for pause_ms in self.pauses_ms:
            yield "time passes", f"{pause_ms} ms", partial(advance, pause_ms)
        now_s = self.loop.time()
        for due_s, name in sorted(self._timers()):
            if now_s + ALMOST_S < due_s <= now_s + max(self.pauses_ms, default=0) / 1000:
                yield RACE, name, partial(self._approach, due_s)

    def _timers(self) -> Iterator[tuple[float, str]]:
        """When the timers of the code under test are due, and the names of their functions."""
        for due_s, _, timer in self.loop._timers:
            function = getattr(timer.callback, "func", timer.callback)
            if function is not None and not (getattr(function, "__module__", "") or "").startswith(FAKES):
                yield due_s, function.__qualname__

    async def _approach(self, due_s: float) -> None:
        await advance((due_s - ALMOST_S - self.loop.time()) * 1000)
        self._almost_due_s = due_s

    def _reach(self, due_s: float) -> None:
        """Set the clock, and run nothing: the timer shares the next iteration with what is ready."""
        self.steps.append("the timer is due")
        self.loop._now_s = max(due_s, self.loop.time())


@cache
def _weight(favours: int, kind: str) -> int:
    if kind == RACE:
        return 3
    return WEIGHTS[zlib.crc32(f"{favours} {kind}".encode()) % len(WEIGHTS)] if favours else 1


@contextmanager
def _no_exception_logged() -> Iterator[None]:
    records: list[logging.LogRecord] = []
    handler = logging.Handler()
    handler.emit = records.append  # type: ignore[assignment]
    logger = logging.getLogger("callboard")
    logger.addHandler(handler)
    try:
        with capture_logs() as lines:
            yield
    finally:
        logger.removeHandler(handler)
    logged = [*(each for each in records if each.exc_info), *(each for each in lines if "exc_info" in each)]
    assert not logged, "an exception was logged"


def play(machine: type[Machine], script: bytes) -> None:
    """Play one script on a new machine. A failure has the steps as a note."""
    steps: list[str] = []

    async def main() -> None:
        await machine().play(script, steps)

    try:
        with _no_exception_logged():
            run(main())
    except Exception as failure:
        failure.add_note("\n".join(steps))
        raise


def fixed_scripts(count: int) -> list[bytes]:
    """Return scripts that are the same in every run."""
    return [Random(number).randbytes(SCRIPT_BYTES) for number in range(count)]


def guarantees_hold(machine: type[Machine], *, scripts: int) -> Callable[[], None]:
    """Return a test that plays so many fixed scripts, so that what it notices is no matter of luck. Then Hypothesis
    draws a fifth as many new ones; with the profile `nightly` twenty times as many."""

    @settings(
        max_examples=max(1, scripts * settings().max_examples // 250),
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
        database=None,
    )
    @given(st.binary(min_size=SCRIPT_BYTES, max_size=SCRIPT_BYTES))
    def test(script: bytes) -> None:
        play(machine, script)

    for script in fixed_scripts(scripts):
        test = example(script)(test)
    return test
