"""Simulates daprd 1.18, which reports once and then acknowledges each order by operation and version."""

from random import Random
from typing import override

from harness.dapr.events import CancelTimer, Effect, Report, Send, SetTimer, SidecarSettings, SidecarSpec
from harness.dapr.protocol import SidecarProtocol
from harness.dapr.tables import Order

TABLE_TIMER = "table"


class ModernSidecar(SidecarProtocol):
    """Behaves like daprd 1.18 toward a placement server. Its tables persist across streams.

    Attributes:
        version: The version of the latest round on this stream.
        operation: The last order applied on this stream.
    """

    def __init__(self, spec: SidecarSpec, addresses: int, settings: SidecarSettings, random: Random) -> None:
        super().__init__(spec, addresses, settings, random)
        self.version = 0
        self.operation = "report"
        self.blocked_types: frozenset[str] = frozenset()
        self.waits_for_update = True
        """Whether this stream has yet to deliver an update. Until then, all calls block."""

    @property
    @override
    def locked(self) -> bool:
        return self.waits_for_update or bool(self.blocked_types)

    @property
    def wedged(self) -> bool:
        """Always false: 1.18 matches orders by version instead of counting them."""
        return False

    def _on_opened(self, now: float) -> list[Effect]:  # noqa: ARG002
        return [Send(self._report())]

    def _report(self) -> Report:
        return Report("REPORT", self.spec.namespace, self.spec.app_id, host=self.spec)

    def _acknowledge(self, operation: str) -> Effect:
        return Send(Report(operation, self.spec.namespace, self.spec.app_id, version=self.version))

    def _on_order(self, order: Order, now: float) -> list[Effect]:
        match order.operation:
            case "lock":
                self.operation = "lock"
                self.version = order.version
                timer = SetTimer(TABLE_TIMER, now + self.settings.dissemination_timeout_s)
                return [timer, self._acknowledge("LOCK")]
            case "update":
                return self._update(order)
            case "unlock":
                return self._unlock(order)
            case _:
                return [CancelTimer(TABLE_TIMER), *self._close()]

    def _update(self, order: Order) -> list[Effect]:
        if self.version > order.version or order.tables is None:
            return [CancelTimer(TABLE_TIMER), *self._close()]
        self.operation = "update"
        self.waits_for_update = False
        self.blocked_types |= order.tables.changed_types(self.tables)
        self._install(order.tables, order.version)
        return [CancelTimer(TABLE_TIMER), self._acknowledge("UPDATE")]

    def _unlock(self, order: Order) -> list[Effect]:
        if self.operation != "update" or self.version > order.version:
            return []
        self.operation = "unlock"
        self.version = order.version
        self.blocked_types = frozenset()
        self.ready = True
        return [self._acknowledge("UNLOCK")]

    def _on_timer(self, timer: str, now: float) -> list[Effect]:  # noqa: ARG002
        return self._close() if self.operation == "lock" else []

    def _on_types_changed(self) -> list[Effect]:
        return [Send(self._report())]

    def _on_lost(self) -> list[Effect]:
        self.version = 0
        self.operation = "report"
        self.ready = False
        self.waits_for_update = True
        return [CancelTimer(TABLE_TIMER)]

    def _pause(self, reason: str) -> float:
        if reason == "open_failed":
            return self._add_jitter(self.settings.open_failed_pause_s)
        return self._add_jitter(self.settings.refused_pause_s) if reason == "refused" else 0.0
