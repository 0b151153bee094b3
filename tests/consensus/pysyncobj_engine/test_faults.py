"""Tests the embedded engine with faults at exact messages and writes.

Labels such as V1 and D4 refer to the PySyncObj defects in DEFECTS.md, which the engine guards against. The last test
repeats the scenarios with seeded bugs.
"""

import asyncio
import errno
import pickle
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pysyncobj.pickle
import pytest
from attrs import evolve

from callboard.consensus.interface import ApplyResult, EngineLimits, EngineStartError, Leadership, OutcomeUnknown
from callboard.consensus.pysyncobj_engine import codec
from callboard.consensus.pysyncobj_engine.guards import GuardedRaft
from callboard.consensus.pysyncobj_engine.journal import JOURNAL_FILE
from callboard.testing.virtual_time import compute, run
from harness.seeded_bugs import BUGS, inject_bug
from harness.simulation.environment.disk import no_fault
from tests.support.claims import catching
from tests.support.consensus import conformance
from tests.support.consensus.conformance import EngineConformance, assert_outcomes, eventually, wait_for_agreement
from tests.support.consensus.engine_cluster import SETTINGS, EngineCluster
from tests.support.consensus.state_machine import ListMachine

pytestmark = pytest.mark.virtual_time

SMALL = evolve(SETTINGS, snapshot_entries=20, keep_entries=3, chunk_bytes=64, batch_bytes=600)
Scenario = Callable[[], Coroutine[Any, Any, None]]


def make_commands(count: int, name: bytes = b"") -> list[bytes]:
    """Return numbered commands of 40 bytes each, so that a few of them fill a batch."""
    return [(b"%s%d" % (name, number)).ljust(40) for number in range(count)]


@pytest.mark.slow
async def test_acknowledged_commands_survive_leader_crash() -> None:
    """Entries that the leader resends must not truncate a follower's log (PySyncObj defect V1)."""
    for messages in range(1, 30, 4):
        async with EngineCluster(settings=evolve(SMALL, batch_bytes=200)) as cluster:
            leader = await cluster.leader()
            follower, slow = cluster.others(leader)
            cluster.links.cut(leader, slow, one_way=True)
            cluster.links.set_latency(leader, follower, (30, 30))
            cluster.links.cut_after(messages, leader, follower)
            commands, proposals = make_commands(40), []
            for start in range(0, 40, 10):
                proposals += cluster.propose(leader, commands[start : start + 10])
                await asyncio.sleep(0.02)
            await asyncio.sleep(0.1)
            await cluster.kill(leader)
            await cluster.append(b"after")
            await cluster.start(leader)
            await cluster.heal()
            assert_outcomes(
                await wait_for_agreement(cluster), commands, await asyncio.gather(*proposals), others=[b"after"]
            )


async def test_a_split_vote_is_retried_before_an_election_timeout() -> None:
    async with EngineCluster(settings=evolve(SETTINGS, election_min_ms=3000, election_max_ms=4000)) as cluster:
        leader = await cluster.leader()
        await cluster.append(b"before")
        await asyncio.sleep(1)
        rivals, term = cluster.others(leader), cluster.view(leader).term
        cluster.links.set_latency(rivals[0], rivals[1], (10, 10))
        for name in rivals:
            cluster.links.cut(leader, name)
            cluster.inject_message(name, leader, codec.Eligibility(eligible=False))
            cluster.inject_message(name, leader, codec.TimeoutNow(term))
        await asyncio.sleep(1.5)
        assert sorted(cluster.view(name).role for name in rivals) == ["follower", "leader"]
        assert cluster.view(rivals[0]).term > term + 1, "the first vote was not split"


@pytest.mark.control
async def test_missing_retry_of_a_split_vote_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(GuardedRaft, "_schedule_revote", lambda _self: None)
    with pytest.raises(AssertionError, match="candidate"):
        await test_a_split_vote_is_retried_before_an_election_timeout()


