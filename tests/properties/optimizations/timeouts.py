"""Compares `TimerQueue` with one timer of the event loop for each timeout."""

import math
from collections.abc import Callable

from hypothesis import strategies as st
from hypothesis.stateful import invariant, precondition, rule

from callboard.testing.virtual_time import compute
from callboard.util.timer_queue import Cancel, TimerQueue
from tests.properties.optimizations.loop_machine import LoopMachine

DELAYS_S = st.integers(-1, 12)
ACTIONS = st.sampled_from(["return", "repeat", "raise"])


class Timeouts:
    """Sets timers with `call_at`, and records when each fires."""

    def __init__(self, call_at: Callable[..., Cancel], clock: Callable[[], float]) -> None:
        self.call_at, self.clock = call_at, clock
        self.cancels: list[Cancel] = []
        self.fired: list[tuple[int, float]] = []

    def add(self, delay_s: int, action: str) -> None:
        self.cancels.append(self.call_at(self.clock() + delay_s, self.fire, (len(self.cancels), action)))

    def fire(self, timer: tuple[int, str]) -> None:
        number, action = timer
        self.fired.append((number, self.clock()))
        if action == "repeat":
            self.call_at(self.clock() + number % 3, self.fire, (number, "return"))
        elif action == "raise":
            raise RuntimeError("this must not affect other timers")


class TimeoutMachine(LoopMachine):
    """The same timers fire at the same times."""

    def __init__(self) -> None:
        super().__init__()
        self.loop.set_exception_handler(lambda *_: None)
        self.queue = TimerQueue()
        self.optimized = Timeouts(self.queue.add, self.loop.time)
        self.plain = Timeouts(lambda *timer: self.loop.call_at(*timer).cancel, self.loop.time)

    @rule(delays_s=st.lists(DELAYS_S, min_size=1, max_size=6), action=ACTIONS)
    def add(self, delays_s: list[int], action: str) -> None:
        for delay_s in delays_s:
            self.call(self.optimized.add, delay_s, action)
            self.call(self.plain.add, delay_s, action)

    @precondition(lambda self: self.plain.cancels)
    @rule(age=st.integers(1, 6))
    def cancel(self, age: int) -> None:
        for side in (self.optimized, self.plain):
            side.cancels[-age % len(side.cancels)]()

    @rule(delay_s=DELAYS_S, lasting_s=st.permutations(range(2, 8)))
    def finish_many_calls(self, delay_s: int, lasting_s: list[int]) -> None:
        """Cancel timers until the queue compacts its heap, and no longer: further ones would repair a broken order."""

        def finish_calls() -> None:
            size = -1
            while size < (size := len(self.queue._heap)):
                self.queue.add(self.loop.time() + delay_s, print, None)()

        self.add(lasting_s, "return")
        self.call(finish_calls)

    @rule()
    def close(self) -> None:
        self.queue.close()
        assert self.queue._callbacks or self.loop._next_due_s() == math.inf, "an empty queue kept its timer"

    @rule(duration_s=st.integers(1, 12), is_blocked=st.booleans())
    def pass_time(self, duration_s: int, is_blocked: bool) -> None:
        if is_blocked:
            self.call(compute, duration_s * 1000)
        else:
            self.advance(duration_s * 1000)

    @invariant()
    def compare(self) -> None:
        assert sorted(self.optimized.fired) == sorted(self.plain.fired), "timers fired at other times"
