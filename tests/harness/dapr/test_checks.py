"""Tests that the placement order checkers accept valid sequences and catch a seeded fault for each rule."""

from collections.abc import Iterable

import pytest

from harness.dapr.checks import OrderChecker
from harness.dapr.events import SidecarSpec
from harness.dapr.tables import Order, read_order
from tests.harness.dapr.orders import order_bytes

A = SidecarSpec("a:1", "a", ("cat",))
B = SidecarSpec("b:1", "b", ("cat",))
ELSEWHERE = SidecarSpec("a:1", "a", ("cat",), "other")

Delivery = tuple[SidecarSpec, int, str, int]


def deliver(spec: SidecarSpec, attempt: int, *orders: str) -> list[Delivery]:
    """Parse orders such as "lock 5" into deliveries to one sidecar."""
    return [(spec, attempt, operation, int(version)) for operation, version in map(str.split, orders)]


def find_violations(deliveries: Iterable[Delivery]) -> list[str]:
    """Return the checker's violations for `deliveries`. Every table has a:1 as its only host."""
    checks = OrderChecker()
    for spec, attempt, operation, version in deliveries:
        order: Order = read_order(order_bytes(operation, version, {"a:1": ["cat"]} if operation == "update" else None))
        checks.on_order(spec, attempt, order)
    return checks.violations


def test_valid_lock_update_unlock_sequences_are_accepted() -> None:
    first = deliver(A, 1, "lock 5", "update 5", "unlock 5", "lock 5", "update 5", "unlock 5", "lock 6", "update 6")
    again = deliver(A, 2, "lock 6", "update 6", "unlock 6")
    others = deliver(B, 1, "lock 6", "update 6", "unlock 6") + deliver(ELSEWHERE, 1, "lock 1", "update 1", "unlock 1")
    assert find_violations(first + again + others) == []


@pytest.mark.parametrize(
    ("orders", "fault"),
    [
        (("update 5",), "update 5 after unlock 0"),
        (("unlock 5",), "unlock 5 after unlock 0"),
        (("lock 5", "lock 6"), "lock 6 after lock 5"),
        (("lock 5", "unlock 5"), "unlock 5 after lock 5"),
        (("lock 5", "update 6"), "update 6 after lock 5"),
        (("lock 5", "update 5", "unlock 6"), "unlock 6 after update 5"),
        (("lock 5", "update 5", "update 5"), "update 5 after update 5"),
        (("lock 5", "update 5", "lock 6"), "lock 6 after update 5"),
        (("lock 5", "update 5", "unlock 5", "lock 4"), "lock 4 after unlock 5"),
        (("dance 5",), "dance 5 after unlock 0"),
    ],
)
def test_out_of_order_lock_update_or_unlock_is_a_violation(orders: tuple[str, ...], fault: str) -> None:
    assert find_violations(deliver(A, 1, *orders))[0] == f"BarrierOrder: default/a:1: {fault}"


def test_table_version_must_not_drop_after_reconnect() -> None:
    deliveries = deliver(A, 1, "lock 5", "update 5", "unlock 5") + deliver(A, 2, "lock 4", "update 4", "unlock 4")
    assert find_violations(deliveries) == ["TableMonotonic: default/a:1: version 4 after 5"]


def test_a_new_process_may_receive_any_version() -> None:
    checks = OrderChecker()
    for version in (5, 4):
        checks.forget(A)
        for operation in ("lock", "update", "unlock"):
            checks.on_order(A, 1, read_order(order_bytes(operation, version, {} if operation == "update" else None)))
    assert checks.violations == []
    assert checks.orders == 6


def test_sidecars_must_agree_on_each_table_version() -> None:
    checks = OrderChecker()
    for spec, host in ((A, "a:1"), (B, "b:1"), (ELSEWHERE, "b:1")):
        checks.on_order(spec, 1, read_order(order_bytes("lock", 5)))
        checks.on_order(spec, 1, read_order(order_bytes("update", 5, {host: ["cat"]})))
    assert len(checks.violations) == 1
    assert checks.violations[0].startswith("TableAgreement: default/b:1: version 5 is table ")


def test_number_of_reported_violations_is_limited() -> None:
    assert len(find_violations(deliver(A, 1, *(["unlock 5"] * 1000)))) == 100