@pytest.mark.slow
async def test_snapshot_replaces_entries_of_deposed_leader() -> None:
    """A deposed leader must not commit entries that conflict with the new leader's log (PySyncObj defect V2)."""
    async with EngineCluster(settings=SMALL) as cluster:
        old = await cluster.leader()
        await cluster.isolate(old)
        lost = make_commands(5, b"lost")
        proposals = cluster.propose(old, lost)
        await asyncio.sleep(3)  # let the silent links time out, so that no delayed messages arrive later
        for command in make_commands(40):
            await cluster.append(command, cluster.others(old))
        for name in cluster.others(old):
            await cluster.compact(name)
        await cluster.heal()
        assert await wait_for_agreement(cluster) == make_commands(40)
        assert all(isinstance(end, OutcomeUnknown) for end in await asyncio.gather(*proposals))
        assert cluster.state_machines[old].restores == 1


async def test_stale_or_out_of_range_acknowledgements_are_ignored() -> None:
    """An acknowledgement from an earlier term must not count towards a commit (PySyncObj defect V3)."""
    async with EngineCluster() as cluster:
        await cluster.kill(await cluster.leader())
        leader = await cluster.leader()
        follower = next(name for name in cluster.engines if name != leader)
        await cluster.isolate(leader)
        (proposal,) = cluster.propose(leader, [b"x"])
        await asyncio.sleep(0.1)
        view = cluster.view(leader)
        next_index = view.log[-1][1] + 1
        cluster.inject_message(
            leader, follower, codec.Acknowledge(10**6, view.term - 1, next_index, reset=False, success=True)
        )
        cluster.inject_message(leader, follower, codec.Acknowledge(10**6, view.term, 10**6, reset=False, success=True))
        await asyncio.sleep(0.1)
        assert cluster.state_machines[leader].commands == []
        cluster.inject_message(
            leader, follower, codec.Acknowledge(10**6, view.term, next_index, reset=False, success=True)
        )
        assert isinstance(await proposal, ApplyResult)


async def test_stale_snapshot_is_not_installed() -> None:
    """A follower must ignore a snapshot that its log already covers (PySyncObj defect V4)."""
    async with EngineCluster() as cluster:
        leader = await cluster.leader()
        for command in make_commands(5):
            await cluster.append(command)
        await wait_for_agreement(cluster)
        follower, view = cluster.others(leader)[0], cluster.view(leader)
        _, index, term = view.log[-3]
        cluster.inject_message(
            follower, leader, codec.SnapshotChunk(10**6, view.term, index, term, 0, last=True, data=b"old")
        )
        assert await wait_for_agreement(cluster) == make_commands(5)
        assert cluster.state_machines[follower].restores == 0


@pytest.mark.slow
async def test_a_long_conflicting_tail_is_repaired_quickly() -> None:
    """A deposed leader's conflicting log entries must be replaced in a few round trips (PySyncObj defect V8)."""
    # The conflicting entries exceed one batch.
    async with EngineCluster(settings=evolve(SMALL, snapshot_entries=1000), limits=EngineLimits()) as cluster:
        old = await cluster.leader()
        await cluster.isolate(old)
        cluster.propose(old, make_commands(120, b"lost"))
        leader = await cluster.leader(cluster.others(old))
        await asyncio.gather(*cluster.propose(leader, make_commands(130)))
        await cluster.stop(leader)
        await cluster.start(leader)
        leader = await cluster.leader(cluster.others(old))  # a new leader searches back from the end of its log
        await asyncio.sleep(30)  # the old leader's connections time out, so that no delayed entries replace the tail
        cluster.links.set_latency(leader, old, (50, 50))
        await cluster.heal()
        await eventually(lambda: old in cluster.engines[leader].status().peers_connected, "the old leader reconnects")
        await asyncio.sleep(1)  # ten round trips
        assert cluster.state_machines[old].commands == make_commands(130)


