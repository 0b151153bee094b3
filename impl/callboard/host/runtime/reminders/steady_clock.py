"""A wall clock for reminders that ignores transient jumps.

Firing a year early cannot be undone, while firing minutes late costs little. Stored times are never corrected, because
a host that starts with its clock behind would corrupt them all. For the same reason, a host that starts ahead of the
leader stores its own times, although it waits for the leader's before it acts on those of others.
"""

import asyncio
from collections.abc import Callable

from attrs import define, field

from callboard.system import Clock
from callboard.util.logs import get_logger

log = get_logger(__name__)

STEP_MS = 2_000
"""Wall clock adjustments up to this size take effect immediately. It must be below `AHEAD_MS`, or a scan would take
such an adjustment for a faulty clock."""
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
    _leader_offset_ms: int | None = field(init=False, default=None)
    """The leader's, if the offset with which the host has started is higher."""

    def compare(self, leader_offset_ms: int) -> None:
        """Doubt the first reading for `JUMP_DELAY_MS` if it is ahead of the leader's, given like `_offset_ms`."""
        if self.wall_ms() - self.clock.now_ms() > leader_offset_ms + STEP_MS:
            self._leader_offset_ms = leader_offset_ms

    def measure_doubt_ms(self) -> int:
        """Return how far `wall_ms` is ahead of the leader's time while that is in doubt, and otherwise 0."""
        if self._leader_offset_ms is None:
            return 0
        wall_ms, now_ms = self.wall_ms(), self.clock.now_ms()
        if now_ms >= self._since_ms + JUMP_DELAY_MS and self._pending_jump is None:  # a jump may be the correction
            self._leader_offset_ms = None
            return 0
        return wall_ms - now_ms - self._leader_offset_ms

    def postpone(self, due_ms: int, set_ms: int = 0) -> int:
        """Return when to check a stored due time: once the leader's clock has reached it too, or the doubt has ended.

        Args:
            due_ms: The due time.
            set_ms: When it was computed. If that was after this host's start, the same clock has set and checks it.
        """
        if not (doubt_ms := self.measure_doubt_ms()):
            return due_ms
        wall_ms = self.wall_ms()
        started_ms = wall_ms - self.clock.now_ms() + self._since_ms
        if set_ms >= started_ms:
            return due_ms
        return max(due_ms, min(due_ms + doubt_ms, max(started_ms + JUMP_DELAY_MS, wall_ms + CLOCK_CHECK_MS)))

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
        is_correction = self._leader_offset_ms is not None and abs(offset_ms - self._leader_offset_ms) <= STEP_MS
        if not is_correction and self.clock.now_ms() - jumped_ms < min(JUMP_DELAY_MS, jumped_ms - self._since_ms):
            self._schedule_check()
            return
        log.warning("the clock jump has persisted: reminders now use the new time")
        self._offset_ms, self._since_ms, self._pending_jump = offset_ms, jumped_ms, None
        self._leader_offset_ms = None
        self.jumped()

    def close(self) -> None:
        """Cancel the pending check."""
        if self._check is not None:
            self._check.cancel()
