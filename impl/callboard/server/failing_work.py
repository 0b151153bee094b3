"""Reports work that a replica repeats and that fails each time: in the log, to `callboard doctor`, and in a metric."""

from __future__ import annotations

import asyncio
import re

from attrs import define, field

from callboard.server.logs import get_logger
from callboard.util.log_throttle import REJECTIONS_KEPT, LogThrottle

log = get_logger(__name__)

SECOND_TIME_S = 0.001
"""Shorter than the time between two failures, so that the second one counts as lasting."""
OUTAGE_S = 15.0
"""Longer than failures last that are due to an election, a full queue or a slow disk."""


@define
class FailingWork:
    """The work of one replica that has failed and not succeeded since. `work`: its name, for example "RaiseFences in
    namespace shop". Reasons that differ only in numbers count as the same."""

    _throttles: dict[tuple[str, str], tuple[LogThrottle, str]] = field(init=False, factory=dict)
    """By work and reason without its numbers; with the newest reason."""

    def record_failure(self, work: str, reason: str, *, passing: bool) -> None:
        """Note that `work` failed, and will be repeated. The log gets a line at the first failure, and an error when
        the work fails again for the same reason; if that may pass by itself (`passing`), only after OUTAGE_S."""
        key = work, re.sub(r"\d+", "0", reason)
        if key in self._throttles:
            throttle, _ = self._throttles.pop(key)
        else:
            log.info("work failed, and will be repeated", work=work, reason=reason)
            throttle = LogThrottle(OUTAGE_S if passing else SECOND_TIME_S)
        self._throttles[key] = throttle, reason
        if len(self._throttles) > REJECTIONS_KEPT:
            del self._throttles[next(iter(self._throttles))]
        if throttle.record_failure(asyncio.get_running_loop().time()):
            log.error("work fails again and again", work=work, reason=reason)

    def record_success(self, work: str) -> None:
        """Note that `work` is done."""
        for key in [each for each in self._throttles if each[0] == work]:
            if self._throttles.pop(key)[0].record_success():
                log.info("work succeeded after all", work=work)

    def list_persistent(self) -> list[str]:
        """The work that fails again and again now, each with the reason."""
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
