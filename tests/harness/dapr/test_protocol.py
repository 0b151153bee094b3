"""Tests that simulated sidecars are as strict as real ones, and independent of the server under test.

The simulator and tests/server/dapr/test_real_replicas.py run them against a correct server.
"""

from random import Random

from harness.dapr.events import (
    CloseSend,
    Effect,
    OrderReceived,
    SidecarSettings,
    SidecarSpec,
    Started,
    StreamOpened,
    TimerFired,
)
from harness.dapr.heartbeat import HeartbeatSidecar
from harness.dapr.modern import ModernSidecar
from harness.dapr.protocol import SidecarProtocol
from harness.dapr.tables import build_tables, read_order
from tests.harness.dapr.orders import order_bytes


def run_steps(kind: type[SidecarProtocol], *steps: str) -> tuple[SidecarProtocol, list[Effect]]:
    """Return a sidecar after orders such as "lock 5" and timers such as "fail-safe 1", and its last effects."""
    protocol = kind(SidecarSpec("a:1", "app-a:1", ("cat",)), 3, SidecarSettings(), Random(1))
    protocol.handle(Started(), 0.0)
    effects = protocol.handle(StreamOpened(1), 0.0)
    for step in steps:
        operation, number = step.split()
        order = read_order(order_bytes(operation, int(number), {"a:1": ("cat",)} if operation == "update" else None))
        effects = protocol.handle(TimerFired(step) if operation == "fail-safe" else OrderReceived(1, order), 1.0)
    return protocol, effects


def test_modern_sidecar_rejects_out_of_order_barrier_messages() -> None:
    assert run_steps(ModernSidecar, "lock 5", "update 5", "unlock 5")[0].settled
    assert not run_steps(ModernSidecar, "lock 5", "unlock 5")[0].settled
    assert not run_steps(ModernSidecar, "lock 5", "update 5", "unlock 4")[0].settled
    assert CloseSend() in run_steps(ModernSidecar, "lock 5", "update 4")[1]
    assert CloseSend() in run_steps(ModernSidecar, "dance 5")[1]


def test_unmatched_lock_or_unlock_blocks_a_simulated_sidecar() -> None:
    assert run_steps(HeartbeatSidecar, "lock 5", "update 5", "unlock 5")[0].settled
    twice = ("lock 5", "lock 6", "update 6", "unlock 6", "fail-safe 1")
    assert run_steps(HeartbeatSidecar, *twice)[0].locked
    assert not run_steps(HeartbeatSidecar, *twice, "fail-safe 2")[0].locked
    late = ("lock 5", "fail-safe 1", "update 5", "unlock 5")
    assert run_steps(HeartbeatSidecar, *late, "lock 6", "update 6", "unlock 6", "fail-safe 2")[0].wedged


def test_digest_ignores_version_and_order() -> None:
    def digest(version: int, hosts: dict[str, list[str]]) -> str:
        return (read_order(order_bytes("update", version, hosts)).tables or build_tables([])).digest

    one = digest(7, {"a:1": ["cat", "dog"], "b:1": ["cat"]})
    assert one == digest(8, {"b:1": ["cat"], "a:1": ["dog", "cat"]})
    assert one != digest(7, {"a:1": ["cat", "dog"], "b:1": ["dog"]})
