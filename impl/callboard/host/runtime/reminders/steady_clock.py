"""A wall clock for reminders that ignores transient jumps.

Firing a year early cannot be undone, while firing minutes late costs little. Stored times are never corrected, because
a host that starts with its clock behind would corrupt them all.
"""

import asyncio
from collections.abc import Callable

from attrs import define, field

from callboard.system import Clock
from callboard.util.logs import get_logger

log = get_logger(__name__)

STEP_MS = 2_000
"""Wall clock adjustments up to this size take effect immediately."""
JUMP_DELAY_MS = 300_000
"""The longest that a wall clock jump is ignored."""
CLOCK_CHECK_MS = 5_000
"""The maximum interval between wall clock checks while waiting for a due time."""


@define(eq=False)
class SteadyClock:
    """A wall clock that follows a jump only after it has persisted, and then calls `jumped`.

    A jump is accepted after JUMP_DELAY_MS, or sooner once it has lasted as long as the previous setting, since
    the host may have started with a wrong clock. Following every jump would deliver next week's reminders whenever a
    time server briefly reported next year.
    """

    clock: Clock
    jumped: Callable[[], None]
    _offset_ms: int | None = field(init=False, default=None)
    """Wall time minus monotonic time."""
    _since_ms: int = field(init=False, default=0)
    """The monotonic time at which this offset first appeared."""
    _pending_jump: tuple[int, int] | None = field(init=False, default=None)
    """An offset that is not accepted yet, and when it first appeared."""
    _check: asyncio.TimerHandle | None = field(init=False, default=None)

    def wall_ms(self) -> int:
        """Return the Unix time in milliseconds."""
        now_ms = self.clock.now_ms()
        offset_ms = self.clock.wall_ms() - now_ms
        if self._offset_ms is None:
            self._offset_ms, self._since_ms = offset_ms, now_ms
        if abs(offset_ms - self._offset_ms) <= STEP_MS:
            self._offset_ms, self._pending_jump = offset_ms, None
        elif self._pending_jump is None or abs(offset_ms - self._pending_jump[0]) > STEP_MS:
            self._pending_jump = offset_ms, now_ms
            ahead_s = round((offset_ms - self._offset_ms) / 1000)
            log.warning("the clock has jumped: reminders ignore the jump unless it persists", ahead_s=ahead_s)
            self._schedule_check()
        return now_ms + self._offset_ms

    def _schedule_check(self) -> None:
        self.close()
        self._check = asyncio.get_running_loop().call_later(CLOCK_CHECK_MS / 1000, self._follow)

    def _follow(self) -> None:
        self.wall_ms()
        if self._pending_jump is None:
            return
        offset_ms, jumped_ms = self._pending_jump
        if self.clock.now_ms() - jumped_ms < min(JUMP_DELAY_MS, jumped_ms - self._since_ms):
            self._schedule_check()
            return
        log.warning("the clock jump has persisted: reminders now use the new time")
        self._offset_ms, self._since_ms, self._pending_jump = offset_ms, jumped_ms, None
        self.jumped()

    def close(self) -> None:
        """Cancel the pending check."""
        if self._check is not None:
            self._check.cancel()
