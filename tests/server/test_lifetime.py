"""A cluster outlives any number of namespaces, and the year 2038, without repeating a fencing token."""

import datetime as dt
from itertools import pairwise

import pytest
from attrs import evolve
from prometheus_client import generate_latest

from callboard.consensus.memory import MemorySettings
from callboard.core.state import deleted_namespaces, membership
from callboard.core.state.commands import CreateHostNamespace, CreateNamespace, DeleteNamespace
from callboard.core.state.records import ReplicatedState
from callboard.core.state.slot_records import EARLIER_HOSTS, HighWaterMark, StoreOwnership
from callboard.core.state.snapshot import decode_state, encode_state
from callboard.core.state.store_owners import FENCE_MAX
from callboard.core.state.versions import SLOWDOWN_AT_S, Policy, generation_at, generation_remaining_ms
from callboard.host import Actor, method, persistent
from callboard.protos.generated import admin_pb2
from callboard.server.replica import Replica
from callboard.testing import ActorTestCluster
from callboard.testing.cluster import NAMESPACE
from harness.seeded_bugs import BUGS, inject_bug
from tests.support.backups import restore
from tests.support.claims import catching
from tests.support.log_driver import LogDriver
from tests.support.replicas import DurableMemorySettings

pytestmark = pytest.mark.virtual_time

REPLICA = "replica-1"


class Counter(Actor):
    count = persistent(int)

    @method
    async def add(self) -> tuple[int, int]:
        self.count += 1
        return self.count, self.context.fence


def set_year(cluster: ActorTestCluster, year: int) -> None:
    cluster.clock.ahead_ms += int(dt.datetime(year, 1, 1, tzinfo=dt.UTC).timestamp() * 1000) - cluster.clock.wall_ms()


async def delete_namespace(cluster: ActorTestCluster) -> None:
    for host in list(cluster.hosts):
        await cluster.stop(host)
    await cluster.until(lambda: not cluster.replicas[REPLICA].state.host_namespaces[NAMESPACE].members)
    await cluster.operate("DeleteNamespace", admin_pb2.DeleteNamespaceRequest(name=NAMESPACE))


@pytest.mark.slow
def test_deleted_namespaces_do_not_exhaust_limit() -> None:
    log = LogDriver()
    for number in range(membership.NAMESPACES_MAX + 100):
        name = f"preview-{number}"
        assert log.add(
            CreateNamespace(name) if number % 2 else CreateHostNamespace(name, Policy.EXCLUSIVE, 4)
        ).succeeded
        assert log.add(DeleteNamespace(name)).succeeded
    assert len(log.state.deleted) == deleted_namespaces.NAMES_KEPT


def test_corrupt_fencing_token_does_not_affect_other_namespaces() -> None:
    state = deleted_namespaces.record_deletion(ReplicatedState(), "damaged", HighWaterMark(fence=FENCE_MAX))
    for fence in range(200):
        state = deleted_namespaces.record_deletion(state, str(fence), HighWaterMark(fence=fence))
    state = decode_state(encode_state(state))
    assert all(fence <= deleted_namespaces.find_start(state, str(fence)).fence < 200 for fence in range(200))
    assert deleted_namespaces.find_start(state, "damaged").fence == FENCE_MAX


async def test_deleted_namespace_loses_metrics_but_keeps_highest_fencing_token(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deleted_namespaces, "NAMES_KEPT", 0)
    async with ActorTestCluster([Counter]) as cluster:
        replica, label = cluster.replicas[REPLICA], f'namespace="{NAMESPACE}"'.encode()
        _, fence = await cluster.client.actor(Counter, "a").add()
        for policy in ("barrier", "exclusive"):
            assert label in generate_latest(replica.metrics.registry)
            if NAMESPACE in replica.state.host_namespaces:
                await delete_namespace(cluster)
            else:
                await cluster.operate("DeleteNamespace", admin_pb2.DeleteNamespaceRequest(name=NAMESPACE))
            assert label not in generate_latest(replica.metrics.registry)
            await cluster.operate("CreateNamespace", admin_pb2.CreateNamespaceRequest(name=NAMESPACE, policy=policy))
        assert replica.state.host_namespaces[NAMESPACE].fence >= fence


