"""Decides when to log a warning about something that fails: not at the first failure, and then once a minute."""

from __future__ import annotations

from attrs import define, field

PAUSE_MAX_S = 10.0
"""Attempts further apart than this are not one trouble."""
REJECTIONS_KEPT = 100


class NotYetError(Exception):
    """A file, port or server is missing or unusable, and another process or an operator may still provide it. A replica
    that starts waits for it."""


@define
class LogThrottle:
    """Counts failed attempts at one thing. Times are seconds on any one clock that does not go back."""

    after_s: float
    """How long attempts must have failed before the first warning."""
    _since_s: float | None = field(init=False, default=None)
    _failed_s: float = field(init=False, default=float("-inf"))
    _warned_s: float = field(init=False, default=float("-inf"))
    _is_open: bool = field(init=False, default=False)
    """Whether a warning was due since the last success."""

    def record_failure(self, now_s: float, *, passing: bool = True) -> bool:
        """An attempt failed. Returns whether a warning is due. `passing`: the next attempt may succeed by itself."""
        if self._since_s is None or now_s - self._failed_s > PAUSE_MAX_S:
            self._since_s = now_s
        self._failed_s = now_s
        if (passing and now_s - self._since_s < self.after_s) or now_s - self._warned_s < 60:
            return False
        self._warned_s, self._is_open = now_s, True
        return True

    def is_persistent(self, now_s: float) -> bool:
        """Whether attempts have failed for `after_s`, until now."""
        recent = self._since_s is not None and now_s - self._failed_s <= PAUSE_MAX_S
        return recent and self._since_s is not None and self._failed_s - self._since_s >= self.after_s

    def record_success(self) -> bool:
        """An attempt succeeded. Returns whether a warning came before, so that its end is to be logged too."""
        ended, self._since_s, self._is_open = self._is_open, None, False
        return ended


@define
class RejectionThrottle:
    """Decides which refusals of callers a server logs, and which waiting calls a client logs. It remembers the newest
    REJECTIONS_KEPT."""

    _known: dict[tuple[str, str], LogThrottle] = field(init=False, factory=dict)
    _next_s: float = field(init=False, default=float("-inf"))

    def is_due(self, caller: str, reason: str, now_s: float) -> bool:
        """Note a refusal. Returns whether to log it: once a minute for the same caller and reason, and one line a
        second at most, so that strangers cannot fill the log."""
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
