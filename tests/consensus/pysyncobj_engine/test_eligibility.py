"""Tests how eligibility affects elections and leadership transfers in the embedded engine."""

import asyncio
from itertools import combinations
from random import Random

import pytest

from callboard.consensus.pysyncobj_engine import codec
from callboard.consensus.pysyncobj_engine.core import Core
from callboard.consensus.pysyncobj_engine.journal import Journal
from callboard.consensus.pysyncobj_engine.options import CoreSettings
from harness.simulation.environment.disk import SimDisk
from tests.support.consensus.engine_cluster import EngineCluster
from tests.support.consensus.state_machine import ListMachine


@pytest.mark.parametrize("peer_is_eligible", [True, False])
def test_ineligible_replica_delays_its_campaign(peer_is_eligible: bool) -> None:
    now_ms, campaigns_ms, disk = 0, [], SimDisk()

    def send(_peer_id: str, payload: bytes) -> bool:
        if isinstance(codec.decode(payload), codec.RequestPreVote):
            campaigns_ms.append(now_ms)
        return True

    Journal.create(disk, "d").close()
    core = Core(
        "r1",
        ("r2", "r3"),
        disk=disk,
        state_machine=ListMachine(),
        send=send,
        clock=lambda: now_ms / 1000,
        generator=Random(1),
        directory_id="d",
    )
    core.set_eligible(False)
    core.on_connected("r2")
    core.receive("r2", codec.encode(codec.Eligibility(peer_is_eligible)))
    while now_ms < 5000:
        now_ms += 50
        core.tick()
    assert (campaigns_ms[0] > CoreSettings().election_max_ms) is peer_is_eligible


@pytest.mark.virtual_time
@pytest.mark.parametrize("size", [3, 5])
async def test_slow_leader_stays_until_faster_quorum_exists(size: int) -> None:
    async with EngineCluster([f"r{n}" for n in range(size)], settings=CoreSettings()) as cluster:
        leader = await cluster.leader()
        await cluster.append(b"before")
        term, majority = cluster.view(leader).term, cluster.others(leader)[-(size // 2 + 1) :]
        for one, other in combinations(cluster.replica_ids, 2):
            cluster.links.set_latency(one, other, (600, 600))
        cluster.engines[leader].set_eligible(False)
        await asyncio.sleep(5)
        assert {cluster.view(name).term for name in cluster.replica_ids} == {term}
        for one, other in combinations(majority, 2):
            cluster.links.set_latency(one, other, (1, 1))
        await asyncio.sleep(3)
        assert cluster.group.leader in majority
