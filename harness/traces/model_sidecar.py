"""A sidecar that handles orders exactly like a BarrierDissemination host, and traces its steps.

Dapr's sidecars are more lenient than the specification, so their traces would be rejected even with a correct leader.
"""

from callboard.core.state.tracing import Fields, TraceSink
from harness.dapr.events import Effect, Event, OpenFailed, Report, Send, Started, StreamEnded, StreamOpened
from harness.dapr.modern import ModernSidecar
from harness.dapr.tables import Order


class ModelSidecar(ModernSidecar):
    """A sidecar that follows the specification. Set `trace` before starting it."""

    trace: TraceSink
    lock_version = 0
    is_locked = True

    @property
    def locked(self) -> bool:
        """See `SidecarProtocol`."""
        return self.is_locked

    # @spec: tla/barrier/BarrierDissemination.tla::Start, Connect, SessionEnds
    def handle(self, event: Event, now: float) -> list[Effect]:
        """See `SidecarProtocol`."""
        match event:
            case Started():
                self.trace_event("SidecarStarts")
            case StreamOpened(attempt) if attempt == self.attempt:
                self.trace_event("Connect", replica=f"replica r{(attempt - 1) % self._addresses + 1}")
            case OpenFailed(attempt) | StreamEnded(attempt) if attempt == self.attempt:
                self.trace_event("SessionEnds")
                self.is_locked = True
            case _:
                pass
        return super().handle(event, now)

    def trace_event(self, event: str, **fields: object) -> None:
        """Trace an event with this sidecar's name and stream attempt."""
        traced: Fields = {"host": self.spec.name, "attempt": self.attempt, **fields}
        self.trace(event, traced)

    def _on_order(self, order: Order, now: float) -> list[Effect]:  # noqa: ARG002
        obeyed = self._apply_order(order)
        members = sorted(self.tables.host_names) if self.tables is not None else []
        has = {"locked": self.is_locked, "installed": self.table_version, "members": members}
        self.trace_event("TakeOrder", operation=order.operation, version=order.version, **has)
        report = Report(order.operation.upper(), self.spec.namespace, self.spec.app_id, version=order.version)
        return [Send(report)] if obeyed else []

    # @spec: tla/barrier/BarrierDissemination.tla::RecvLock, RecvUpdate, RecvUnlock
    def _apply_order(self, order: Order) -> bool:
        """Apply an order, and return False if it is ignored."""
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