@pytest.mark.slow
async def test_leader_keeps_quorum_during_snapshot_transfer() -> None:
    """A follower must respond while it receives a snapshot, or the leader would step down (PySyncObj defect V9)."""
    async with EngineCluster(settings=SMALL, link_buffer_bytes=1000) as cluster:
        leader = await cluster.leader()
        lagging, third = cluster.others(leader)
        await cluster.kill(lagging)
        for command in make_commands(100):
            await cluster.append(command)
        term = cluster.view(leader).term
        await cluster.kill(third)
        cluster.links.set_latency(leader, lagging, (100, 100))
        began_s = cluster.loop.time()
        await cluster.start(lagging)
        await eventually(lambda: len(cluster.state_machines[lagging].commands) == 100, "the snapshot arrives")
        assert cluster.loop.time() - began_s > 2 * SMALL.fallback_ms / 1000
        assert cluster.view(leader).term == term


@pytest.mark.slow
async def test_partitioned_follower_does_not_depose_leader() -> None:
    """A partitioned follower must not raise its term, which would force an election later (PySyncObj defect V10)."""
    async with EngineCluster() as cluster:
        leader = await cluster.leader()
        term = cluster.view(leader).term
        await cluster.isolate(cluster.others(leader)[0])
        await asyncio.sleep(20)
        await cluster.heal()
        await asyncio.sleep(5)
        assert {cluster.view(name).term for name in cluster.replica_ids} == {term}
        assert cluster.engines[leader].leadership().is_local


@pytest.mark.slow
async def test_elections_keep_succeeding_when_each_leader_is_isolated() -> None:
    async with EngineCluster() as cluster:
        for _ in range(8):  # each of three replicas has only two voters
            leader = await cluster.leader()
            await cluster.isolate(leader)
            await cluster.leader(cluster.others(leader))
            await cluster.heal()
            await asyncio.sleep(1)


async def test_outcome_callbacks_may_raise() -> None:
    """A command must be applied only once, even if its proposer's callback raises (PySyncObj defect V6)."""

    def broken(_outcome: object) -> None:
        raise RuntimeError("on purpose")

    async with EngineCluster() as cluster:
        core = cluster.engine(await cluster.leader())._core
        assert core is not None
        core.propose(b"x", broken)
        core.read_barrier(broken)
        await asyncio.sleep(1)
        assert await wait_for_agreement(cluster) == [b"x"]


async def test_a_deposed_leader_notifies_proposers_immediately() -> None:
    """A leader that steps down must fail all pending proposals with `OutcomeUnknown` (PySyncObj defect V11)."""
    async with EngineCluster() as cluster:
        leader = await cluster.leader()
        await cluster.isolate(leader)
        proposals = cluster.propose(leader, make_commands(5))
        await eventually(lambda: not cluster.engines[leader].leadership().is_local, "the leader steps down")
        ends = await asyncio.wait_for(asyncio.gather(*proposals), 0.1)
        assert all(isinstance(end, OutcomeUnknown) for end in ends)


async def test_commit_in_later_term_has_unknown_outcome() -> None:
    """A proposal that commits after its leader has stepped down must be reported as unknown, not as rejected."""
    async with EngineCluster() as cluster:
        leader = await cluster.leader()
        for follower in cluster.others(leader):
            cluster.links.cut(follower, leader, one_way=True)
        (proposal,) = cluster.propose(leader, [b"x"])
        assert isinstance(await proposal, OutcomeUnknown)
        await cluster.heal()
        assert await wait_for_agreement(cluster) == [b"x"]


