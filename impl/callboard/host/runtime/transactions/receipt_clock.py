"""Bounds for the Unix time, so that a wall clock that is wrong for a moment ends no receipt early."""

from attrs import define, field

from callboard.system import Clock

STEP_MS = 2_000
"""Adjustments of the wall clock up to this size are trusted immediately. It must be well below `GRACE_MS`, which
has to cover such an adjustment."""
TRUSTED_AFTER_MS = 300_000
"""A larger step is trusted once it has been observed for this long."""
GAP_MS_MAX = 30_000
"""The most that the time between two readings counts for, because the clock may have been right between them. It
must be below `TRUSTED_AFTER_MS`, or two readings would suffice to trust a step."""


@define(eq=False)
class ReceiptClock:
    """Gives two bounds for the Unix time, which differ after a step of the wall clock, or a start with a doubted one.

    Until a step has lasted, the host cannot know whether the old time or the new one is right. So a receipt's expiry is
    computed from the later one, and compared with the earlier one. Either mistake then only keeps a receipt for longer.
    """

    _clock: Clock
    _trusted_offset_ms: int = field(init=False)
    """Wall time minus monotonic time, before the step."""
    _last_offset_ms: int = field(init=False)
    _last_read_ms: int = field(init=False)
    _observed_ms: int = field(init=False, default=0)
    """For how long all readings have had the last offset."""

    _gap_ms_max: int = field(init=False, default=GAP_MS_MAX)

    def __attrs_post_init__(self) -> None:
        self._last_read_ms = self._clock.now_ms()
        self._trusted_offset_ms = self._last_offset_ms = self._clock.wall_ms() - self._last_read_ms

    def compare(self, leader_offset_ms: int) -> None:
        """Treat the first reading as a step from the leader's time, which is given like `_trusted_offset_ms`."""
        self._read()
        self._trusted_offset_ms, self._observed_ms = leader_offset_ms, 0
        self._gap_ms_max = TRUSTED_AFTER_MS  # a clock that has never stepped was not right between two readings

    def read_earliest_ms(self) -> int:
        """Return the Unix time that has passed by both readings."""
        return min(self._read())

    def read_latest_ms(self) -> int:
        """Return the Unix time that neither reading has passed."""
        return max(self._read())

    def _read(self) -> tuple[int, int]:
        now_ms, wall_ms = self._clock.now_ms(), self._clock.wall_ms()
        offset_ms = wall_ms - now_ms
        if abs(offset_ms - self._last_offset_ms) <= STEP_MS:
            self._observed_ms += min(now_ms - self._last_read_ms, self._gap_ms_max)
        else:
            self._observed_ms, self._gap_ms_max = 0, GAP_MS_MAX
        if self._observed_ms >= TRUSTED_AFTER_MS or abs(offset_ms - self._trusted_offset_ms) <= STEP_MS:
            self._trusted_offset_ms = offset_ms
        self._last_offset_ms, self._last_read_ms = offset_ms, now_ms
        return wall_ms, now_ms + self._trusted_offset_ms
