"""Checks the contract of an engine on the simulated one, on which the searches of whole clusters rely."""

from collections import Counter
from collections.abc import Iterable
from random import Random

from attrs import evolve

from callboard.consensus.interface import Engine, Leadership, LeadershipObserver
from callboard.testing.links import Links
from callboard.testing.shared_log import CoverageGoal, LogTimes, SharedLog
from callboard.testing.virtual_time import run
from tests.support.consensus.conformance import LIMITS, Clients
from tests.support.consensus.processes import ProcessCluster, Walk
from tests.support.consensus.state_machine import ListMachine

STEADY = LogTimes(
    commit_ms=(2, 2), follow_ms=(1, 1), lag_percent=0, late_percent=0, inherited_percent=0, replies_lost_percent=0
)
"""Fixed latencies without faults. Only elections remain random."""
FAULTY = LogTimes(lag_percent=10, replies_lost_percent=5, snapshot_entries=10)


class SharedLogCluster(ProcessCluster):
    """Replicas over one shared log."""

    def __init__(
        self, replica_ids: Iterable[str] = ("r1", "r2", "r3"), *, seed: int = 1, times: LogTimes = STEADY
    ) -> None:
        super().__init__(replica_ids, Links(Random(seed)))
        self.log = SharedLog(Random(seed), self.replica_ids, self._reaches, times, LIMITS)
        self.all_state_machines: list[ListMachine] = []
        """Every state machine created so far, one for each replica start."""
        self.leaderships: list[list[Leadership]] = []
        """The leadership changes observed after each replica start."""

    def _reaches(self, source: str, target: str) -> bool:
        frozen = self.replicas[source].frozen or self.replicas[target].frozen
        return self.links.reachable(source, target) and not frozen

    def build(self, replica_id: str, state_machine: ListMachine) -> Engine:
        """See `Cluster`."""
        self.all_state_machines.append(state_machine)
        return self.log.build_engine(replica_id, state_machine)

    async def start(self, replica_id: str, *observers: LeadershipObserver) -> Engine:
        """See `Cluster`."""
        self.leaderships.append([])
        return await super().start(replica_id, *observers, self.leaderships[-1].append)

    def kill_replica(self, name: str) -> None:
        """See `ProcessCluster`."""
        super().kill_replica(name)
        self.log.on_crash(name)

    async def compact(self, replica_id: str) -> None:
        """See `Cluster`."""
        self.log.compact(replica_id)


class LogWalk(Walk):
    """A random walk that also forces elections, slows replicas down and loses at most one disk."""

    cluster: SharedLogCluster

    def __init__(self, cluster: SharedLogCluster, random: Random) -> None:
        super().__init__(cluster, random)
        self.disturbances += [self._elect, self._slow_down, self._lose_disk]
        self._disk_lost = False

    async def repair(self) -> None:
        """See `Walk`."""
        for name in self.cluster.replica_ids:
            self.cluster.log.slow_down(name, 0)
        await super().repair()

    def _elect(self) -> None:
        self.cluster.log.elect(self.pick_replica())

    def _slow_down(self) -> None:
        self.cluster.log.slow_down(self.pick_replica(), self.random.choice([0, 0, 50]))

    def _lose_disk(self) -> None:
        name = self.pick_replica()
        if name not in self.cluster.engines and not self._disk_lost:
            self.cluster.log.lose_disk(name)
            self._disk_lost = True


async def walk(seed: int) -> Counter[CoverageGoal]:
    """Inject random faults while clients check their responses. Return the coverage goals that were reached."""
    random = Random(seed)
    names = [f"r{number}" for number in range(1, random.choice([3, 3, 5]) + 1)]
    cluster = SharedLogCluster(names, seed=seed, times=evolve(FAULTY, check_quorum=random.random() < 0.5))
    await cluster.start_all()
    clients = Clients(cluster, pause_s=0.01)
    await LogWalk(cluster, random).run()
    await clients.progress()
    await clients.stop()
    final = cluster.state_machines["r1"].entries
    for state_machine in cluster.all_state_machines:
        state_machine.assert_order()
        assert state_machine.entries == final[: len(state_machine.entries)], (
            "a replica's entries are not a prefix of the final log"
        )
    for leaderships in cluster.leaderships:
        assert leaderships == sorted(leaderships, key=lambda leadership: leadership.term)
    await cluster.close()
    return cluster.log.seen


def walk_shared_log(seed: int) -> Counter[str]:
    return Counter({goal.name.lower().replace("_", " "): count for goal, count in run(walk(seed)).items()})
