"""Tests that the simulated engine in `callboard.testing.shared_log` satisfies the contract under all faults."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable
from random import Random
from typing import Any

import pytest
from attrs import evolve

from callboard.consensus.interface import Engine, Leadership, LeadershipObserver, NotApplied, OutcomeUnknown, ReadFailed
from callboard.testing import shared_log
from callboard.testing.links import Links
from callboard.testing.shared_log import CoverageGoal, LogTimes, SharedLog
from callboard.util.futures import resolve
from tests.support.consensus.conformance import LIMITS, Clients, Cluster, EngineConformance, settled
from tests.support.consensus.processes import ProcessCluster, Walk
from tests.support.consensus.state_machine import ListMachine

pytestmark = pytest.mark.virtual_time

STEADY = LogTimes(
    commit_ms=(2, 2), follow_ms=(1, 1), lag_percent=0, late_percent=0, inherited_percent=0, replies_lost_percent=0
)
"""Only elections are left to chance."""
WILD = LogTimes(lag_percent=10, replies_lost_percent=5, snapshot_entries=10)


class SharedLogCluster(ProcessCluster):
    """Replicas over one shared log."""

    def __init__(
        self, replica_ids: Iterable[str] = ("r1", "r2", "r3"), *, seed: int = 1, times: LogTimes = STEADY
    ) -> None:
        super().__init__(replica_ids, Links(Random(seed)))
        self.log = SharedLog(Random(seed), self.replica_ids, self._reaches, times, LIMITS)
        self.lives: list[ListMachine] = []
        """The state machine of each start of a replica."""
        self.heard: list[list[Leadership]] = []
        """What each of them heard of leaders."""

    def _reaches(self, source: str, target: str) -> bool:
        frozen = self.replicas[source].frozen or self.replicas[target].frozen
        return self.links.reachable(source, target) and not frozen

    def build(self, replica_id: str, state_machine: ListMachine) -> Engine:
        """See `Cluster`."""
        self.lives.append(state_machine)
        return self.log.build_engine(replica_id, state_machine)

    async def start(self, replica_id: str, *observers: LeadershipObserver) -> Engine:
        """See `Cluster`."""
        self.heard.append([])
        return await super().start(replica_id, *observers, self.heard[-1].append)

    def kill_replica(self, name: str) -> None:
        """See `ProcessCluster`."""
        super().kill_replica(name)
        self.log.on_crash(name)

    async def compact(self, replica_id: str) -> None:
        """See `Cluster`."""
        self.log.compact(replica_id)


@pytest.fixture(params=[1, 3, 5], ids=["one", "three", "five"])
async def cluster(request: pytest.FixtureRequest) -> AsyncIterator[Cluster]:
    """Expects an answer to each proposal while nothing fails, and proposals in their order."""
    times = evolve(STEADY, heartbeat_ms=10, election_ms=(50, 100), lag_percent=10)
    cluster = SharedLogCluster([f"r{number}" for number in range(1, request.param + 1)], times=times)
    await cluster.start_all()
    yield cluster
    await cluster.close()


class TestSharedLog(EngineConformance):
    """The suite, with one, three and five replicas."""


async def started(**times: Any) -> tuple[SharedLogCluster, str, list[str]]:
    """Three replicas, their leader, and its followers."""
    cluster = SharedLogCluster(times=evolve(STEADY, **times))
    await cluster.start_all()
    leader = await cluster.leader()
    return cluster, leader, cluster.others(leader)


async def test_a_replica_without_its_disk_counts_only_once_it_has_the_log_again() -> None:
    cluster, leader, (one, other) = await started()
    for number in range(5):
        await cluster.append(b"%d" % number)
    await cluster.compact(leader)
    await cluster.kill(one)
    await cluster.kill(other)
    cluster.log.lose_disk(one)
    await cluster.isolate(one)
    await cluster.start(one)
    await cluster.kill(leader)
    await cluster.start(other)
    await cluster.heal()
    await asyncio.sleep(5)
    assert cluster.log.leader is None, "one of the two has nothing"
    await cluster.start(leader)
    assert len(await settled(cluster)) == 5
    assert cluster.state_machines[one].restores == 1
    await cluster.kill(leader)
    await cluster.append(b"more")


async def test_replicas_without_their_disks_elect_nobody() -> None:
    cluster, leader, others = await started()
    await cluster.append(b"only the leader keeps this")
    for name in (leader, *others):
        await cluster.kill(name)
    for name in others:
        cluster.log.lose_disk(name)
    await cluster.start_all()
    await asyncio.sleep(5)
    assert cluster.log.leader is None


async def test_a_late_message_of_the_former_leader_does_not_depose_the_new_one() -> None:
    cluster, leader, (follower, _) = await started()
    cluster.log.slow_down(follower, 100)
    await cluster.append(b"on its way to the follower")
    assert cluster.log.elect(follower)
    await asyncio.sleep(1)
    assert [name for name, engine in cluster.engines.items() if engine.leadership().is_local] == [follower] != [leader]


async def test_a_failed_engine_reports_the_cause_and_fails_pending_operations() -> None:
    cluster, leader, others = await started()
    (proposal,) = cluster.propose(leader, [b"open"])
    read = asyncio.ensure_future(cluster.engines[leader].read_barrier(timeout_ms=1000))
    await asyncio.sleep(0)
    cluster.log.break_engine(leader, "no space left on device")
    assert isinstance(await proposal, OutcomeUnknown)
    with pytest.raises(ReadFailed):
        await read
    assert str(cluster.failures[leader]) == "no space left on device"
    await cluster.leader(others)


# -- all faults combined -----------------------------------------------------------------------------------------------


class LogWalk(Walk):
    """Elects replicas, slows them down and, once, takes the disk of one away."""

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
        self.cluster.log.elect(self.some())

    def _slow_down(self) -> None:
        self.cluster.log.slow_down(self.some(), self.random.choice([0, 0, 50]))

    def _lose_disk(self) -> None:
        name = self.some()
        if name not in self.cluster.engines and not self._disk_lost:
            self.cluster.log.lose_disk(name)
            self._disk_lost = True


async def walk(seed: int) -> Counter[CoverageGoal]:
    """Disturb a cluster whose clients check what they are told. Returns the situations that it met."""
    random = Random(seed)
    names = [f"r{number}" for number in range(1, random.choice([3, 3, 5]) + 1)]
    cluster = SharedLogCluster(names, seed=seed, times=evolve(WILD, check_quorum=random.random() < 0.5))
    await cluster.start_all()
    clients = Clients(cluster, pause_s=0.01)
    await LogWalk(cluster, random).run()
    await clients.progress()
    await clients.stop()
    final = cluster.state_machines["r1"].entries
    for state_machine in cluster.lives:
        state_machine.assert_order()
        assert state_machine.entries == final[: len(state_machine.entries)], (
            "a process held something else than the log"
        )
    for heard in cluster.heard:
        assert heard == sorted(heard, key=lambda leadership: leadership.term)
    await cluster.close()
    return cluster.log.seen


async def walk_often() -> Counter[CoverageGoal]:
    """Walk until everything has been met."""
    return sum([await walk(seed) for seed in range(12)], start=Counter())


@pytest.mark.slow
async def test_the_contract_holds_under_all_faults_and_every_situation_occurs() -> None:
    assert set(await walk_often()) == set(CoverageGoal)


def lose_a_commit(patched: pytest.MonkeyPatch) -> None:
    """A new leader does not know the last committed entry."""

    def elect(self: SharedLog, winner: Any) -> None:
        del self._entries[-1:]
        original(self, winner)

    original = SharedLog._elect
    patched.setattr(SharedLog, "_elect", elect)


def commit_twice(patched: pytest.MonkeyPatch) -> None:
    """A command that turns up late does so twice."""

    def commit_late(self: SharedLog, entry: Any) -> None:
        original(self, entry)
        original(self, entry)

    original = SharedLog._commit_late
    patched.setattr(SharedLog, "_commit_late", commit_late)


def read_what_is_there(patched: pytest.MonkeyPatch) -> None:
    """A confirmed read asks nobody."""

    def confirm(self: Any) -> None:
        for read in self._reads:
            resolve(read, self.applied)
        self._reads.clear()

    patched.setattr(shared_log._Engine, "_confirm", confirm)


def deny_what_is_unknown(patched: pytest.MonkeyPatch) -> None:
    """Proposals of unknown outcome are reported as definite failures."""
    patched.setattr(shared_log, "OutcomeUnknown", NotApplied)


@pytest.mark.slow
@pytest.mark.parametrize("bug", [lose_a_commit, commit_twice, read_what_is_there, deny_what_is_unknown])
async def test_a_log_that_breaks_the_contract_is_caught(
    bug: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    bug(monkeypatch)
    with pytest.raises(AssertionError):
        await walk_often()