@pytest.mark.slow
async def test_acknowledged_commands_survive_power_loss() -> None:
    # A follower loses power during a write, and then the leader loses power too (defects D1 to D3).
    for write in range(0, 60, 6):
        async with EngineCluster(settings=SMALL, seed=write) as cluster:
            leader = await cluster.leader()
            follower, away = cluster.others(leader)
            await cluster.kill(away)
            disk = cluster.group.disks[follower]
            disk.power_lost = True
            disk.crash_after(write)
            commands = make_commands(40)
            ends = []
            for command in commands:
                (proposal,) = cluster.propose(leader, [command])
                ends.append(await asyncio.wait_for(proposal, 30))
                if disk.dead:
                    break
            await cluster.lose_power(leader)
            disk.disarm()
            await cluster.start(away)
            await cluster.append(b"after")
            await cluster.start(leader)
            assert_outcomes(await wait_for_agreement(cluster), commands[: len(ends)], ends, others=[b"after"])


@pytest.mark.slow
async def test_unsynced_writes_are_synced_after_restart() -> None:
    # A replica crashes between write and sync, restarts, acknowledges the entry and then loses power.
    for seed in range(3):
        async with EngineCluster(seed=seed) as cluster:
            leader = await cluster.leader()
            follower, away = cluster.others(leader)
            await cluster.kill(away)
            cluster.group.disks[follower].crash_after(1)
            await cluster.append(b"x", [leader])
            assert cluster.replicas[follower].alive, "the follower was not restarted"
            await cluster.lose_power(follower)
            await cluster.kill(leader)
            await cluster.start(follower)
            await cluster.start(away)
            assert await wait_for_agreement(cluster) == [b"x"]


async def test_entry_is_rewritten_after_failed_sync() -> None:
    async with EngineCluster() as cluster:
        leader = await cluster.leader()
        follower, away = cluster.others(leader)
        await wait_for_agreement(cluster)
        await cluster.kill(away)
        cluster.group.disks[follower].fail_next("sync", errno.EIO)
        cluster.propose(leader, [b"x"])
        await eventually(lambda: follower in cluster.failures, "the follower stops")
        assert cluster.state_machines[leader].commands == []
        del cluster.failures[follower]
        await cluster.kill(follower)
        await cluster.start(follower)
        assert await wait_for_agreement(cluster) == [b"x"]
        await cluster.lose_power(follower)
        await cluster.kill(leader)
        await cluster.start(follower)
        await cluster.start(away)
        assert await wait_for_agreement(cluster) == [b"x"]


@pytest.mark.slow
async def test_rolled_back_disk_stops_replica_until_replaced() -> None:
    def roll_back(journal: bytes, directory: Path) -> None:
        (directory / JOURNAL_FILE).write_bytes(journal)

    for missed in (0, 50):  # after 50 missed commands, the leader must send a snapshot
        async with EngineCluster(settings=SMALL) as cluster:
            leader = await cluster.leader()
            victim = cluster.others(leader)[0]
            await wait_for_agreement(cluster)
            old = cluster.group.disks[victim].read(JOURNAL_FILE)
            await cluster.append(b"x")
            await wait_for_agreement(cluster)
            await cluster.kill(victim)
            for command in make_commands(missed):
                await cluster.append(command)
            cluster.group.operate(victim, partial(roll_back, old))
            await cluster.start(victim)
            await eventually(partial(cluster.failures.__contains__, victim), "the replica stops")
            assert "the data directory was rolled back" in str(cluster.failures.pop(victim))
            await cluster.kill(victim)
            with pytest.raises(EngineStartError, match="the data directory was rolled back"):
                await cluster.start(victim)
            await cluster.replace_disk(victim, cluster.others(victim), live=True)
            await cluster.start(victim)
            assert await wait_for_agreement(cluster) == [b"x", *make_commands(missed)]


