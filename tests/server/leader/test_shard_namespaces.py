"""Tests how the leader creates and guards namespaces of agents, on virtual time."""

import pytest

from callboard.core.hosts.messages import HealthReport
from callboard.core.state import feature_levels
from callboard.core.state.slot_records import HandoffSettings
from callboard.server.leader.epoch import LeaderEpoch, NamespaceRejectedError
from callboard.testing import ActorTestCluster
from tests.support.agents import NAMESPACE, AgentCluster
from tests.support.cart import Cart


async def get_epoch(cluster: AgentCluster) -> LeaderEpoch:
    await cluster.until(lambda: cluster.leader() is not None)
    leader = cluster.leader()
    assert leader is not None
    assert leader.replica is not None
    assert leader.replica.leader_epoch is not None
    return leader.replica.leader_epoch


@pytest.mark.virtual_time
@pytest.mark.parametrize("for_development", [False, True])
async def test_first_grant_waits_for_one_lease_except_in_development(for_development: bool) -> None:
    cluster = AgentCluster(for_development=for_development)
    epoch = await get_epoch(cluster)
    began_s, service = epoch.clock.wall_ms() // 1000, cluster.start_service("a")
    waited_ms = 1000 * await cluster.until(lambda: service.serving)
    assert waited_ms < 1000 if for_development else 0 <= waited_ms - HandoffSettings().wait_ms() < 1000
    assert {fence >> 32 for fence in service.serving.values()} <= {began_s, began_s + 1}


@pytest.mark.virtual_time
async def test_agents_and_sidecars_refuse_each_others_namespaces() -> None:
    cluster = AgentCluster()
    epoch = await get_epoch(cluster)
    await epoch.leader_runner(NAMESPACE, 4)
    await epoch.runner("dapr")
    with pytest.raises(NamespaceRejectedError, match="is for agents: give this sidecar another"):
        await epoch.runner(NAMESPACE)
    with pytest.raises(NamespaceRejectedError, match="is for Dapr sidecars: give this agent another --namespace"):
        await epoch.leader_runner("dapr", 4)


@pytest.mark.virtual_time
async def test_no_agent_is_drained_for_the_port_of_its_service() -> None:
    cluster = AgentCluster()
    services = [cluster.start_service(name) for name in "abc"]
    await cluster.until(lambda: all(each.serving for each in services))
    protocol = (await get_epoch(cluster)).leader_runners[NAMESPACE]._protocol
    for witness in "ab":
        protocol._observe_health(witness, HealthReport(unreached=("c",)))
    assert not protocol._effects
    assert not protocol._drains._list_accusers("c")


@pytest.mark.parametrize("level", [2, 3])
async def test_fault_of_an_application_drains_only_from_level_3(level: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feature_levels, "KNOWN_FEATURE_LEVEL", level)
    async with ActorTestCluster([Cart], hosts=3) as cluster:
        cluster.hosts["host-1"].report_fault("the disk is full")
        await cluster.advance(15_000)
        namespace = cluster._get_namespace()
        assert namespace is not None
        assert [each.fault for each in namespace.drains.values()] == (["application"] if level == 3 else [])
