"""Tests lengthening a lease while hosts serve: the store records it first, and new owners wait for all of it."""

import asyncio
from contextlib import suppress
from fractions import Fraction
from functools import partial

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
from callboard.core.state.snapshot import encode_state
from callboard.core.state.store_owners import FAILOVER, find_ownership
from callboard.core.state.versions import Policy
from callboard.host import MemoryStore, StoreOwnership, StoreUnavailableError
from callboard.host.stores.ownership import StoreClaim, record_lease, set_ownership
from callboard.placement.driver import HostRefusedError, HostRunner
from callboard.protos.generated import admin_pb2
from callboard.testing import ActorTestCluster
from callboard.testing.cluster import NAMESPACE
from callboard.testing.virtual_time import step
from spec.model import leases as model
from tests.support.cart import Cart
from tests.support.datacenter import open_datacenter
from tests.support.log_driver import LogDriver
from tests.support.store_owners import host, run_cluster_once

FIRST = StoreOwnership("us/1", 1 << 32, 6000)
LONGER = StoreOwnership("us/1 lease 30000", 1 << 32, 30_000)


class DurableStore(MemoryStore):
    """A memory store whose id makes the cluster treat it as durable."""

    def __init__(self) -> None:
        super().__init__()
        self.store_id = "database"


async def lengthen(cluster: ActorTestCluster, lease_ms: int) -> None:
    request = admin_pb2.ConfigureNamespaceRequest(namespace=NAMESPACE, lease_ms=lease_ms)
    await cluster.operate("ConfigureNamespace", request)


def list_leases(cluster: ActorTestCluster) -> list[int]:
    return [each._membership.runner.protocol.settings.lease_ms for each in cluster.hosts.values()]


async def join(store: MemoryStore, found: StoreOwnership, claim: StoreOwnership) -> bool:
    """Try to claim the store on joining, as a host that read the ownership record `found` before its hello."""
    protocol = HostProtocol("shop", Policy.EXCLUSIVE, HostRecord("h", "h:1", (), "p", store_floor=found))
    return await set_ownership(store, protocol, Welcome(1, 1, Policy.EXCLUSIVE, 4, HandoffSettings(), claim))


@pytest.mark.slow
@given(st.lists(st.integers(1, 100_000), max_size=4), st.sampled_from(["db", "memory-1", ""]))
def test_lengthening_lease_changes_settings_as_the_model_specifies(leases_ms: list[int], store_id: str) -> None:
    log = LogDriver()
    log.batch(host("a", StoreOwnership(), store_id))
    first = log.namespace.settings
    rho = Fraction(first.rate_error_ppm, 10**6)
    times = model.Times(first.lease_ms, first.drain_ms, first.margin_ms, first.tick_ms, rho, first.failure_timeout_ms)
    for lease_ms in leases_ms:
        longer = model.lengthen(times, lease_ms, has_durable_store=store_id == "db")
        assert log.add(ConfigureNamespace("shop", lease_ms)).succeeded is (longer is not None)
        times, settings = longer or times, log.namespace.settings
        assert (settings.lease_ms, settings.failure_timeout_ms) == (times.lease_ms, times.failure_timeout_ms)
        assert model.is_valid(times)


def test_lease_can_be_lengthened_only_after_cluster_claims_store() -> None:
    log, longer = LogDriver(), ConfigureNamespace("shop", 30_000)
    for _ in range(2):
        log.assert_rejected(longer, ResultCode.INVALID, "lease 30s needs a durable state store")
        log.batch(host("a", StoreOwnership()))
        log.add(TakeStore("shop"))


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("kind", ["durable", "memory", "none"])
async def test_restore_of_backup_with_shorter_lease_keeps_one_owner(kind: str) -> None:
    """A restored cluster must wait for a partitioned host's lease, even if leases were lengthened after the backup."""
    stores = {"none": None, "memory": MemoryStore(), "durable": DurableStore()}

    async def start_host(name: str, store: MemoryStore | None) -> HostProtocol:
        system = center._boot(name)
        runner = HostRunner(
            cluster=["p:50005"],
            namespace="default",
            policy=Policy.EXCLUSIVE,
            record=HostRecord(name, f"{name}:1", ("Cart",), "-", store_id="" if store is None else store.store_id),
            apply_effect=lambda _: None,
            create_claim=None if store is None else partial(StoreClaim, store, system.clock),
            system=system,
        )
        await center.processes[name].start(runner.start())
        return runner.protocol

    async with open_datacenter() as center:
        lost = await center.start_cluster("p")
        old = await start_host("old", stores[kind])
        backup = encode_state(lost.state)
        await (await lost.wait_for_leader_epoch()).proposer.propose(ConfigureNamespace("default", 30_000))
        await asyncio.sleep(10)
        center.network.cut("old", "p")
        center.kill("p")
        restored = await center.start_cluster("p", await_restore=True)
        await restored.admin.restorer.restore(backup, 0)
        await (await restored.wait_for_leader_epoch()).proposer.propose(TakeStore("default"))
        for name, store in stores.items():
            with suppress(HostRefusedError):
                new = await start_host(name, store)
                break
        while not new.live_runs():
            await step(500)
        assert not old.live_runs()