@pytest.mark.slow
async def test_files_survive_power_loss_after_a_crash_during_bootstrap() -> None:
    """A restarted replica must also sync its directory, or a later power loss could delete its files."""
    for seed, write in enumerate(range(20, 26)):
        async with EngineCluster(seed=seed) as cluster:
            for name in cluster.replica_ids:
                await cluster.kill(name)
                cluster.group.lose_disk(name)
            for name in cluster.replica_ids:
                cluster.start_replica(name)
            await asyncio.sleep(0)  # the disks are now available and still empty
            cluster.group.disks["r3"].crash_after(write)
            await asyncio.sleep(3)
            await cluster.append(b"x")
            await cluster.lose_power("r3")
            await cluster.start("r3")
            assert await wait_for_agreement(cluster) == [b"x"]


async def test_a_replica_votes_once_in_a_term() -> None:
    """A replica must remember its vote across a power loss between two vote requests (PySyncObj defect D2)."""
    async with EngineCluster() as cluster:
        voter = cluster.replica_ids[0]
        await wait_for_agreement(cluster)
        await cluster.isolate(voter)
        cluster.inject_message(voter, cluster.others(voter)[0], codec.RequestVote(99, 1, 0))
        await asyncio.sleep(0.1)
        assert cluster.view(voter).voted_for is None, "the replica voted for a candidate with an outdated log"
        for candidate in cluster.others(voter):
            _, index, term = cluster.view(voter).log[-1]
            cluster.inject_message(voter, candidate, codec.RequestVote(99, index, term))
            await asyncio.sleep(0.1)
            assert cluster.view(voter).voted_for == cluster.others(voter)[0]
            await cluster.lose_power(voter)
            await cluster.start(voter)
        await cluster.heal()
        await wait_for_agreement(cluster)
        assert cluster.view(voter).term > 99, "the group did not advance beyond the voter's term"


async def test_a_damaged_snapshot_is_rejected() -> None:
    """A damaged snapshot must prevent startup instead of being treated as an empty state (PySyncObj defect D4)."""
    async with EngineCluster() as cluster:
        name = cluster.replica_ids[0]
        await cluster.append(b"x")
        await wait_for_agreement(cluster)
        await cluster.compact(name)
        await cluster.kill(name)
        disk = cluster.group.disks[name]
        (snapshot,) = [each for each in disk.list_files() if each.startswith("snapshot")]
        disk.damage(snapshot)
        with pytest.raises(EngineStartError, match="damaged"):
            await cluster.start(name)


FAULTS = [
    ("write", "journal", errno.ENOSPC),
    ("sync", "journal", errno.EIO),
    ("create", "journal.tmp", errno.ENOSPC),
    ("write", "journal.tmp", errno.ENOSPC),
    ("sync", "journal.tmp", errno.EIO),
    ("rename", "journal", errno.EIO),
    ("create", "snapshot", errno.ENOSPC),
    ("write", "snapshot", errno.ENOSPC),
    ("sync", "snapshot", errno.EIO),
    ("rename", "snapshot", errno.EIO),
    ("sync_directory", "", errno.EIO),
]


def make_fault(operation: str, prefix: str, number: int) -> Callable[[str, str], int | None]:
    """Return a `SimDisk.fault` that fails `operation` with errno `number` on files whose names start with `prefix`.

    The prefix "journal" must match exactly, so that it excludes journal.tmp.
    """

    def fault(step: str, name: str) -> int | None:
        concerned = name == prefix if prefix == "journal" else name.startswith(prefix)
        return number if step == operation and concerned else None

    return fault


@pytest.mark.slow
@pytest.mark.parametrize("victim_leads", [True, False], ids=["leader", "follower"])
async def test_disk_failure_stops_replica_without_data_loss(victim_leads: bool) -> None:
    commands, ends = list[bytes](), []
    async with EngineCluster(settings=SMALL) as cluster:
        for operation, prefix, number in FAULTS:
            leader = await cluster.leader()
            victim = leader if victim_leads else cluster.others(leader)[0]
            cluster.group.disks[victim].fault = make_fault(operation, prefix, number)
            while victim not in cluster.failures:
                commands.append(b"%d".ljust(40) % len(commands))
                (proposal,) = cluster.propose(await cluster.leader(), commands[-1:])
                ends.append(await proposal)
            assert "the disk failed" in str(cluster.failures.pop(victim)), (operation, prefix)
            cluster.group.disks[victim].fault = no_fault
            await cluster.kill(victim)
            await cluster.start(victim)
        assert_outcomes(await wait_for_agreement(cluster), commands, ends)
        assert sum(isinstance(end, ApplyResult) for end in ends) >= len(ends) - len(FAULTS)


