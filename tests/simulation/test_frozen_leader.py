"""Hosts keep their leases when the leader freezes, and the other replicas elect a leader in time (rule C2)."""

import gc

import pytest

from callboard.testing.virtual_time import advance, run
from harness.simulation.starvation import StarvedCluster

STEP_MS = 50


async def freeze_leader(after_ms: int) -> bool:
    """Freeze the leader, check that all leases stay valid, and return whether any relayed host switched to it."""
    cluster = StarvedCluster()
    cluster.processor.callback_ms, handoff = 0.02, cluster.host_service.handoff
    try:
        await cluster.start(hosts=8)
        await advance(after_ms)
        leader, switched = cluster.log.leader, False
        assert leader is not None
        relayed = [host for host in cluster.hosts if not host.connection.address.startswith(leader)]
        cluster.replicas[leader].freeze()
        for _ in range(handoff.lease_ms // STEP_MS):
            await advance(STEP_MS)
            switched |= any(host.connection.address.startswith(leader) for host in relayed)
            for host in cluster.hosts:
                assert (host.protocol.lease_remaining_ms(cluster.loop.now_ms()) or 0) > handoff.margin_ms
        return switched
    finally:
        cluster.end()


@pytest.mark.slow
@pytest.mark.simulated
def test_hosts_keep_leases_and_avoid_frozen_leader() -> None:
    switched = [run(freeze_leader(after_ms)) for after_ms in range(4000, 5400, 350)]
    gc.collect()  # asyncio logs the broken connections of the killed replicas now, and not in another test
    assert not any(switched)
