"""Tests that hosts spread over the replicas, and open few connections when they fail over."""

import asyncio
from collections import Counter

import pytest
from attrs import evolve

from callboard.core.hosts import spreading
from callboard.host import MemoryStore
from callboard.placement import quorum_probe
from callboard.server import host_service
from callboard.server.hosts.stream import HostStream
from callboard.testing import ActorTestCluster, network
from tests.support.cart import Cart
from tests.support.datacenter import open_datacenter


@pytest.fixture(autouse=True)
def no_excess(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let ten hosts behave like a large fleet."""
    monkeypatch.setattr(spreading, "EXCESS_HOSTS_MAX", 0)


def make_cluster() -> ActorTestCluster:
    return ActorTestCluster([Cart], hosts=10, replicas=3, slot_bits=4)


def count_hosts(cluster: ActorTestCluster) -> list[int]:
    """Return the number of hosts at the leader, and then at each follower."""
    found = Counter(host._membership.runner.connection.address.partition(":")[0] for host in cluster.hosts.values())
    return [found[name] for name in (cluster.log.leader or "", *list_followers(cluster))]


def count_redials(cluster: ActorTestCluster) -> int:
    return sum(host._membership.runner.connection.streams_ended for host in cluster.hosts.values())


def list_followers(cluster: ActorTestCluster) -> list[str]:
    return sorted(cluster.replicas.keys() - {cluster.log.leader})


@pytest.mark.slow
async def test_hosts_return_to_a_restarted_replica() -> None:
    async with make_cluster() as cluster:
        await cluster.advance(8000)
        follower = list_followers(cluster)[0]
        for _ in range(2):
            assert count_hosts(cluster) == [2, 4, 4]
            await cluster.kill(follower)
            await cluster.advance(5000)
            redials = count_redials(cluster)
            await cluster.start_replica(follower)
            await cluster.advance(8000)
            assert count_redials(cluster) - redials == 4, "expected one redial for each of the 4 redirected hosts"
        assert max(host._membership.runner.protocol.incarnation for host in cluster.hosts.values()) == 10


@pytest.mark.slow
async def test_redirects_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_service, "REDIRECTS_PER_SECOND", 0)
    async with make_cluster() as cluster:
        await cluster.advance(5000)
        service = cluster.replicas[cluster.log.leader or ""]._host_service
        assert service is not None
        service._settings = evolve(service._settings, streams_max=1)
        monkeypatch.setattr(host_service, "REDIRECTS_PER_SECOND", 1)
        monkeypatch.setattr(host_service, "plan_redirects", lambda *given: list_followers(cluster)[: given[-1]])
        before = set[tuple[str, str]]()
        for _ in range(2):
            cluster.processes[cluster.log.leader or ""].call(service.check_streams)
            assert len(set(service._redirected) - before) == len(service._redirected) == 1, (
                "only the newest redirect should be recorded"
            )
            before = set(service._redirected)


@pytest.mark.slow
async def test_saturated_followers_get_no_hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as during:
        during.setattr("callboard.core.fitness.Fitness._is_saturated", lambda _: True)
        async with make_cluster() as cluster:
            await cluster.advance(8000)
            assert count_redials(cluster) == 0
            during.undo()
            await cluster.advance(8000)
            assert count_hosts(cluster) == [2, 4, 4]


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_follower_that_cannot_relay_gets_no_hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_datacenter() as center:
        await center.start_cluster("p1 p2 p3")
        store, targets = MemoryStore(), list[str]()
        hosts = [await center.start_host(f"h{number}", "p1 p2 p3", store) for number in range(10)]
        await asyncio.sleep(8)
        with monkeypatch.context() as during:
            during.setattr(HostStream, "redirect", lambda _, address: targets.append(address))
            center.network.cut("p3", "p1")  # cuts only the client ports, so replication continues
            await asyncio.sleep(15)
        assert "p3:50005" not in targets
        center.network.heal("p3", "p1")
        await asyncio.sleep(15)
        assert any(each._membership.runner.connection.address == "p3:50005" for each in hosts)


@pytest.mark.slow
async def test_host_is_not_redirected_again_after_returning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("callboard.server.group.resolve_leader_address", lambda *_: "nowhere:1")
    async with ActorTestCluster([Cart], hosts=1, replicas=3) as cluster:
        for _ in range(3):
            await cluster.add_host()
        await cluster.advance(20_000)
        leader = cluster.replicas[cluster.log.leader or ""]
        members, redials = leader.state.host_namespaces["default"].members, count_redials(cluster)
        await cluster.advance(20_000)
        assert (len(members), leader.state.host_namespaces["default"].members) == (4, members)
        assert count_redials(cluster) == redials > 0


@pytest.mark.slow
async def test_hosts_leave_a_frozen_replica_with_one_new_connection_each(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quorum_probe, "HEAD_START_PER_HOST_S", 0.05)
    async with make_cluster() as cluster:
        await cluster.advance(8000)
        monkeypatch.setattr(host_service, "REDIRECTS_PER_SECOND", 0)
        dials, dial = Counter[str](), network._Transport.dial

        def count(transport: network._Transport, address: str, **options: object) -> object:
            dials[transport.node] += 1
            return dial(transport, address, **options)  # type: ignore[arg-type]

        monkeypatch.setattr(network._Transport, "dial", count)
        cluster.processes[list_followers(cluster)[0]].freeze()
        await cluster.advance(5000)
        assert count_hosts(cluster)[1] == 0
        assert [dials[name] for name in cluster.hosts if dials[name]] == [1] * 4
