"""Checks invariants over the orders that sidecars receive. They must hold under any fault.

* `BarrierOrder`: each stream carries rounds of lock, update and unlock, with one version per round.
* `TableMonotonic`: a sidecar never receives an older version after a newer one, even across streams.
* `TableAgreement`: within a namespace, a version always identifies the same table.

These rules assume that the server persists its versions. They are stricter than daprd's own checks.
"""

from attrs import define

from harness.dapr.events import SidecarSpec
from harness.dapr.tables import Order

VIOLATIONS_KEPT = 100
FOLLOWS = {"lock": "unlock", "update": "lock", "unlock": "update"}
"""Maps each operation to its required predecessor."""


@define
class _OrderHistory:
    """A sidecar's last order on its current stream, and its highest table version on any stream."""

    attempt: int = 0
    operation: str = "unlock"
    version: int = 0
    newest: int = 0


class OrderChecker:
    """Checks each order passed to `on_order`, and keeps the first 100 `violations`."""

    def __init__(self) -> None:
        self.violations: list[str] = []
        self.orders = 0
        self._seen: dict[tuple[str, str], _OrderHistory] = {}
        self._digests: dict[tuple[str, int], str] = {}

    def on_order(self, spec: SidecarSpec, attempt: int, order: Order) -> None:
        """Check an order that a sidecar received on stream number `attempt`."""
        self.orders += 1
        seen = self._seen.setdefault((spec.namespace, spec.name), _OrderHistory())
        if attempt != seen.attempt:
            seen.attempt, seen.operation, seen.version = attempt, "unlock", 0
        self._check_barrier_order(spec, seen, order)
        if order.operation == "update" and order.tables is not None:
            if order.version < seen.newest:
                self._report_violation("TableMonotonic", spec, f"version {order.version} after {seen.newest}")
            seen.newest = max(seen.newest, order.version)
            self._check_table_agreement(spec, order.version, order.tables.digest)
        seen.operation, seen.version = order.operation, order.version

    def forget(self, spec: SidecarSpec) -> None:
        """Discard the history of a sidecar that has exited, so that its name can be reused."""
        self._seen.pop((spec.namespace, spec.name), None)

    def _check_barrier_order(self, spec: SidecarSpec, seen: _OrderHistory, order: Order) -> None:
        before = FOLLOWS.get(order.operation)
        starts = order.operation == "lock"
        fits = order.version >= seen.version if starts else order.version == seen.version
        if before != seen.operation or not fits:
            description = f"{order.operation} {order.version} after {seen.operation} {seen.version}"
            self._report_violation("BarrierOrder", spec, description)

    def _check_table_agreement(self, spec: SidecarSpec, version: int, digest: str) -> None:
        known = self._digests.setdefault((spec.namespace, version), digest)
        if known != digest:
            self._report_violation(
                "TableAgreement", spec, f"version {version} is table {digest} here and {known} elsewhere"
            )

    def _report_violation(self, rule: str, spec: SidecarSpec, what: str) -> None:
        if len(self.violations) < VIOLATIONS_KEPT:
            self.violations.append(f"{rule}: {spec.namespace}/{spec.name}: {what}")
