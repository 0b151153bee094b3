"""Tests lengthening a lease while hosts serve: the store records it first, and every wait covers it."""

from __future__ import annotations

from fractions import Fraction

import pytest
from attrs import evolve
from hypothesis import given
from hypothesis import strategies as st

from callboard.core.hosts.connection import ConnectionEvent
from callboard.core.hosts.host import HostProtocol
from callboard.core.hosts.host_events import LeaseRecorded
from callboard.core.hosts.messages import Welcome
from callboard.core.state.commands import CommitHostBatch, ConfigureNamespace, TakeStore
from callboard.core.state.records import ResultCode
from callboard.core.state.slot_records import HandoffSettings, HostRecord
from callboard.core.state.store_owners import FAILOVER, find_ownership
from callboard.core.state.versions import Policy
from callboard.host import MemoryStore, StoreOwnership, StoreUnavailableError
from callboard.host.stores.ownership import record_lease, set_ownership
from callboard.protos.generated import admin_pb2
from callboard.testing import ActorTestCluster
from callboard.testing.cluster import NAMESPACE
from spec.model import leases as model
from tests.core.log_driver import LogDriver
from tests.core.test_state_stores import host
from tests.host.stores.test_ownership import live
from tests.support.cart import Cart

FIRST = StoreOwnership("us/1", 1 << 32, 6000)
LONGER = StoreOwnership("us/1 lease 30000", 1 << 32, 30_000)


async def lengthen(cluster: ActorTestCluster, lease_ms: int) -> None:
    request = admin_pb2.ConfigureNamespaceRequest(namespace=NAMESPACE, lease_ms=lease_ms)
    await cluster.operate("ConfigureNamespace", request)


def list_leases(cluster: ActorTestCluster) -> list[int]:
    return [each.runner.protocol.settings.lease_ms for each in cluster.hosts.values()]


async def join(store: MemoryStore, found: StoreOwnership, wanted: StoreOwnership) -> bool:
    """Act on a first welcome, as a host that read `found` for its hello."""
    protocol = HostProtocol("shop", Policy.EXCLUSIVE, HostRecord("h", "h:1", (), "p", store_floor=found))
    return await set_ownership(store, protocol, Welcome(1, 1, Policy.EXCLUSIVE, 4, HandoffSettings(), wanted))


@given(st.lists(st.integers(1, 100_000), max_size=4))
def test_settings_match_the_model(leases_ms: list[int]) -> None:
    log = LogDriver()
    first = log.namespace.settings
    rho = Fraction(first.rate_error_ppm, 10**6)
    times = model.Times(first.lease_ms, first.drain_ms, first.margin_ms, first.tick_ms, rho, first.failure_timeout_ms)
    for lease_ms in leases_ms:
        longer = model.lengthen(times, lease_ms)
        assert log.add(ConfigureNamespace("shop", lease_ms)).succeeded is (longer is not None)
        times, settings = longer or times, log.namespace.settings
        assert (settings.lease_ms, settings.failure_timeout_ms) == (times.lease_ms, times.failure_timeout_ms)
        assert model.is_valid(times)


async def test_hosts_keep_serving() -> None:
    async with ActorTestCluster(actors=[Cart], hosts=2) as cluster:
        cart = cluster.client.actor(Cart, "a")
        await cart.add()
        await lengthen(cluster, 30_000)
        await cluster.advance(10_000)
        await cluster.add_host()
        assert list_leases(cluster) == [30_000] * 3
        assert sorted(each.runner.protocol.incarnation for each in cluster.hosts.values()) == [1, 2, 3]
        assert await cart.add() == 2


async def test_failover_waits_for_the_longer_lease() -> None:
    async with ActorTestCluster(actors=[Cart], hosts=2) as cluster:
        await lengthen(cluster, 30_000)
        await cluster.advance(10_000)
        owner = cluster.owner(Cart, "a")
        protocol = cluster.hosts[owner].runner.protocol
        await cluster.isolate(owner)
        await cluster.advance(15_000)
        assert protocol.live_runs()
        await cluster.until(lambda: cluster.owner(Cart, "a") != owner)
        assert not protocol.live_runs()


