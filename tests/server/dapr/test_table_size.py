"""Tables stay below gRPC's default limit of 4 MiB, which sidecars do not raise."""

from __future__ import annotations

import pytest

from callboard.core.dapr.events import Phase
from callboard.core.state.sidecar_records import SidecarMember, SidecarRecord
from callboard.server.dapr.generated import placement_pb2
from callboard.server.dapr.runner import ORDER_BYTES_MAX
from callboard.server.dapr.tables import OrderCache, encode_update_order

TYPES = tuple(f"OrderActor{number:02}" for number in range(20))


def make_fleet(hosts: int) -> dict[str, SidecarMember]:
    names = (f"10.1.{number // 250}.{number % 250}:50002" for number in range(hosts))
    return {name: SidecarMember(SidecarRecord(name, f"shop-{i:04}", TYPES), i + 1) for i, name in enumerate(names)}


@pytest.mark.slow
def test_a_thousand_hosts_with_twenty_types_fit_one_message() -> None:
    payload = encode_update_order(7, make_fleet(1000), 100)
    assert len(payload) < ORDER_BYTES_MAX
    order = placement_pb2.PlacementOrder.FromString(payload)
    assert all(len(table.load_map) == 1000 for table in order.tables.entries.values())
    assert len(order.tables.entries) == 20


def test_order_cache_keeps_only_recent_versions() -> None:
    cache, members = OrderCache(100), make_fleet(3)
    first = cache.order(Phase.UPDATE, 1, lambda _version: members)
    assert cache.order(Phase.UPDATE, 1, lambda _version: {}) is first, "the order was serialized twice"
    cache.order(Phase.LOCK, 2, lambda _version: members)
    cache.order(Phase.LOCK, 3, lambda _version: members)
    assert cache.order(Phase.UPDATE, 1, lambda _version: {}) is not first, "the old version was not evicted"