@pytest.mark.slow
async def test_hosts_keep_serving_while_lease_is_lengthened() -> None:
    async with ActorTestCluster(actors=[Cart], hosts=2, store=DurableStore()) as cluster:
        cart = cluster.client.actor(Cart, "a")
        await cart.add()
        await lengthen(cluster, 30_000)
        await cluster.advance(10_000)
        await cluster.add_host()
        assert list_leases(cluster) == [30_000] * 3
        assert sorted(each._membership.runner.protocol.incarnation for each in cluster.hosts.values()) == [1, 2, 3]
        assert await cart.add() == 2


@pytest.mark.slow
async def test_failover_waits_for_the_longer_lease() -> None:
    async with ActorTestCluster(actors=[Cart], hosts=2, store=DurableStore()) as cluster:
        await lengthen(cluster, 30_000)
        await cluster.advance(10_000)
        owner = cluster.owner(Cart, "a")
        protocol = cluster.hosts[owner]._membership.runner.protocol
        await cluster.isolate(owner)
        await cluster.advance(15_000)
        assert protocol.live_runs()
        await cluster.until(lambda: cluster.owner(Cart, "a") != owner)
        assert not protocol.live_runs()


@pytest.mark.slow
async def test_host_keeps_short_replica_timeouts_until_it_holds_the_longer_lease(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with ActorTestCluster(actors=[Cart], hosts=3, replicas=3, slot_bits=4, store=DurableStore()) as cluster:
        replicas = {
            each._membership.runner.connection.address.partition(":")[0]: each._membership.runner
            for each in cluster.hosts.values()
        }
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


@pytest.mark.slow
async def test_longer_lease_is_not_used_until_recorded_in_store() -> None:
    class ReadOnly(DurableStore):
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


@pytest.mark.slow
async def test_successor_waits_for_the_longer_lease() -> None:
    """A cluster that takes over a store must wait for the previous cluster's lease, even if its own is shorter."""
    store = DurableStore()
    async with ActorTestCluster(actors=[Cart], store=store) as cluster:
        await lengthen(cluster, 30_000)
        await cluster.advance(3000)
    _, start_ms = await run_cluster_once(store, generation=1_700_000_000)
    assert start_ms > 30_000


async def test_store_takeover_fails_if_lease_was_lengthened_meanwhile() -> None:
    store = MemoryStore()
    await store.set_ownership("shop", FIRST, replaces="")
    assert await record_lease(store, "shop", LONGER)
    assert not await join(store, FIRST, StoreOwnership("them/1", 2 << 32, 6000))
    assert await store.get_ownership("shop") == LONGER


def test_take_store_must_be_repeated_if_previous_owner_lengthened_lease() -> None:
    log = LogDriver()
    log.add(TakeStore("shop"))
    log.batch(host("a", FIRST))
    log.assert_rejected(CommitHostBatch(1, "shop", (host("b", LONGER),)), ResultCode.CONFLICT, "take-store")
    log.add(TakeStore("shop"))
    log.batch(host("b", LONGER))
    assert max(each.lease_ms for each in log.namespace.tombstones.values()) == 30_000


@pytest.mark.parametrize("found", [FIRST, LONGER, StoreOwnership()])
async def test_stale_welcome_does_not_shorten_recorded_lease(found: StoreOwnership) -> None:
    store = MemoryStore()
    await store.set_ownership("shop", LONGER, replaces="")
    assert await join(store, found, FIRST)
    assert await store.get_ownership("shop") == LONGER


@pytest.mark.parametrize("owner", ["them/1", f"us/1{FAILOVER}7"])
async def test_lease_is_not_recorded_after_ownership_loss(owner: str) -> None:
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
