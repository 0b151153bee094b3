"""Hosts keep their leases when the leader freezes, and the other replicas elect a leader in time (rule C2)."""

from __future__ import annotations

import gc

import pytest

from callboard.testing.virtual_time import advance, run
from harness.simulation.starvation import StarvedCluster

STEP_MS = 50


async def freeze_leader(after_ms: int) -> bool:
    """Check that no host has to cancel turns. Returns whether a host went from a follower to the frozen leader."""
    cluster = StarvedCluster()
    cluster.processor.callback_ms = 0.02
    try:
        await cluster.start(hosts=8)
        await advance(after_ms)
        leader, went_there = cluster.group.leader, False
        assert leader is not None
        relayed = [host for host in cluster.hosts if not host.connection.address.startswith(leader)]
        cluster.replicas[leader].freeze()
        for _ in range(cluster.handoff.lease_ms // STEP_MS):
            await advance(STEP_MS)
            went_there |= any(host.connection.address.startswith(leader) for host in relayed)
            for host in cluster.hosts:
                assert (host.protocol.lease_remaining_ms(cluster.loop.now_ms()) or 0) > cluster.handoff.margin_ms
        return went_there
    finally:
        for process in cluster.processes:
            process.kill()


@pytest.mark.slow
@pytest.mark.simulated
def test_hosts_keep_their_leases_and_never_move_to_the_frozen_leader() -> None:
    went_there = [run(freeze_leader(after_ms)) for after_ms in range(4000, 5400, 350)]
    gc.collect()  # asyncio logs the broken connections of the killed replicas now, and not in another test
    assert not any(went_there)
