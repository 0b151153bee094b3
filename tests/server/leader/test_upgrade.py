"""Tests that the leader raises the feature level only when all replicas support it, using a fictitious level."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from attrs import evolve
from structlog.testing import capture_logs

from callboard.cli.doctor.replica_rules import diagnose
from callboard.cli.doctor.reports import DiagnosticReport, ReplicaReport
from callboard.cli.doctor.summary import summarize
from callboard.consensus.etcd_engine.settings import EtcdSettings
from callboard.consensus.interface import ProposalError
from callboard.core.state import feature_levels
from callboard.core.state.commands import RaiseFeatureLevel
from callboard.core.state.records import ReplicatedState
from callboard.core.state.snapshot import encode_state
from callboard.host import HostRefusedError, MemoryStore
from callboard.placement.driver import HostRunner
from callboard.protos.generated import admin_pb2
from callboard.server.leader import upgrade
from callboard.server.replica import Replica
from callboard.testing import ActorTestCluster
from harness.cluster.certificates import CertificateAuthority
from harness.cluster.etcd import EtcdCluster
from tests.support.cart import Cart
from tests.support.replicas import callboard, make_host, memory_settings, run_replica, run_replica_group, until

PRESENT = feature_levels.KNOWN_FEATURE_LEVEL


@pytest.fixture(params=["pysyncobj", "etcd"])
def engine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[dict[str, Any]]:
    """Yield engine arguments for `run_replica_group`. With etcd, replicas get no peers from --initial-cluster."""
    if request.param == "pysyncobj":
        yield {}
        return
    with EtcdCluster(tmp_path / "etcd", 1) as etcd:
        yield {"etcd": EtcdSettings(endpoints=",".join(etcd.endpoints), lease_ms=60_000)}


async def collect_diagnostics(replicas: list[Replica]) -> DiagnosticReport:
    request = admin_pb2.StatusRequest(health=True)
    return DiagnosticReport([ReplicaReport("h:1", await each.admin.status(request)) for each in replicas])


@pytest.mark.slow
async def test_upgrade_waits_for_last_replica_and_names_it(
    engine: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upgrade, "REPORT_S", 0.05)
    async with run_replica_group(tmp_path, CertificateAuthority(), **engine) as replicas:
        monkeypatch.setattr(feature_levels, "KNOWN_FEATURE_LEVEL", PRESENT + 1)
        await until(
            lambda: all(len(each.engine.status().peers_connected) == 2 for each in replicas),
            "the replicas know each other",
        )

        async def upgrade_replica(replica: Replica) -> None:
            replica.upgrade._settings = evolve(replica.settings, feature_level=PRESENT + 1)
            replica.upgrade.known = PRESENT + 1
            replica.upgrade._waiting.after_s = 0
            await replica.upgrade.run()

        *others, last = sorted(replicas, key=Replica.leads, reverse=True)
        name = last.settings.replica_id
        with capture_logs() as lines:
            async with asyncio.TaskGroup() as tasks:
                for replica in others:
                    tasks.create_task(upgrade_replica(replica))
                await until(lambda: any("feature_level" in line for line in lines), "the leader logs its decision")
                assert "raised the feature level" not in [line["event"] for line in lines]
                await until(
                    lambda: others[0].upgrade.find_pending() == (PRESENT + 1, [name]),
                    "only the last replica is awaited",
                )
                found = await collect_diagnostics(replicas)
                assert any(each.what.endswith(f"support it, and is waiting for {name}.") for each in diagnose(found))
                assert "3 of 3 replicas responded" in summarize(found)
                with pytest.raises(ProposalError, match=f"the backup has feature level {PRESENT + 1}"):
                    await others[0].admin.restorer.restore(encode_state(ReplicatedState(feature_level=PRESENT + 1)), 0)
                assert max(each.state.feature_level for each in replicas) <= PRESENT
                tasks.create_task(upgrade_replica(last))
        assert {each.state.feature_level for each in replicas} == {PRESENT + 1}
        assert any(name in line.get("waits_for", "") and line["log_level"] == "warning" for line in lines)


async def test_a_feature_level_report_expires(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader must forget which feature level a replica reported long ago, because replicas can be downgraded."""
    async with ActorTestCluster([Cart], hosts=1, replicas=3) as cluster:
        await cluster.until(lambda: {each.state.feature_level for each in cluster.replicas.values()} == {PRESENT})
        await cluster.advance(int(2000 * upgrade.REPORT_S))  # the replicas stop reporting
        leader, *followers = sorted(cluster.replicas.values(), key=Replica.leads, reverse=True)
        monkeypatch.setattr(leader.upgrade, "_settings", evolve(leader.settings, feature_level=PRESENT + 1))
        names = sorted(each.settings.replica_id for each in followers)
        monkeypatch.setattr(leader.group, "replica_ids", lambda: frozenset(names))
        for follower in followers:
            follower.upgrade.known = PRESENT + 1
            await follower.upgrade._report()
        assert leader.upgrade.find_pending() == (PRESENT + 1, [])
        await cluster.advance(upgrade.REPORT_TTL_MS)
        assert leader.upgrade.find_pending() == (PRESENT + 1, names)