@pytest.mark.slow
@pytest.mark.parametrize(("operation", "prefix"), [("create", "snapshot"), ("create", "journal.tmp"), ("read", "snap")])
async def test_snapshots_wait_for_file_descriptors(operation: str, prefix: str) -> None:
    """Running out of file descriptors must only postpone writing, sending or installing a snapshot."""
    async with EngineCluster(settings=SMALL) as cluster:
        leader = await cluster.leader()
        lagging = cluster.others(leader)[0]
        await cluster.kill(lagging)
        for command in make_commands(60):
            await cluster.append(command)
        await cluster.start(lagging)
        for disk in cluster.group.disks.values():
            disk.fault = make_fault(operation, prefix, errno.EMFILE)
        for command in make_commands(60, b"more"):
            await cluster.append(command, [leader])
        assert cluster.group.disks[leader].failed, "the leader never hit the fault"
        applied = cluster.view(lagging).applied_index
        assert all(index <= applied for index, _ in cluster.state_machines[lagging].entries), (
            "a snapshot was partially installed"
        )
        for disk in cluster.group.disks.values():
            disk.fault = no_fault
        assert await wait_for_agreement(cluster) == [*make_commands(60), *make_commands(60, b"more")]
        await eventually(lambda: cluster.view(leader).snapshot_index > 90, "the postponed snapshot is written")


async def test_stalled_replicas_read_messages_before_acting(monkeypatch: pytest.MonkeyPatch) -> None:
    async with EngineCluster() as cluster:
        leader = await cluster.leader()
        term = cluster.view(leader).term
        monkeypatch.setattr(codec, "encode", sent := Mock(wraps=codec.encode))
        for pause_s in (1.03, 1.06, 1.09, 1):  # vary whether a heartbeat is in flight
            compute(5000)  # block as a slow sync would, while responses queue up
            await asyncio.sleep(pause_s)
        assert not [each for each in sent.call_args_list if isinstance(each.args[0], codec.RequestPreVote)]
        assert cluster.engines[leader].leadership() == Leadership(leader, term, is_local=True)
        await cluster.isolate(leader)
        for _ in range(5):
            compute(500)
            await asyncio.sleep(0.01)
        assert not cluster.engines[leader].leadership().is_local, (
            "repeated stalls kept a partitioned leader from stepping down"
        )


async def test_single_replica_starts_new_term_after_power_loss() -> None:
    async with EngineCluster(["r1"]) as cluster:
        engine = cluster.engines["r1"]
        await eventually(lambda: engine.leadership().is_local, "the replica leads")
        term = engine.leadership().term
        await cluster.lose_power("r1")
        await cluster.start("r1")
        await cluster.leader()
        assert cluster.view("r1").term == term + 1


async def test_concurrent_reads_are_confirmed_by_one_later_log_entry() -> None:
    async with EngineCluster() as cluster:
        leader = await cluster.leader()
        for name in cluster.replica_ids:
            engine, before = cluster.engines[name], cluster.view(leader).log[-1][1]
            first = asyncio.gather(*(engine.read_barrier(timeout_ms=1000) for _ in range(50)))
            await asyncio.sleep(0.0005)  # the entry for the first reads is in flight
            second = engine.read_barrier(timeout_ms=1000)
            assert [set(await first), await second] == [{before + 1}, before + 2]


