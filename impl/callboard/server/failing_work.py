"""Tracks operations that keep failing on retry, for logs, metrics and `callboard doctor`."""

import asyncio
import re

from attrs import define, field

from callboard.server.logs import get_logger
from callboard.util.log_throttle import REJECTIONS_KEPT, LogThrottle

log = get_logger(__name__)

SECOND_TIME_S = 0.001
"""Shorter than any retry interval, so that the second failure counts as persistent."""
OUTAGE_S = 15.0
"""Long enough to outlast transient failures from an election, a full queue or a slow disk."""


@define
class FailingWork:
    """Tracks operations that have failed and not succeeded since.

    Operations are identified by name, such as "RaiseFences in namespace shop". Failure reasons that differ only in
    numbers are treated as equal.
    """

    _throttles: dict[tuple[str, str], tuple[LogThrottle, str]] = field(init=False, factory=dict)
    """Throttle and latest reason, keyed by operation and normalized reason."""

    def record_failure(self, work: str, reason: str, *, passing: bool) -> None:
        """Record a failure that will be retried. Log it once, and again as an error if it persists.

        Args:
            work: The operation's name.
            reason: Why it failed.
            passing: Whether the cause may be transient. If so, the error is logged after OUTAGE_S instead of on the
                second failure.
        """
        key = work, re.sub(r"\d+", "0", reason)
        if key in self._throttles:
            throttle, _ = self._throttles.pop(key)
        else:
            log.info("operation failed; retrying", work=work, reason=reason)
            throttle = LogThrottle(OUTAGE_S if passing else SECOND_TIME_S)
        self._throttles[key] = throttle, reason
        if len(self._throttles) > REJECTIONS_KEPT:
            del self._throttles[next(iter(self._throttles))]
        if throttle.record_failure(asyncio.get_running_loop().time()):
            log.error("operation keeps failing", work=work, reason=reason)

    def record_success(self, work: str) -> None:
        """Clear the failures recorded for `work`."""
        for key in [each for each in self._throttles if each[0] == work]:
            if self._throttles.pop(key)[0].record_success():
                log.info("operation recovered", work=work)

    def list_persistent(self) -> list[str]:
        """List the persistently failing operations with their reasons."""
        now_s = asyncio.get_running_loop().time()
        return [
            f"{work}: {why}" for (work, _), (throttle, why) in self._throttles.items() if throttle.is_persistent(now_s)
        ]

    def keeps_failing(self, work: str) -> bool:
        """Whether `work` is failing persistently, for any reason."""
        now_s = asyncio.get_running_loop().time()
        return any(
            name == work and throttle.is_persistent(now_s) for (name, _), (throttle, _) in self._throttles.items()
        )