@pytest.mark.parametrize(
    "bug", [catching("deleted_namespace_reuses_tokens"), catching("metrics_outlive_their_namespace")]
)
async def test_lost_token_or_leaked_metrics_of_deleted_namespace_are_detected(
    bug: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with inject_bug(BUGS[bug]), pytest.raises(AssertionError):
        await test_deleted_namespace_loses_metrics_but_keeps_highest_fencing_token(monkeypatch)


def test_time_until_next_clock_based_generation_is_exact() -> None:
    for now_ms in range(SLOWDOWN_AT_S * 1000 - 25_000, SLOWDOWN_AT_S * 1000 + 25_000, 250):
        end_ms = now_ms + generation_remaining_ms(now_ms)
        assert generation_at(now_ms) == generation_at(end_ms - 1) == generation_at(end_ms) - 1


@pytest.mark.slow
@pytest.mark.parametrize("year", [2039, 2100])
async def test_restore_after_2038_takes_over_old_store(year: int) -> None:
    async with ActorTestCluster([Counter]) as cluster:
        await cluster.client.actor(Counter, "a").add()
        replica = cluster.replicas[REPLICA]
        backup = encode_state(replica.state)
        await delete_namespace(cluster)
        old = StoreOwnership("r1/n1/3", 1_800_000_000 << 32, 20_000)  # written by a cluster restored in 2027
        await cluster.store.set_ownership(NAMESPACE, old, replaces=(await cluster.store.get_ownership(NAMESPACE)).owner)
        set_year(cluster, year)
        await restore(cluster, backup)
        restored_ms = cluster.clock.now_ms()
        await cluster.add_host()
        count, fence = await cluster.client.actor(Counter, "a", timeout_ms=60_000).add()
        assert count == 2
        assert old.fence < fence <= FENCE_MAX
        assert cluster.clock.now_ms() - restored_ms >= old.lease_ms


@pytest.mark.slow
@pytest.mark.parametrize("restores", [True, False], ids=["restore", "memory-engine"])
@pytest.mark.parametrize("year", [2027, 2039])
async def test_fencing_tokens_rise_across_successive_clusters(year: int, restores: bool) -> None:
    async with ActorTestCluster([Counter]) as cluster:
        first = cluster.replicas[REPLICA]
        set_year(cluster, year)

        async def start_successor(port: int) -> int:
            engine = DurableMemorySettings() if restores else MemorySettings()
            replica = Replica(evolve(first.settings, engine=engine, port=port), first.system)
            await replica.start()
            epoch = await replica.wait_for_leader_epoch()
            if restores:
                await replica.admin.restorer.restore(encode_state(first.state), 0)
            else:
                await epoch.leader_runner(NAMESPACE)
            await replica.stop()
            namespace = replica.state.host_namespaces[NAMESPACE]
            assert [each.name for each in namespace.tombstones.values()] == [EARLIER_HOSTS]
            return namespace.fence

        fences = [await cluster.run(cluster.processes[REPLICA].start(start_successor(port))) for port in (1, 2, 3)]
    assert all(before < after <= FENCE_MAX for before, after in pairwise(fences)), (
        f"fencing tokens do not increase: {fences}"
    )


@pytest.mark.parametrize("restores", [True, False])
@pytest.mark.catches("generation_used_twice")
async def test_generation_reuse_by_a_later_cluster_is_detected(restores: bool) -> None:
    with (
        inject_bug(BUGS["generation_used_twice"]),
        pytest.raises(AssertionError, match="fencing tokens do not increase"),
    ):
        await test_fencing_tokens_rise_across_successive_clusters(2039, restores)


@pytest.mark.parametrize("kept_in", ["namespace", "deleted", "deleted_floor"])
async def test_restore_issues_fencing_tokens_above_those_in_the_backup(kept_in: str) -> None:
    # A database failover moves the generation hours ahead of the clock, so a restore cannot rely on the clock.
    async with ActorTestCluster([Counter]) as cluster:
        first, now_ms = cluster.replicas[REPLICA], cluster.clock.wall_ms()
        mark = HighWaterMark(fence=((generation_at(now_ms) + 5000) << 32) + 7)
        state = evolve(first.state, host_namespaces={}, last_backup_ms=now_ms)
        backup = {
            "namespace": evolve(
                state, host_namespaces={NAMESPACE: evolve(first.state.host_namespaces[NAMESPACE], fence=mark.fence)}
            ),
            "deleted": evolve(state, deleted={NAMESPACE: mark, "damaged": HighWaterMark(fence=FENCE_MAX)}),
            "deleted_floor": evolve(state, deleted_floor=mark),
        }[kept_in]

        async def restore(port: int) -> int:
            replica = Replica(evolve(first.settings, engine=DurableMemorySettings(), port=port), first.system)
            await replica.start()
            await replica.admin.restorer.restore(encode_state(backup), 0)
            await (await replica.wait_for_leader_epoch()).leader_runner(NAMESPACE)
            await replica.stop()
            return replica.state.host_namespaces[NAMESPACE].fence

        once, twice = [await cluster.run(cluster.processes[REPLICA].start(restore(port))) for port in (1, 2)]
    assert mark.fence < once < twice
