"""The time of day for reminders: the wall clock, without jumps that last only for a moment."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from attrs import define, field

from callboard.host.common.logs import get_logger
from callboard.system import Clock

log = get_logger(__name__)

STEP_MS = 2_000
"""A host follows smaller changes of its wall clock at once."""
DOUBT_MS = 300_000
"""The longest time for which a host ignores a jump of its wall clock."""
CLOCK_CHECK_MS = 5_000
"""The longest time between two looks at the wall clock while something waits for it."""


@define(eq=False)
class SteadyClock:
    """Counts on from the former time when the wall clock jumps, until the new time has lasted for DOUBT_MS, or for as
    long as the former time had: a host may have started with a wrong clock. Then it calls `jumped`.

    A host that followed each jump would deliver next week's reminders while a time server says "next year".
    """

    clock: Clock
    jumped: Callable[[], None]
    _offset_ms: int | None = field(init=False, default=None)
    """The time of day less the monotonic time."""
    _since_ms: int = field(init=False, default=0)
    """The monotonic time at which the wall clock began to have this offset."""
    _doubted: tuple[int, int] | None = field(init=False, default=None)
    """Another offset that the wall clock has now, and since when."""
    _check: asyncio.TimerHandle | None = field(init=False, default=None)

    def wall_ms(self) -> int:
        """Milliseconds since 1970."""
        now_ms = self.clock.now_ms()
        offset_ms = self.clock.wall_ms() - now_ms
        if self._offset_ms is None:
            self._offset_ms, self._since_ms = offset_ms, now_ms
        if abs(offset_ms - self._offset_ms) <= STEP_MS:
            self._offset_ms, self._doubted = offset_ms, None
        elif self._doubted is None or abs(offset_ms - self._doubted[0]) > STEP_MS:
            self._doubted = offset_ms, now_ms
            ahead_s = round((offset_ms - self._offset_ms) / 1000)
            log.warning("the clock has jumped: reminders follow it only if it stays so", ahead_s=ahead_s)
            self._schedule_check()
        return now_ms + self._offset_ms

    def _schedule_check(self) -> None:
        self.close()
        self._check = asyncio.get_running_loop().call_later(CLOCK_CHECK_MS / 1000, self._follow)

    def _follow(self) -> None:
        self.wall_ms()
        if self._doubted is None:
            return
        offset_ms, doubted_ms = self._doubted
        if self.clock.now_ms() - doubted_ms < min(DOUBT_MS, doubted_ms - self._since_ms):
            self._schedule_check()
            return
        log.warning("the clock has stayed as it was set: reminders follow it now")
        self._offset_ms, self._since_ms, self._doubted = offset_ms, doubted_ms, None
        self.jumped()

    def close(self) -> None:
        """Stop looking at a clock that has jumped."""
        if self._check is not None:
            self._check.cancel()
