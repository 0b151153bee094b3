"""Detects the conditions under which a running replica serves hosts late or not at all."""

import asyncio
from collections.abc import Callable

from callboard.core.hosts.leases import renew_every_ms
from callboard.protos.admin import Degradation
from callboard.server.group import GroupView
from callboard.server.hosts.admission import AdmissionQueue
from callboard.server.logs import get_logger
from callboard.server.settings import HostServiceSettings

log = get_logger(__name__)

ADMISSION_DELAY_MAX_S = 1.0


class DegradationMonitor:
    """Describes each degradation for /readyz, metrics and `callboard doctor`."""

    def __init__(self, group: GroupView, admissions: AdmissionQueue, settings: HostServiceSettings) -> None:
        self._group = group
        self._admissions = admissions
        # Long leases need few samples, and tests that skip days of virtual time cannot afford many.
        self._interval_s = max(1, renew_every_ms(settings.policy, settings.handoff) / 10_000)

    def describe(self) -> dict[Degradation, str]:
        """Return the current degradations, each with a description for operators."""
        found = {}
        if not self._group.reaches_quorum():
            found[Degradation.NO_QUORUM] = "it cannot reach a quorum"
        if (delay_s := self._admissions.delay_s) >= ADMISSION_DELAY_MAX_S:
            text = f"admissions are throttled: {self._admissions.waiting} callers have waited for up to {delay_s:.1f} s"
            found[Degradation.ADMISSIONS_THROTTLED] = text
        return found

    async def run(self, on_sample: Callable[[], None]) -> None:
        """Take samples, at most one a second, and log each new degradation. Runs until cancelled."""
        known = set[Degradation]()
        while True:
            await asyncio.sleep(self._interval_s)
            found = self.describe()
            # NO_QUORUM is logged as a missing leader
            for each in sorted(found.keys() - known - {Degradation.NO_QUORUM}):
                log.warning("this replica is degraded", condition=each.value, reason=found[each])
            known = set(found)
            on_sample()
