"""Tests FencingHasNoBypass when a namespace changes its policy while a host with the old policy keeps running."""

import pytest
from attrs import evolve
from hypothesis import example, given
from hypothesis import strategies as st

from callboard.core.state.commands import CreateHostNamespace, DeleteNamespace, RemoveTombstones, TakeStore
from callboard.core.state.store_owners import find_ownership, is_shared
from callboard.host import (
    Actor,
    ActorKey,
    Commit,
    MemoryStore,
    Policy,
    StaleFenceError,
    StoreOwnership,
    method,
    persistent,
)
from callboard.protos.generated import admin_pb2
from callboard.testing import ActorTestCluster
from callboard.testing.cluster import NAMESPACE
from harness.seeded_bugs import BUGS, inject_bug
from spec.model import stores as model
from tests.support.log_driver import LogDriver, python_host

KEY = ActorKey(NAMESPACE, "Counter", "a")


class Counter(Actor):
    count = persistent(int)

    @method
    async def add(self) -> tuple[int, int]:
        self.count += 1
        return self.count, self.context.fence


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("policy", [Policy.EVENTUAL, Policy.EXCLUSIVE])
async def test_host_from_before_policy_change_cannot_commit(policy: Policy) -> None:
    store, name = MemoryStore(), "host-1"
    async with ActorTestCluster([Counter], store=store, policy=policy) as cluster:
        _, fence = await cluster.hosts[name].client.actor(Counter, "a").add()
        for expected in (2, 3, 4):
            leftover, stale, before = cluster.hosts[name], fence, await store.get_ownership(NAMESPACE)
            await cluster.isolate(name)
            await cluster.advance(20_000)
            policy = Policy.EVENTUAL if policy is Policy.EXCLUSIVE else Policy.EXCLUSIVE
            cluster._simulated.host_service = evolve(cluster._simulated.host_service, policy=policy)
            await cluster.operate("DeleteNamespace", admin_pb2.DeleteNamespaceRequest(name=NAMESPACE))
            await cluster.operate(
                "CreateNamespace", admin_pb2.CreateNamespaceRequest(name=NAMESPACE, policy=policy, slot_bits=4)
            )
            name = await cluster.add_host()
            count, fence = await cluster.hosts[name].client.actor(Counter, "a").add()
            assert count == expected
            with pytest.raises(StaleFenceError):
                await store.commit(Commit(KEY, b"stale", expected_version=count, fence=stale))
            assert not leftover._membership.runner.protocol.live_runs()
            assert (await store.get_ownership(NAMESPACE)).fence > before.fence


@pytest.mark.virtual_time
@pytest.mark.catches("tokenless_writes_always_pass")
async def test_store_that_accepts_writes_without_fencing_token_is_detected() -> None:
    with inject_bug(BUGS["tokenless_writes_always_pass"]), pytest.raises(pytest.fail.Exception):
        await test_host_from_before_policy_change_cannot_commit(Policy.EVENTUAL)


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 1), st.booleans(), st.booleans()), min_size=4))
@example([(0, True, False), (0, False, True), (1, False, True), (0, False, False)])  # take-store was not needed
def test_store_claims_of_two_clusters_match_the_model(steps: list[tuple[int, bool, bool]]) -> None:
    record, store = StoreOwnership(), model.Store()
    clusters = [(LogDriver(), model.Cluster()) for _ in range(2)]
    for number, (log, _) in enumerate(clusters):
        log.state = evolve(log.state, cluster_id=str(number))
        log.add(DeleteNamespace("shop"), CreateHostNamespace("shop", Policy.EXCLUSIVE, 4))
    for number, changes_policy, takes_store in steps:
        log, cluster = clusters[number]
        if changes_policy:
            cluster.change_policy()
            log.add(RemoveTombstones("shop", tuple(log.namespace.tombstones)), DeleteNamespace("shop"))
            log.add(CreateHostNamespace("shop", Policy.EVENTUAL if cluster.eventual else Policy.EXCLUSIVE, 4))
        if takes_store:
            cluster.allow_takeover()
            log.add(TakeStore("shop"))
        host = python_host(store_id="db", store_floor=record)
        joined = log.batch(host).succeeded
        assert joined == cluster.join(store)
        if joined:
            claim = record if is_shared(log.namespace.policy, record) else find_ownership(log.namespace, host)
            assert claim is not None
            assert record.owner in {"", claim.owner} or claim.fence > record.fence
            record = claim
            log.batch(removed="h")
        assert record.is_unfenced == model.FencingHasNoBypass(store)
