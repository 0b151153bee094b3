"""Tests that the simulated engine in `callboard.testing.shared_log` satisfies the contract under all faults."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest
from attrs import evolve

from callboard.consensus.interface import NotApplied, OutcomeUnknown, ReadFailed
from callboard.testing import shared_log
from callboard.testing.shared_log import CoverageGoal, SharedLog
from callboard.util.futures import resolve
from tests.properties.shared_log import STEADY, SharedLogCluster, walk
from tests.support.consensus.conformance import Cluster, EngineConformance, wait_for_agreement

pytestmark = pytest.mark.virtual_time


@pytest.fixture(params=[1, 3, 5], ids=["one", "three", "five"])
async def cluster(request: pytest.FixtureRequest) -> AsyncIterator[Cluster]:
    """Provide a cluster that neither loses replies nor reorders proposals, as the conformance suite expects."""
    times = evolve(STEADY, heartbeat_ms=10, election_ms=(50, 100), lag_percent=10)
    cluster = SharedLogCluster([f"r{number}" for number in range(1, request.param + 1)], times=times)
    await cluster.start_all()
    yield cluster
    await cluster.close()


class TestSharedLog(EngineConformance):
    """Runs the engine conformance suite with one, three and five replicas."""


async def start_cluster(**times: Any) -> tuple[SharedLogCluster, str, list[str]]:
    """Start three replicas, and return the cluster, its leader and its followers."""
    cluster = SharedLogCluster(times=evolve(STEADY, **times))
    await cluster.start_all()
    leader = await cluster.leader()
    return cluster, leader, cluster.others(leader)


async def test_wiped_replica_votes_only_after_catching_up() -> None:
    cluster, leader, (one, other) = await start_cluster()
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
    assert cluster.log.leader is None, "a replica with an empty disk must not count toward the quorum"
    await cluster.start(leader)
    assert len(await wait_for_agreement(cluster)) == 5
    assert cluster.state_machines[one].restores == 1
    await cluster.kill(leader)
    await cluster.append(b"more")


async def test_wiped_majority_elects_no_leader() -> None:
    cluster, leader, others = await start_cluster()
    await cluster.append(b"only the leader keeps this")
    for name in (leader, *others):
        await cluster.kill(name)
    for name in others:
        cluster.log.lose_disk(name)
    await cluster.start_all()
    await asyncio.sleep(5)
    assert cluster.log.leader is None


async def test_late_message_does_not_depose_new_leader() -> None:
    cluster, leader, (follower, _) = await start_cluster()
    cluster.log.slow_down(follower, 100)
    await cluster.append(b"on its way to the follower")
    assert cluster.log.elect(follower)
    await asyncio.sleep(1)
    assert [name for name, engine in cluster.engines.items() if engine.leadership().is_local] == [follower] != [leader]


async def test_engine_failure_fails_pending_operations() -> None:
    cluster, leader, others = await start_cluster()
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


async def run_walks() -> Counter[CoverageGoal]:
    """Run twelve random walks, and return the coverage goals that they reached."""
    return sum([await walk(seed) for seed in range(12)], start=Counter())


@pytest.mark.slow
async def test_contract_holds_under_random_faults() -> None:
    assert set(await run_walks()) == set(CoverageGoal)


def lose_a_commit(patched: pytest.MonkeyPatch) -> None:
    """Seed a bug in which a new leader loses the last committed entry."""

    def elect(self: SharedLog, winner: Any) -> None:
        del self._entries[-1:]
        original(self, winner)

    original = SharedLog._elect
    patched.setattr(SharedLog, "_elect", elect)


def commit_twice(patched: pytest.MonkeyPatch) -> None:
    """Seed a bug in which a delayed command is committed twice."""

    def commit_late(self: SharedLog, entry: Any) -> None:
        original(self, entry)
        original(self, entry)

    original = SharedLog._commit_late
    patched.setattr(SharedLog, "_commit_late", commit_late)


def skip_quorum_check(patched: pytest.MonkeyPatch) -> None:
    """Seed a bug in which a linearizable read skips the quorum check."""

    def confirm(self: Any) -> None:
        for read in self._reads:
            resolve(read, self.applied)
        self._reads.clear()

    patched.setattr(shared_log._Engine, "_confirm", confirm)


def report_unknown_as_failed(patched: pytest.MonkeyPatch) -> None:
    """Seed a bug in which unknown outcomes are reported as definite failures."""
    patched.setattr(shared_log, "OutcomeUnknown", NotApplied)


@pytest.mark.slow
@pytest.mark.parametrize("bug", [lose_a_commit, commit_twice, skip_quorum_check, report_unknown_as_failed])
async def test_a_log_that_breaks_the_contract_is_caught(
    bug: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    bug(monkeypatch)
    with pytest.raises(AssertionError):
        await run_walks()
