"""Tests that clients discover all replicas from one address, and that readiness waits for a replica's peers."""

import asyncio
from contextlib import AsyncExitStack
from itertools import cycle, product

import pytest

from callboard.core.hosts import spreading
from callboard.core.hosts.replicas import ReplicaAddresses
from callboard.host import Host, MemoryStore, Router
from callboard.placement.driver import HostRefusedError
from callboard.placement.quorum_probe import CONFIRM_PAUSE_MAX_S
from callboard.server.group import GroupView
from callboard.server.leader.port_probes import AWAIT_PEERS_S
from callboard.testing import ActorTestCluster
from callboard.testing.cluster import NAMESPACE
from callboard.testing.simulated_cluster import REPLICA_PORT, SimulatedCluster
from tests.support.cart import Cart
from tests.support.datacenter import open_datacenter

REPLICAS = ("replica-1", "replica-2", "replica-3")
ADDRESSES = tuple(f"{name}:{REPLICA_PORT}" for name in REPLICAS)


def learn(replicas: ReplicaAddresses, advertised: str) -> None:
    replicas.learn(advertised)
    for address in replicas.unconfirmed:
        replicas.confirm(address)


def test_only_confirmed_addresses_are_dialed() -> None:
    replicas = ReplicaAddresses(["balancer"], 0)
    learn(replicas, "ab")
    replicas.learn("acd")
    for address in "bc":
        replicas.confirm(address)
    assert {replicas.next() for _ in range(5)} == {"balancer", "a", "c"}


def test_learned_addresses_cannot_change_cluster_id() -> None:
    replicas = ReplicaAddresses("abc", 0, cluster_id="old")
    learn(replicas, "abcde")
    assert not any(replicas.record_cluster(each, "new") for each in "cde")
    assert replicas.record_cluster("a", "new")
    assert replicas.addresses == ("a", "b", "c")


