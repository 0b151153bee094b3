"""Rate limiting for warnings about repeated failures."""

from attrs import define, field

PAUSE_MAX_S = 10.0
"""Failures further apart than this start a new streak."""
REJECTIONS_KEPT = 100


class NotYetError(Exception):
    """A file, port or server is unavailable but may become available. A starting replica waits and retries."""


@define
class LogThrottle:
    """A tracker that allows one warning per minute once an operation keeps failing. Times are monotonic seconds."""

    after_s: float
    """How long attempts must have failed before the first warning."""
    _since_s: float | None = field(init=False, default=None)
    _failed_s: float = field(init=False, default=float("-inf"))
    _warned_s: float = field(init=False, default=float("-inf"))
    _is_open: bool = field(init=False, default=False)
    """Whether a warning was due since the last success."""

    def record_failure(self, now_s: float, *, passing: bool = True) -> bool:
        """Record a failed attempt.

        Args:
            now_s: The current time.
            passing: Whether the failure may be transient. If False, the `after_s` delay is skipped.

        Returns:
            Whether to log a warning.
        """
        if self._since_s is None or now_s - self._failed_s > PAUSE_MAX_S:
            self._since_s = now_s
        self._failed_s = now_s
        if (passing and now_s - self._since_s < self.after_s) or now_s - self._warned_s < 60:
            return False
        self._warned_s, self._is_open = now_s, True
        return True

    def is_persistent(self, now_s: float) -> bool:
        """Return whether failures are ongoing and have lasted at least `after_s`."""
        recent = self._since_s is not None and now_s - self._failed_s <= PAUSE_MAX_S
        return recent and self._since_s is not None and self._failed_s - self._since_s >= self.after_s

    def record_success(self) -> bool:
        """Record a success. Return whether to log the recovery, which is the case if a warning preceded it."""
        ended, self._since_s, self._is_open = self._is_open, None, False
        return ended


@define
class RejectionThrottle:
    """A log rate limiter keyed by caller and reason, for server rejections and waiting client calls.

    It remembers the REJECTIONS_KEPT most recent keys.
    """

    _known: dict[tuple[str, str], LogThrottle] = field(init=False, factory=dict)
    _next_s: float = field(init=False, default=float("-inf"))

    def is_due(self, caller: str, reason: str, now_s: float) -> bool:
        """Return whether to log this rejection, and record it.

        The limit is one line per minute for each caller and reason, and one per second overall, so that unauthenticated
        clients cannot flood the log.
        """
        if now_s < self._next_s:
            return False
        rejection = self._known.pop((caller, reason), None) or LogThrottle(after_s=0)
        self._known[caller, reason] = rejection
        if len(self._known) > REJECTIONS_KEPT:
            del self._known[next(iter(self._known))]
        if not rejection.record_failure(now_s):
            return False
        self._next_s = now_s + 1
        return True
