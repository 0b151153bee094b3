"""Tests the embedded engine's outcomes under random network, disk and process faults."""

from __future__ import annotations

import errno
from random import Random

import pytest
from attrs import evolve

from harness.simulation.environment.disk import no_fault
from tests.support.consensus.conformance import Clients
from tests.support.consensus.engine_cluster import SETTINGS, EngineCluster
from tests.support.consensus.processes import Walk

pytestmark = pytest.mark.virtual_time


class EngineWalk(Walk):
    """A random walk that also injects connection resets and disk faults."""

    cluster: EngineCluster

    def __init__(self, cluster: EngineCluster, random: Random) -> None:
        super().__init__(cluster, random)
        self.disturbances += [self._reset, self._crash_during_write, self._break_disk, self._compact]

    async def repair(self) -> None:
        """Clear all faults, and restart the replicas that a disk error stopped."""
        for disk in self.cluster.group.disks.values():
            disk.fault = no_fault
            disk.disarm()
        await super().repair()
        for name, failure in list(self.cluster.failures.items()):
            assert "Input/output error" in str(failure)
            del self.cluster.failures[name]
            await self.cluster.kill(name)
        await self.cluster.start_all()

    def _reset(self) -> None:
        self.cluster.tcp.reset(*self.random.sample(self.cluster.replica_ids, 2))

    def kill(self, name: str) -> None:
        """Crash a replica, with a power loss in half of the cases."""
        self.cluster.group.disks[name].power_lost = self.random.random() < 0.5
        super().kill(name)

    def _crash_during_write(self) -> None:
        disk = self.cluster.group.disks[self.pick_replica()]
        disk.power_lost, disk.all_lose_power = self.random.random() < 0.5, self.random.random() < 0.2
        disk.crash_after(self.random.randrange(20))

    def _break_disk(self) -> None:
        name = self.pick_replica()
        if name in self.cluster.engines:
            self.cluster.group.disks[name].fail_next(self.random.choice(["write", "sync", "rename"]), errno.EIO)

    def _compact(self) -> None:
        for name in self.cluster.engines:
            self.cluster.engine(name).compact_now()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
async def test_outcomes_are_correct_under_random_faults(seed: int) -> None:
    random = Random(seed)
    settings = evolve(
        SETTINGS,
        snapshot_entries=random.choice([8, 30, 1000]),
        keep_entries=random.choice([0, 5]),
        batch_bytes=random.choice([60, 600, 1 << 18]),
        chunk_bytes=random.choice([64, 1 << 18]),
    )
    names = [f"r{number}" for number in range(1, random.choice([3, 3, 5]) + 1)]
    async with EngineCluster(names, seed=seed, settings=settings) as cluster:
        clients = Clients(cluster, pause_s=0.05)
        await EngineWalk(cluster, random).run()
        await clients.progress()
        await clients.stop()
