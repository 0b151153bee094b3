"""Schedules the mutants over forked children, and notes what became of each."""

from __future__ import annotations

import gc
import json
import math
import os
import selectors
import signal
import time
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from itertools import accumulate
from types import FunctionType

import pytest
from attrs import define, field, frozen

from harness.checking.mutation.baseline import Baseline
from harness.checking.mutation.judge import Order, Report, Source, files_of, judge_swap, live_functions, with_tests
from harness.checking.mutation.operators import Mutant

COST_FACTOR = 5
COST_MORE_S = 3.0
"""A test may take so many times its processor time without a mutant, and so much more."""
BUDGET_S = 5.0
"""An explained mutant is judged by tests that take no longer than this together without a mutant. Other mutants have no
budget: nearly all die sooner, and which tests fit varies with each measurement."""
WALL_FACTOR = 20
WALL_MORE_S = 240.0
"""The same for the whole child by the wall clock, for children that hang outside of Python. The computer may be
busy."""


@frozen
class Result:
    """`outcome`: killed, timeout, survived, unreached (no test executes it) or same code; `killer`: the test."""

    mutant: Mutant
    outcome: str
    killer: str | None = None
    seconds: float = 0.0

    @property
    def killed(self) -> bool:
        """True if some test noticed the mutant."""
        return self.outcome in ("killed", "timeout")

    @property
    def survives(self) -> bool:
        """True if no test noticed the mutant, which differs from the code."""
        return self.outcome in ("survived", "unreached")


@frozen
class Task:
    """A mutant to judge by `tests`, or by those that execute it if there are none given (see BUDGET_S)."""

    module: str
    index: int
    tests: tuple[str, ...] = ()
    is_explained: bool = False


@define(eq=False)
class _Running:
    task: Task
    order: Order
    began_s: float
    pid: int | None = None
    text: bytes = b""
    words: dict[str, object] = field(factory=dict)
    forced: bool = False


class Campaign:
    """Judges tasks, `jobs` at a time, and hands each result to `note`."""

    def __init__(
        self, sources: dict[str, Source], baseline: Baseline, jobs: int, note: Callable[[Result], None]
    ) -> None:
        self._sources = sources
        self._baseline = baseline
        self._jobs = jobs
        self._note = note
        self._functions: dict[str, list[FunctionType]] = {}
        self._collected: set[str] = set()
        self._kills: dict[tuple[str, str], Counter[str]] = defaultdict(Counter)
        self._tries: dict[tuple[str, str], Counter[str]] = defaultdict(Counter)

    def run(self, tasks: Iterable[Task]) -> int:
        """Judge all tasks. Returns an exit code."""

        def loop(session: pytest.Session) -> None:
            self._functions = live_functions()
            self._collected = {item.nodeid for item in session.items}
            gc.collect()
            gc.freeze()
            self._loop(session, tasks)

        return with_tests(loop, files_of(self._baseline.costs_s))

    def _loop(self, session: pytest.Session, tasks: Iterable[Task]) -> None:
        waiting = iter(tasks)
        with selectors.DefaultSelector() as selector:
            exhausted = False
            while True:
                while not exhausted and len(selector.get_map()) < self._jobs:
                    task = next(waiting, None)
                    exhausted = task is None
                    if task is not None:
                        self._start(session, selector, task)
                if not selector.get_map():
                    return
                for key, _ in selector.select(timeout=5.0):
                    running: _Running = key.data
                    data = os.read(key.fd, 65536)
                    if data:
                        self._hear(running, data)
                        continue
                    selector.unregister(key.fd)
                    os.close(key.fd)
                    self._ended(running)
                self._stop_hanging(selector)

    def _start(self, session: pytest.Session, selector: selectors.BaseSelector, task: Task) -> None:
        source = self._sources[task.module]
        mutant = source.mutants[task.index]
        tests = task.tests or tuple(self._order(source, mutant, BUDGET_S if task.is_explained else math.inf))
        if not tests or not self._collected.issuperset(tests):
            self._note(Result(mutant, "unreached"))
            return
        limits_s = tuple(COST_MORE_S + COST_FACTOR * self._baseline.costs_s.get(each, 10.0) for each in tests)
        order = Order(task.module, task.index, tests, limits_s)
        reading, writing = os.pipe()
        if os.fork() == 0:
            os.close(reading)
            judge_swap(session, source, order, self._functions.get(str(source.path), []), Report(writing))
        os.close(writing)
        selector.register(reading, selectors.EVENT_READ, _Running(task, order, time.monotonic()))

    def _order(self, source: Source, mutant: Mutant, budget_s: float) -> list[str]:
        """The tests that can notice the mutant, those first that killed most per second in the same function."""
        costs_s = self._baseline.costs_s
        tests = self._baseline.covering(source.path, *mutant.lines)
        near, far = (source.path.name, mutant.function), (source.path.name, "")
        near_kills, far_kills = self._kills[near], self._kills[far]
        near_tries, far_tries = self._tries[near], self._tries[far]

        def worth(test: str) -> float:
            kills = near_kills[test] + 0.2 * far_kills[test] + 0.05
            tries = near_tries[test] + 0.2 * far_tries[test] + 1
            return kills / tries / (costs_s[test] + 0.01)

        ordered = sorted(tests, key=lambda each: (-worth(each), each))
        spent_s = list(accumulate(costs_s[each] for each in ordered))
        return ordered[: max(1, bisect_right(spent_s, budget_s))]

    def _hear(self, running: _Running, data: bytes) -> None:
        running.text += data
        *lines, running.text = running.text.split(b"\n")
        for line in lines:
            running.words.update(json.loads(line))
        pid = running.words.get("pid")
        running.pid = pid if isinstance(pid, int) else None

    def _stop_hanging(self, selector: selectors.BaseSelector) -> None:
        for key in list(selector.get_map().values()):
            running: _Running = key.data
            limit_s = WALL_MORE_S + WALL_FACTOR * sum(
                self._baseline.costs_s.get(each, 10.0) for each in running.order.tests
            )
            if running.pid is not None and time.monotonic() - running.began_s > limit_s and not running.forced:
                running.forced = True
                os.kill(running.pid, signal.SIGKILL)

    def _ended(self, running: _Running) -> None:
        self._reap()
        outcome = running.words.get("outcome")
        mutant = self._sources[running.task.module].mutants[running.task.index]
        position = running.words.get("test", running.words.get("running"))
        killer = running.order.tests[position] if isinstance(position, int) else None
        if outcome is None:
            outcome = "timeout" if running.forced else "killed"  # it ended without a word: out of memory, or crashed
        if outcome in ("survived", "same code"):
            killer = None
        self._learn(mutant, running.order.tests, killer)
        self._note(Result(mutant, str(outcome), killer, time.monotonic() - running.began_s))

    def _learn(self, mutant: Mutant, tests: tuple[str, ...], killer: str | None) -> None:
        tried = tests[: tests.index(killer) + 1] if killer in tests else tests
        file = self._sources[mutant.module].path.name
        for place in ((file, mutant.function), (file, "")):
            self._tries[place].update(tried)
            if killer is not None:
                self._kills[place][killer] += 1

    def _reap(self) -> None:
        try:
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
        except ChildProcessError:
            return
