"""Simulates daprd 1.16, which repeats its full report every second and pairs locks with unlocks by counting.

The counting reproduces the bugs of 1.16.2 to 1.16.19, because servers must cope with them. Two locks need two unlocks,
and an unlock that arrives after the fail-safe has fired leaves the counters permanently out of step. Unlike daprd, this
sidecar reconnects while locked, and starts a fail-safe timer for every lock.
"""

from random import Random
from typing import override

from harness.dapr.events import Effect, Report, Send, SetTimer, SidecarSettings, SidecarSpec
from harness.dapr.protocol import Connection, SidecarProtocol
from harness.dapr.tables import NO_TABLES, Order

HEARTBEAT_TIMER = "heartbeat"
FAIL_SAFE_TIMER = "fail-safe "


class HeartbeatSidecar(SidecarProtocol):
    """Behaves like daprd 1.16 toward a placement server. Its counters persist across streams."""

    def __init__(self, spec: SidecarSpec, addresses: int, settings: SidecarSettings, random: Random) -> None:
        super().__init__(spec, addresses, settings, random)
        self.locks = 0
        self.unlocks = 0
        self.holds_lock = False

    @property
    @override
    def locked(self) -> bool:
        return self.holds_lock

    @property
    def wedged(self) -> bool:
        """Whether the counters are out of step, so that neither the next unlock nor the fail-safe will unlock."""
        return self.holds_lock and self.unlocks >= self.locks

    def _on_opened(self, now: float) -> list[Effect]:
        return self._send_heartbeat(now)

    def _send_heartbeat(self, now: float) -> list[Effect]:
        report = Report("UNKNOWN", self.spec.namespace, self.spec.app_id, host=self.spec)
        return [Send(report), SetTimer(HEARTBEAT_TIMER, now + self.settings.heartbeat_s)]

    def _on_order(self, order: Order, now: float) -> list[Effect]:
        match order.operation:
            case "lock":
                self.locks += 1
                self.holds_lock = True
                self._clear()
                return [SetTimer(f"{FAIL_SAFE_TIMER}{self.locks}", now + self.settings.fail_safe_s)]
            case "update":
                if order.tables is not None:
                    self._install(order.tables, order.version)
            case "unlock":
                self._unlock()
            case _:
                pass
        return []

    def _unlock(self) -> None:
        self.unlocks += 1
        if self.unlocks != self.locks:
            return
        known = self.tables.hosts if self.tables is not None else {}
        self.ready = self.ready or all(actor_type in known for actor_type in self.spec.actor_types)
        self.holds_lock = False

    def _clear(self) -> None:
        if self.tables is not None:
            self.tables = NO_TABLES

    def _on_timer(self, timer: str, now: float) -> list[Effect]:
        if timer == HEARTBEAT_TIMER:
            return self._send_heartbeat(now) if self.connection is Connection.OPEN else []
        lock = int(timer.removeprefix(FAIL_SAFE_TIMER))
        if self.unlocks < lock:
            self.unlocks = lock
            self._clear()
            self.holds_lock = False
        return []

    def _on_types_changed(self) -> list[Effect]:
        """Send nothing: the next heartbeat reports the change."""
        return []

    def _on_lost(self) -> list[Effect]:
        return []

    def _pause(self, reason: str) -> float:  # noqa: ARG002
        return self.settings.reconnect_pause_s