@pytest.fixture
def levels(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The feature level of each welcome that a host has received."""
    found, take = list[int](), HostRunner._take_welcome

    def record(runner: HostRunner, event: Any, level: int) -> None:
        found.append(level)
        take(runner, event, level)

    monkeypatch.setattr(HostRunner, "_take_welcome", record)
    return found


async def test_hosts_of_a_new_cluster_start_with_the_newest_level(levels: list[int]) -> None:
    async with ActorTestCluster([Cart], hosts=1, replicas=3):
        assert set(levels) == {PRESENT}


@pytest.mark.parametrize("replicas", [1, 3])
async def test_new_cluster_keeps_its_level_if_its_first_leader_soon_ends(
    replicas: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upgrade, "REPORT_S", 60)
    async with ActorTestCluster([Cart], hosts=1, replicas=replicas) as cluster:
        (leader,) = (name for name, each in cluster.replicas.items() if each.leads())
        await cluster.kill(leader)
        await cluster.start_replica(leader)
        await cluster.advance(10_000)
        assert {each.state.feature_level for each in cluster.replicas.values()} == {PRESENT}


@pytest.mark.parametrize("wanted", [0, 1])
@pytest.mark.parametrize("use", ["namespace", "restore"])
async def test_operator_who_uses_a_cluster_first_gives_it_its_level(
    use: str, wanted: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upgrade.Upgrade, "find_pending", lambda _self: (0, []))  # as if a replica were still down
    async with run_replica(evolve(memory_settings(), feature_level=wanted)) as replica:
        await replica.wait_for_leader_epoch()
        assert replica.state.feature_level == 1
        if use == "namespace":
            await callboard(replica, "namespace", "create", "shop")
        else:
            await replica.admin.restorer.restore(encode_state(ReplicatedState()), 0)
        assert not replica.state.is_new
        assert replica.state.feature_level == (wanted or PRESENT)


async def test_connected_hosts_learn_of_a_raised_level(levels: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    async with ActorTestCluster([Cart], hosts=1) as cluster:
        await cluster.advance(5000)
        membership, epoch = cluster.hosts["host-1"]._membership, cluster.replicas["replica-1"].leader_epoch
        streams_ended = membership.runner.connection.streams_ended
        monkeypatch.setattr(feature_levels, "KNOWN_FEATURE_LEVEL", PRESENT + 1)
        await cluster.run(epoch.proposer.propose(RaiseFeatureLevel(epoch.number, PRESENT + 1)))
        await cluster.until(lambda: PRESENT + 1 in levels)
        assert membership.runner.connection.streams_ended == streams_ended


@pytest.mark.parametrize("policy", ["exclusive", "eventual"])
async def test_a_host_leaves_a_cluster_that_may_have_hosts_of_release_1(policy: str) -> None:
    async with run_replica(evolve(memory_settings(), feature_level=1)) as replica:
        await callboard(replica, "namespace", "create", "shop", f"--policy={policy}")
        host = make_host(replica, "a", Cart, namespace="shop", policy=policy, store=MemoryStore())
        with pytest.raises(HostRefusedError, match=r"at level 1.*serve --feature-level 2.*through 3\.0\.0"):
            await host.start()
        assert not replica.state.host_namespaces["shop"].members, "its slots must not wait for a timeout"
