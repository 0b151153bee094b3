"""Tables stay below gRPC's default limit of 4 MiB, which sidecars do not raise."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from callboard.core.dapr.events import Phase
from callboard.core.state.sidecar_records import SidecarMember, SidecarRecord
from callboard.server.dapr.generated import placement_pb2
from callboard.server.dapr.runner import ORDER_BYTES_MAX
from callboard.server.dapr.tables import OrderCache, encode_update_order, measure_update_order
from tests.support.caps import run_under_caps
from tests.support.replicas import connect_sidecar, make_report, run_replica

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


@pytest.mark.parametrize("hosts", [0, 1, 300])
def test_the_measured_size_is_a_close_upper_bound(hosts: int) -> None:
    members = make_fleet(hosts)
    size = len(encode_update_order(2**63 - 1, members, 10_000))
    assert size <= measure_update_order(each.host for each in members.values()) <= size + 64 + 8 * len(TYPES)


@pytest.mark.slow
def test_only_the_sidecar_that_would_overflow_the_tables_is_rejected() -> None:
    run_under_caps(overflow_the_tables)


async def overflow_the_tables() -> None:
    types = [f"T{number}" for number in range(1000)]
    reports = [make_report(str(number) * 250, *types, id="a" * 250) for number in range(6)]
    async with run_replica() as replica, AsyncExitStack() as stack:
        joined = []
        for report in reports[:5]:
            joined.append((await stack.enter_async_context(connect_sidecar(replica.grpc_port, report)), report))
            await asyncio.gather(*(sidecar.complete_round(own) for sidecar, own in joined))
        async with connect_sidecar(replica.grpc_port, reports[5]) as last:
            code, text = await last.read_status()
        assert (code, f"sidecars accept {ORDER_BYTES_MAX}" in text) == ("RESOURCE_EXHAUSTED", True)
        small = make_report("10.0.0.1:50002", "Cart")
        joined.append((await stack.enter_async_context(connect_sidecar(replica.grpc_port, small)), small))
        updates = await asyncio.gather(*(sidecar.complete_round(own) for sidecar, own in joined))
        assert {len(each.tables.entries["T0"].load_map) for each in updates} == {5}
