"""Tests a leader whose machine vanishes, and whose replacement is elected while the old connections still look open."""

import json
from unittest.mock import patch

import pytest
from attrs import evolve

from callboard.testing import ActorTestCluster
from callboard.testing.cluster import STEADY
from callboard.testing.simulated_cluster import REPLICA_PORT
from tests.support.cart import Cart

LEADER, FOLLOWERS = "replica-1", ("replica-2", "replica-3")


async def cut_power(cluster: ActorTestCluster, name: str) -> None:
    """Kill a process without resetting its connections."""
    for connection in cluster.network._connections:
        if name in connection.nodes:
            connection.line.drop()
            connection.server_end.line.drop()
    await cluster.kill(name)


async def check_consoles(cluster: ActorTestCluster) -> None:
    """Check that each follower's console gets its view from the leader."""
    for name in FOLLOWERS:
        console = cluster.replicas[name]._console
        assert console is not None
        assert json.loads(await console.ask("state", b"", operator=""))["doubt"] == ""


@pytest.mark.parametrize("interim_leader", [None, FOLLOWERS[0]])
@pytest.mark.parametrize("address", ["same", "new"])
@pytest.mark.slow
async def test_followers_reconnect_to_a_replaced_leader(address: str, interim_leader: str | None) -> None:
    times = evolve(STEADY, election_ms=(2000, 3000))
    async with ActorTestCluster([Cart], hosts=6, replicas=3, log_times=times) as cluster:
        await cluster.advance(5000)
        await check_consoles(cluster)
        connected = (each.nodes for each in cluster.network._connections)
        relayed = [client for client, server in connected if client in cluster.hosts and server in FOLLOWERS]
        assert relayed
        await cut_power(cluster, LEADER)
        if interim_leader:
            assert cluster.log.elect(interim_leader)
        await cluster.advance(1300)
        if address == "new":  # dials to the former address get no response
            cluster.network._nodes[f"{LEADER}:{REPLICA_PORT}"] = "nowhere"
            for name in cluster.processes:
                cluster.network.cut(name, "nowhere")
        with patch(
            "callboard.testing.simulated_cluster.REPLICA_PORT", REPLICA_PORT + 1 if address == "new" else REPLICA_PORT
        ):
            await cluster.start_replica(LEADER)
        cluster.log.slow_down(LEADER, 100)  # the followers learn of its election before they learn its address
        assert cluster.log.elect(LEADER)

        await cluster.advance(1500)
        for name in relayed:
            _, lease_ms = cluster.hosts[name]._membership.get_contact()
            assert (lease_ms or 0) > 4000, f"the lease of {name} was not renewed"
        for _ in range(100):
            await cluster.advance(100)
            assert all(host.is_ready for host in cluster.hosts.values())
        assert cluster.log.leader == LEADER
        await check_consoles(cluster)