@pytest.mark.slow
async def test_buffer_for_unreachable_follower_is_bounded() -> None:
    async with EngineCluster(link_buffer_bytes=64 * 1024, silence_ms=10**6) as cluster:
        leader = await cluster.leader()
        slow = cluster.others(leader)[0]
        cluster.links.cut(leader, slow, one_way=True)
        commands = [b"%d".ljust(4000) % number for number in range(200)]
        for command in commands:
            await cluster.append(command, [leader])
            waiting = [end.get_write_buffer_size() for end in cluster.tcp.ends if end.nodes == (leader, slow)]
            assert max(waiting) < 150_000
        await cluster.heal()
        assert await wait_for_agreement(cluster) == commands


async def test_a_snapshot_chunk_may_take_longer_than_the_link_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    async with EngineCluster(silence_ms=1000) as cluster:
        leader = await cluster.leader()
        slow = cluster.others(leader)[0]
        await cluster.kill(slow)
        commands = [b"%d".ljust(4000) % number for number in range(10)]
        for command in commands:
            await cluster.append(command, [leader])
        await cluster.compact(leader)
        loop, end_class = asyncio.get_running_loop(), type(next(iter(cluster.tcp.ends)))
        write = end_class.write
        free_at: dict[object, float] = {}

        def write_20_kb_a_second(end: Any, data: bytes) -> None:
            for start in range(0, len(data), 1000):
                piece = data[start : start + 1000]
                free_at[end] = max(free_at.get(end, 0), loop.time()) + len(piece) / 20_000
                loop.call_at(free_at[end], write, end, piece)

        monkeypatch.setattr(end_class, "write", write_20_kb_a_second)
        await cluster.start(slow)
        assert await wait_for_agreement(cluster) == commands
        assert cluster.view(slow).snapshot_index


async def test_many_proposals_share_few_syncs() -> None:
    async with EngineCluster() as cluster:
        leader = await cluster.leader()
        before = cluster.group.disks[leader].writes
        await asyncio.gather(*cluster.propose(leader, make_commands(60)))
        assert cluster.group.disks[leader].writes - before <= 10


# -- faulty members ----------------------------------------------------------------------------------------------------


async def test_conflict_with_committed_entry_stops_replica() -> None:
    async with EngineCluster() as cluster:
        leader = await cluster.leader()
        await cluster.append(b"x")
        await wait_for_agreement(cluster)
        follower, view = cluster.others(leader)[0], cluster.view(leader)
        index, term = view.commit_index, view.term + 1
        lie = codec.Append(1, term, index, index - 1, view.log[-2][2], [(b"\x00other", index, term)])
        cluster.inject_message(follower, leader, lie)
        await eventually(lambda: follower in cluster.failures, "the replica stops")
        assert "lost acknowledged entries" in str(cluster.failures.pop(follower))
        assert cluster.state_machines[follower].commands == [b"x"]


async def test_unrestorable_snapshot_stops_replica(monkeypatch: pytest.MonkeyPatch) -> None:
    def reject(_state_machine: ListMachine, _snapshot: bytes) -> None:
        raise ValueError("a feature level from the future")

    async with EngineCluster(settings=SMALL) as cluster:
        lagging = cluster.others(await cluster.leader())[0]
        await cluster.kill(lagging)
        for command in make_commands(60):
            await cluster.append(command)
        monkeypatch.setattr(ListMachine, "restore", reject)
        await cluster.start(lagging)
        await eventually(lambda: lagging in cluster.failures, "the replica stops")
        assert "a feature level from the future" in str(cluster.failures.pop(lagging))


async def test_unrestorable_snapshot_prevents_startup(monkeypatch: pytest.MonkeyPatch) -> None:
    async with EngineCluster(["r1"]) as cluster:
        await cluster.append(b"one")
        await cluster.compact("r1")
        await cluster.stop("r1")
        monkeypatch.setattr(ListMachine, "restore", Mock(side_effect=ValueError("from the future")))
        with pytest.raises(EngineStartError, match="cannot be restored: from the future"):
            await cluster.start("r1")


