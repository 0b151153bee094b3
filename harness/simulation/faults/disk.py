"""Disk and power faults for replicas that use the embedded engine."""

import asyncio
import errno
from functools import partial

from callboard.consensus.pysyncobj_engine import replace
from callboard.testing.simulated_cluster import ReplicaProcess
from harness.simulation.environment.disk import no_fault
from harness.simulation.environment.embedded import EmbeddedGroup
from harness.simulation.faults.injector import ActiveFault, Injector, Undo
from harness.simulation.goals import DiskGoal

PAUSE_S = 0.1
"""Retry interval while another fault has killed or paused the replica."""


class DiskInjector(Injector):
    """Adds disk and power faults to `Injector`."""

    @property
    def _group(self) -> EmbeddedGroup:
        assert isinstance(self.world.log, EmbeddedGroup)
        return self.world.log

    # -- power ---------------------------------------------------------------------------------------------------------

    def _cut_power(self, running: ActiveFault, replica: ReplicaProcess) -> Undo | None:
        if replica.alive:
            self._group.disks[replica.name].power_lost = True
        return self._kill_replica(running, replica)

    def power_replica(self, running: ActiveFault) -> Undo | None:
        """Cut a replica's power, losing unsynced writes."""
        return self._cut_power(running, self._pick_replica(running.fault))

    def power_leader(self, running: ActiveFault) -> Undo | None:
        """Cut the leader's power."""
        return self._cut_power(running, self._pick_leader(running))

    def power_all(self, running: ActiveFault) -> Undo:
        """Cut the power of all replicas simultaneously."""
        undone = [self._cut_power(running, replica) for replica in list(self.world.replicas.values())]
        return lambda: [undo() for undo in undone if undo is not None]

    def die_writing(self, running: ActiveFault) -> Undo:
        """Crash a replica during an upcoming write, possibly with a local or cluster-wide power failure."""
        replica = (self.world.leader() if running.fault.other % 2 else None) or self._pick_replica(running.fault)
        disk, before = self._group.disks[replica.name], self.world.rare[DiskGoal.DIED_WRITING]
        disk.power_lost, disk.all_lose_power = running.fault.other % 3 > 0, running.fault.other % 3 > 1
        disk.crash_after(running.fault.other // 6 % 20)

        def disarm() -> None:
            disk.disarm()
            disk.power_lost = disk.power_lost and disk.dead
            running.effects += self.world.rare[DiskGoal.DIED_WRITING] - before

        return disarm

    # -- disks ---------------------------------------------------------------------------------------------------------

    async def break_disk(self, running: ActiveFault) -> None:
        """Fail one write or sync, then restart the replica."""
        replica = self._pick_replica(running.fault)
        disk = self._group.disks[replica.name]
        self.world.excused[replica.name] += 1
        disk.fail_next(*(("write", errno.ENOSPC) if running.fault.other % 2 else ("sync", errno.EIO)))
        await asyncio.sleep(running.fault.for_ms / 1000)
        disk.fault = no_fault
        # Loop, because another fault may have restarted the replica while its disk was still failing.
        while self._group.disks[replica.name].failed and self.world.replicas[replica.name].alive:
            running.effects += 1
            await self._restart_replica(running, self.world.replicas[replica.name])
            await asyncio.sleep(PAUSE_S)
        self.world.excused[replica.name] -= 1

    async def replace_disk(self, running: ActiveFault) -> None:
        """Destroy a replica's disk, then replace the replica as described in `callboard replica --help`."""
        if self._replica_lost:
            return
        self._replica_lost = True
        lost = self._pick_replica(running.fault).name
        survivors = [name for name in self.world.replica_names if name != lost]
        await self._stop(lost)
        self._group.lose_disk(lost)
        await asyncio.sleep(running.fault.for_ms / 1000)
        await self._stop(survivors[0])
        ticket = self._group.operate(survivors[0], partial(replace.make_ticket, replica_id=lost))
        self.world.start_replica(survivors[0])
        await asyncio.sleep(PAUSE_S)
        for name in survivors:
            await self._stop(name)
            self._group.operate(name, partial(replace.accept, ticket=ticket))
            self.world.start_replica(name)
        self._group.operate(lost, partial(replace.create_directory, ticket=ticket))
        self.world.start_replica(lost)
        running.effects += 1

    async def _stop(self, name: str) -> None:
        """Stop a replica gracefully, once it is running and not paused."""
        while True:
            replica = self.world.replicas[name]
            if replica.alive and not replica.frozen and await self.world.stop_replica(name):
                return
            await asyncio.sleep(PAUSE_S)