@pytest.mark.slow
async def test_timeouts_stay_short_until_the_lease_is_longer(monkeypatch: pytest.MonkeyPatch) -> None:
    async with ActorTestCluster(actors=[Cart], hosts=3, replicas=3, slot_bits=4) as cluster:
        replicas = {each.runner.connection.address.partition(":")[0]: each.runner for each in cluster.hosts.values()}
        replicas.pop(cluster.log.leader or "", None)
        follower, runner = replicas.popitem()
        handle = runner.handle

        def freeze_once_recorded(event: ConnectionEvent) -> None:
            if isinstance(event, LeaseRecorded):
                cluster.processes[follower].freeze()
            handle(event)

        monkeypatch.setattr(runner, "handle", freeze_once_recorded)
        await lengthen(cluster, 30_000)
        for _ in range(10):
            await cluster.advance(1000)
            assert runner.protocol.live_runs()
        assert runner.protocol.settings.lease_ms == 30_000


async def test_lease_is_unused_until_recorded() -> None:
    class ReadOnly(MemoryStore):
        is_read_only = False

        async def set_ownership(self, namespace: str, ownership: StoreOwnership, *, replaces: str) -> bool:
            if self.is_read_only:
                raise StoreUnavailableError("read-only")
            return await super().set_ownership(namespace, ownership, replaces=replaces)

    store = ReadOnly()
    async with ActorTestCluster(actors=[Cart], hosts=2, store=store) as cluster:
        store.is_read_only = True
        await lengthen(cluster, 30_000)
        await cluster.advance(10_000)
        assert (list_leases(cluster), cluster.settled()) == ([6000] * 2, True)
        store.is_read_only = False
        await cluster.advance(3000)
        assert list_leases(cluster) == [30_000] * 2


async def test_successor_waits_for_the_longer_lease() -> None:
    """It has the earlier lease, like a cluster that was restored from an earlier backup."""
    store = MemoryStore()
    async with ActorTestCluster(actors=[Cart], store=store) as cluster:
        await lengthen(cluster, 30_000)
        await cluster.advance(3000)
    _, start_ms = await live(store, generation=1_700_000_000)
    assert start_ms > 30_000


async def test_takeover_fails_if_the_lease_grew() -> None:
    store = MemoryStore()
    await store.set_ownership("shop", FIRST, replaces="")
    assert await record_lease(store, "shop", LONGER)
    assert not await join(store, FIRST, StoreOwnership("them/1", 2 << 32, 6000))
    assert await store.get_ownership("shop") == LONGER


def test_takeover_is_repeated_for_a_longer_lease() -> None:
    log = LogDriver()
    log.add(TakeStore("shop"))
    log.batch(host("a", FIRST))
    log.rejected(CommitHostBatch(1, "shop", (host("b", LONGER),)), ResultCode.CONFLICT, "take-store")
    log.add(TakeStore("shop"))
    log.batch(host("b", LONGER))
    assert max(each.lease_ms for each in log.namespace.tombstones.values()) == 30_000


@pytest.mark.parametrize("found", [FIRST, LONGER, StoreOwnership()])
async def test_old_welcome_never_lowers_the_record(found: StoreOwnership) -> None:
    store = MemoryStore()
    await store.set_ownership("shop", LONGER, replaces="")
    assert await join(store, found, FIRST)
    assert await store.get_ownership("shop") == LONGER


@pytest.mark.parametrize("owner", ["them/1", f"us/1{FAILOVER}7"])
async def test_lost_store_is_left_alone(owner: str) -> None:
    store, found = MemoryStore(), evolve(FIRST, owner=owner)
    await store.set_ownership("shop", found, replaces="")
    assert not await record_lease(store, "shop", LONGER)
    assert await store.get_ownership("shop") == found


def test_database_failover_keeps_the_longer_lease() -> None:
    log = LogDriver()
    log.batch(host("a", StoreOwnership()))
    log.add(ConfigureNamespace("shop", 30_000))
    recorded = find_ownership(log.namespace, host("a", StoreOwnership()))
    assert recorded is not None
    assert log.batch(host("b", evolve(recorded, owner=f"{recorded.owner}{FAILOVER}7"))).code is ResultCode.OK
    assert max(each.lease_ms for each in log.namespace.tombstones.values()) == 30_000
