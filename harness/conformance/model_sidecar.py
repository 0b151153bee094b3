"""A sidecar that does with each order just what the host of BarrierDissemination does, and traces its steps.

Dapr's sidecars are more lenient, so they would only show that they are no hosts of the specification.
"""

from __future__ import annotations

from callboard.core.state.tracing import Fields, TraceSink
from harness.dapr.events import Effect, Event, OpenFailed, Report, Send, Started, StreamEnded, StreamOpened
from harness.dapr.modern import ModernSidecar
from harness.dapr.tables import Order


class ModelSidecar(ModernSidecar):
    """See the module's description. `trace` is set before the process starts."""

    trace: TraceSink
    lock_version = 0
    is_locked = True

    @property
    def locked(self) -> bool:
        """See `SidecarProtocol`."""
        return self.is_locked

    def handle(self, event: Event, now: float) -> list[Effect]:
        """See `SidecarProtocol`."""
        match event:
            case Started():
                self.tell("SidecarStarts")
            case StreamOpened(attempt) if attempt == self.attempt:
                self.tell("Connect", replica=f"replica r{(attempt - 1) % self._addresses + 1}")
            case OpenFailed(attempt) | StreamEnded(attempt) if attempt == self.attempt:
                self.tell("SessionEnds")
                self.is_locked = True
            case _:
                pass
        return super().handle(event, now)

    def tell(self, event: str, **fields: object) -> None:
        told: Fields = {"host": self.spec.name, "attempt": self.attempt, **fields}
        self.trace(event, told)

    def _on_order(self, order: Order, now: float) -> list[Effect]:  # noqa: ARG002
        obeyed = self._apply_order(order)
        members = sorted(self.tables.host_names) if self.tables is not None else []
        has = {"locked": self.is_locked, "installed": self.table_version, "members": members}
        self.tell("TakeOrder", operation=order.operation, version=order.version, **has)
        report = Report(order.operation.upper(), self.spec.namespace, self.spec.app_id, version=order.version)
        return [Send(report)] if obeyed else []

    def _apply_order(self, order: Order) -> bool:
        """Carry an order out; False if it is ignored."""
        version = order.version
        if order.operation == "lock":
            if version < self.lock_version:
                return False
            self.lock_version = version
            self.is_locked = self.is_locked or version > self.table_version
        elif order.operation == "update":
            if version != self.lock_version or not (version == self.table_version or self.is_locked):
                return False
            assert order.tables is not None
            self._install(order.tables, version)
        else:
            if not version == self.table_version == self.lock_version:
                return False
            self.is_locked, self.ready = False, True
        return True
