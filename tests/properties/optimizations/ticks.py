"""Compares `TickTimer`, which keeps an earlier timer, with a timer that is replaced for each new deadline."""

import asyncio

from hypothesis import strategies as st
from hypothesis.stateful import invariant, rule

from callboard.util.tick_timer import TickTimer
from tests.properties.optimizations.loop_machine import LoopMachine


class TickMachine(LoopMachine):
    """Each deadline is handled at the same time. As in the drivers, an early tick only sets the timer again."""

    def __init__(self) -> None:
        super().__init__()
        self.timer = TickTimer(self.tick)
        self.plain: asyncio.TimerHandle | None = None
        self.deadline_ms: int | None = None
        self.handled_ms: list[int] = []
        self.expected_ms: list[int] = []

    def tick(self) -> None:
        now_ms = self.loop.now_ms()
        if self.deadline_ms is not None and self.deadline_ms <= now_ms:
            self.handled_ms.append(now_ms)
            self.deadline_ms = None
        self.timer.set(self.deadline_ms, now_ms)

    @rule(delay_ms=st.none() | st.integers(-2, 8))
    def set_deadline(self, delay_ms: int | None) -> None:
        self.deadline_ms = None if delay_ms is None else self.loop.now_ms() + delay_ms
        self.call(self.timer.set, self.deadline_ms, self.loop.now_ms())
        if self.plain is not None:
            self.plain.cancel()
        if delay_ms is not None:
            delay_s = max(delay_ms, 1) / 1000  # a past deadline must not make the driver spin
            self.plain = self.loop.call_later(delay_s, lambda: self.expected_ms.append(self.loop.now_ms()))

    @rule()
    def cancel(self) -> None:
        self.timer.cancel()
        if self.plain is not None:
            self.plain.cancel()

    @rule(duration_ms=st.integers(1, 8))
    def pass_time(self, duration_ms: int) -> None:
        self.advance(duration_ms)

    @invariant()
    def compare(self) -> None:
        assert self.handled_ms == self.expected_ms, "a deadline was missed, or handled after its cancellation"