@pytest.mark.slow
async def test_nothing_is_ever_pickled_or_unpickled(monkeypatch: pytest.MonkeyPatch) -> None:
    def reject_pickle(*_arguments: object, **_options: object) -> object:
        raise AssertionError("pickle was used")

    for module in (pickle, pysyncobj.pickle):
        for name in ("load", "loads", "dump", "dumps"):
            monkeypatch.setattr(module, name, reject_pickle)
    await test_snapshot_replaces_entries_of_deposed_leader()


# -- seeded bugs -------------------------------------------------------------------------------------------------------


def make_conformance_scenario(test: str) -> Scenario:
    """Return a scenario that runs one conformance test with three replicas."""

    async def run_scenario() -> None:
        async with EngineCluster() as cluster:
            await getattr(EngineConformance(), test)(cluster)

    return run_scenario


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bug", "scenario"),
    [
        catching("votes_are_forgotten", test_a_replica_votes_once_in_a_term),
        catching("votes_not_persisted", test_a_replica_votes_once_in_a_term),
        catching("votes_in_a_known_term_are_not_synced", test_a_replica_votes_once_in_a_term),
        catching("rollback_goes_unnoticed", test_rolled_back_disk_stops_replica_until_replaced),
        catching("failed_sync_is_repeated_at_start", test_entry_is_rewritten_after_failed_sync),
        catching("journal_not_synced", test_acknowledged_commands_survive_power_loss),
        catching("replies_are_sent_before_sync", test_acknowledged_commands_survive_power_loss),
        catching("retransmission_truncates_log", test_acknowledged_commands_survive_leader_crash),
        catching("unverified_tail_is_committed", test_snapshot_replaces_entries_of_deposed_leader),
        catching("old_acknowledgements_count", test_stale_or_out_of_range_acknowledgements_are_ignored),
        catching(
            "command_error_crashes_engine",
            make_conformance_scenario("test_command_that_raises_an_exception_counts_as_applied"),
        ),
        catching("conflicts_go_back_one_entry_at_a_time", test_a_long_conflicting_tail_is_repaired_quickly),
        catching("rejected_chunks_get_no_reply", test_leader_keeps_quorum_during_snapshot_transfer),
        catching("elections_skip_pre_vote", test_partitioned_follower_does_not_depose_leader),
        catching("elections_need_every_replica", test_snapshot_replaces_entries_of_deposed_leader),
        catching("snapshots_are_not_checked", test_a_damaged_snapshot_is_rejected),
        catching("leader_commits_alone", test_commit_in_later_term_has_unknown_outcome),
        catching("leaders_rewrite_their_log", test_snapshot_replaces_entries_of_deposed_leader),
        catching("followers_corrupt_entries", test_a_long_conflicting_tail_is_repaired_quickly),
        catching("entries_are_applied_twice", test_snapshot_replaces_entries_of_deposed_leader),
        catching("success_is_reported_early", test_a_deposed_leader_notifies_proposers_immediately),
        catching("unknown_is_reported_as_rejected", test_commit_in_later_term_has_unknown_outcome),
        catching("waiting_proposals_are_forgotten", test_a_deposed_leader_notifies_proposers_immediately),
        catching("reads_without_quorum", make_conformance_scenario("test_isolated_leader_cannot_commit_or_read")),
        catching("remote_reads_skip_the_barrier", test_concurrent_reads_are_confirmed_by_one_later_log_entry),
        catching("followers_never_reply", test_stale_snapshot_is_not_installed),
    ],
)
def test_seeded_raft_bugs_are_detected(bug: str, scenario: Scenario, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(conformance, "DEADLINE_S", 20)  # some bugs are detected only by a timeout
    with (
        inject_bug(BUGS[bug]),
        pytest.raises((AssertionError, EngineStartError, OutcomeUnknown, TimeoutError, pytest.fail.Exception)),
    ):
        run(scenario())