def test_redirect_to_a_new_group_drops_discovered_replica_addresses() -> None:
    replicas = ReplicaAddresses(["a"], 0)
    replicas.learn("abc")
    replicas.confirm("b")
    assert replicas.follow(("x",))
    replicas.confirm("c")
    assert list(replicas.addresses) == ["x", "a"]
    learn(replicas, "xyz")
    assert not replicas.follow(("x",))
    assert (replicas.addresses, replicas.former) == (("x", "y", "z", "a"), frozenset("a"))


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("fault", ["crash", "freeze"])
async def test_hosts_behind_load_balancer_survive_replica_failure(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    # A firewall drops all packets to the replicas, except those of the load balancer.
    monkeypatch.setattr(spreading, "EXCESS_HOSTS_MAX", 0)
    async with open_datacenter() as center:
        await center.start_cluster("p1 p2 p3")
        center.balancers["lb"] = cycle(["p1", "p2", "p3"])
        store, names = MemoryStore(), [f"h{number}" for number in range(9)]
        for name, replica in product(names, ["p1", "p2", "p3"]):
            center.network.cut(name, replica)
        hosts = [(await center.start_host(name, "lb", store))._membership.runner for name in names]
        await asyncio.sleep(5)
        if fault == "crash":
            center.kill("p3")
        else:
            center.processes["p3"].freeze()
        center.balancers["lb"] = cycle(["p1", "p2"])
        for _ in range(100):
            await asyncio.sleep(0.1)
            assert all(each.protocol.live_runs() and each.connection.address == "lb:50005" for each in hosts)
        assert sum(each.connection.streams_ended for each in hosts) == 3, (
            "only the 3 hosts of p3 should have reconnected"
        )


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_address_is_learned_once_reachable() -> None:
    async with open_datacenter() as center:
        await center.start_cluster("p1 p2 p3")
        center.network.cut("h1", "p3")
        replicas = (await center.start_host("h1", "p1", MemoryStore()))._membership.runner.connection.replicas
        await asyncio.sleep(20)
        assert set(replicas.addresses) == {"p1:50005", "p2:50005"}
        center.network.heal("h1", "p3")
        await asyncio.sleep(CONFIRM_PAUSE_MAX_S)
        assert "p3:50005" in replicas.addresses


@pytest.mark.slow
@pytest.mark.parametrize("seed", REPLICAS[:2])
async def test_clients_survive_loss_of_only_configured_replica(seed: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with ActorTestCluster([Cart], hosts=1, replicas=3) as cluster, AsyncExitStack() as stack:
        monkeypatch.setattr(SimulatedCluster, "addresses", f"{seed}:{REPLICA_PORT}")
        await cluster.add_host("late")
        host = cluster.hosts["late"]
        router = Router(
            cluster=cluster._simulated.addresses, namespace=NAMESPACE, system=cluster._simulated.make_system("outside")
        )
        await cluster.run(stack.enter_async_context(router))
        await cluster.advance(5000)
        incarnation = host._membership.incarnation
        await cluster.kill(seed)
        await cluster.advance(20_000)
        assert (host._membership.incarnation, host._membership.get_contact()[0]) == (incarnation, True)
        assert router._watch.watched is not None
        assert router._watch.watched.replica in set(ADDRESSES) - {cluster._simulated.addresses}
        await cluster.run(stack.aclose())


@pytest.mark.slow
async def test_complete_address_list_is_not_extended(monkeypatch: pytest.MonkeyPatch) -> None:
    """A host configured with an address for each replica must add no others, because those addresses may be proxies."""
    async with ActorTestCluster([Cart], hosts=1, replicas=3) as cluster:
        given = (ADDRESSES[0], "proxy-2:1", "proxy-3:1")
        monkeypatch.setattr(SimulatedCluster, "addresses", ",".join(given))
        await cluster.add_host("late")
        await cluster.advance(5000)
        assert cluster.hosts["late"]._membership.runner.connection.replicas.addresses == given


async def test_loopback_host_is_rejected() -> None:
    async with ActorTestCluster([Cart], hosts=1, replicas=3) as cluster:
        system = cluster._simulated.make_system("beside")
        host = Host(actors=[Cart], cluster=ADDRESSES[0], namespace=NAMESPACE, store=cluster.store, system=system)
        with pytest.raises(HostRefusedError, match=r"advertises 127\.0\.0\.1:\d+, which other machines cannot dial"):
            await cluster.run(host.start())


@pytest.mark.parametrize("order", [1, -1])
async def test_loopback_and_remote_hosts_do_not_mix(order: int) -> None:
    """A cluster must not admit both loopback and remote hosts, because remote hosts cannot dial loopback addresses."""
    async with ActorTestCluster([Cart], hosts=1, replicas=1) as cluster:
        first, second = (
            Host(
                actors=[Cart],
                listen=f"{node}:7301",
                name=node,
                cluster=ADDRESSES[0],
                namespace=NAMESPACE,
                store=cluster.store,
                system=cluster._simulated.make_system(node),
            )
            for node in ("127.0.0.1", "192.0.2.7")[::order]
        )
        await cluster.run(first.start())
        with pytest.raises(HostRefusedError, match=r"advertises 127\.0\.0\.1.* dial"):
            await cluster.run(second.start())
        await cluster.run(first.leave())


@pytest.mark.slow
@pytest.mark.parametrize("returns", [True, False])
async def test_restarted_replica_is_unready_until_peers_connect_or_time_out(
    monkeypatch: pytest.MonkeyPatch, *, returns: bool
) -> None:
    monkeypatch.setattr(GroupView, "replica_ids", lambda _: frozenset(REPLICAS))  # as with --initial-cluster
    async with ActorTestCluster([Cart], hosts=1, replicas=3) as cluster:
        await cluster.kill("replica-2")
        await cluster.kill("replica-3")
        await cluster.start_replica("replica-2")
        await cluster.advance(10_000)
        replica = cluster.replicas["replica-2"]
        assert replica.explain_not_ready() == "waiting to be reached by replica-3, for at most 60 s"
        if returns:
            await cluster.start_replica("replica-3")
        await cluster.advance(5000 if returns else round(1000 * AWAIT_PEERS_S))
        assert replica.explain_not_ready() is None
