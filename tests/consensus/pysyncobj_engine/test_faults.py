"""Tests the embedded engine with faults at exact messages and writes.

V1 to D4 are the defects of DEFECTS.md that a test here would show if the engine did not guard the library against them.
The last test repeats the scenarios with seeded bugs.
"""

from __future__ import annotations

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
from harness.simulation.disk import no_fault
from tests.support.claims import catching
from tests.support.consensus import conformance
from tests.support.consensus.conformance import EngineConformance, assert_outcomes, eventually, settled
from tests.support.consensus.engine_cluster import SETTINGS, EngineCluster
from tests.support.consensus.state_machine import ListMachine

pytestmark = pytest.mark.virtual_time

SMALL = evolve(SETTINGS, snapshot_entries=20, keep_entries=3, chunk_bytes=64, batch_bytes=600)
Story = Callable[[], Coroutine[Any, Any, None]]


def numbered(count: int, name: bytes = b"") -> list[bytes]:
    """Commands of 40 bytes, so that a few of them fill a batch."""
    return [(b"%s%d" % (name, number)).ljust(40) for number in range(count)]


@pytest.mark.slow
async def test_acknowledged_commands_survive_a_leader_that_dies_between_any_two_messages() -> None:
    """V1: the library's leader sends accepted entries again, and the first of them cuts the log of the follower."""
    for messages in range(1, 30, 4):
        async with EngineCluster(settings=evolve(SMALL, batch_bytes=200)) as cluster:
            leader = await cluster.leader()
            follower, slow = cluster.others(leader)
            cluster.links.cut(leader, slow, one_way=True)
            cluster.links.set_latency(leader, follower, (30, 30))
            cluster.links.cut_after(messages, leader, follower)
            commands, proposals = numbered(40), []
            for start in range(0, 40, 10):
                proposals += cluster.propose(leader, commands[start : start + 10])
                await asyncio.sleep(0.02)
            await asyncio.sleep(0.1)
            await cluster.kill(leader)
            await cluster.append(b"after")
            await cluster.start(leader)
            await cluster.heal()
            assert_outcomes(await settled(cluster), commands, await asyncio.gather(*proposals), others=[b"after"])


async def test_a_split_vote_is_retried_before_an_election_timeout() -> None:
    async with EngineCluster(settings=evolve(SETTINGS, election_min_ms=3000, election_max_ms=4000)) as cluster:
        leader = await cluster.leader()
        await cluster.append(b"before")
        await asyncio.sleep(1)
        rivals, term = cluster.others(leader), cluster.view(leader).term
        cluster.links.set_latency(rivals[0], rivals[1], (10, 10))
        for name in rivals:
            cluster.links.cut(leader, name)
            cluster.hear(name, leader, codec.Eligibility(eligible=False))
            cluster.hear(name, leader, codec.TimeoutNow(term))
        await asyncio.sleep(1.5)
        assert sorted(cluster.view(name).role for name in rivals) == ["follower", "leader"]
        assert cluster.view(rivals[0]).term > term + 1, "the first vote was not split"


@pytest.mark.control
async def test_a_split_vote_lasts_without_the_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(GuardedRaft, "_schedule_revote", lambda _self: None)
    with pytest.raises(AssertionError, match="candidate"):
        await test_a_split_vote_is_retried_before_an_election_timeout()


async def test_a_deposed_leader_gives_up_its_entries_for_a_snapshot() -> None:
    """V2: the library takes entries for committed that no message has compared."""
    async with EngineCluster(settings=SMALL) as cluster:
        old = await cluster.leader()
        await cluster.isolate(old)
        lost = numbered(5, b"lost")
        proposals = cluster.propose(old, lost)
        await asyncio.sleep(3)  # longer than a silent link is kept, or the others' messages would arrive later
        for command in numbered(40):
            await cluster.append(command, cluster.others(old))
        for name in cluster.others(old):
            await cluster.compact(name)
        await cluster.heal()
        assert await settled(cluster) == numbered(40)
        assert all(isinstance(end, OutcomeUnknown) for end in await asyncio.gather(*proposals))
        assert cluster.state_machines[old].restores == 1


async def test_stale_or_out_of_range_acknowledgements_are_ignored() -> None:
    """V3."""
    async with EngineCluster() as cluster:
        await cluster.kill(await cluster.leader())
        leader = await cluster.leader()
        follower = next(name for name in cluster.engines if name != leader)
        await cluster.isolate(leader)
        (proposal,) = cluster.propose(leader, [b"x"])
        await asyncio.sleep(0.1)
        view = cluster.view(leader)
        next_index = view.log[-1][1] + 1
        cluster.hear(leader, follower, codec.Acknowledge(10**6, view.term - 1, next_index, reset=False, success=True))
        cluster.hear(leader, follower, codec.Acknowledge(10**6, view.term, 10**6, reset=False, success=True))
        await asyncio.sleep(0.1)
        assert cluster.state_machines[leader].commands == []
        cluster.hear(leader, follower, codec.Acknowledge(10**6, view.term, next_index, reset=False, success=True))
        assert isinstance(await proposal, ApplyResult)


async def test_an_old_snapshot_replaces_nothing() -> None:
    """V4."""
    async with EngineCluster() as cluster:
        leader = await cluster.leader()
        for command in numbered(5):
            await cluster.append(command)
        await settled(cluster)
        follower, view = cluster.others(leader)[0], cluster.view(leader)
        _, index, term = view.log[-3]
        cluster.hear(follower, leader, codec.SnapshotChunk(10**6, view.term, index, term, 0, last=True, data=b"old"))
        assert await settled(cluster) == numbered(5)
        assert cluster.state_machines[follower].restores == 0


async def test_a_long_conflicting_tail_is_repaired_quickly() -> None:
    """V8: the tail of a deposed leader is longer than a batch."""
    async with EngineCluster(settings=evolve(SMALL, snapshot_entries=1000), limits=EngineLimits()) as cluster:
        old = await cluster.leader()
        await cluster.isolate(old)
        cluster.propose(old, numbered(120, b"lost"))
        leader = await cluster.leader(cluster.others(old))
        await asyncio.gather(*cluster.propose(leader, numbered(130)))
        await cluster.stop(leader)
        await cluster.start(leader)
        leader = await cluster.leader(cluster.others(old))  # which begins to compare at the end of its log
        await asyncio.sleep(30)  # its connections time out, so that no delayed entries replace the tail
        cluster.links.set_latency(leader, old, (50, 50))
        await cluster.heal()
        await eventually(lambda: old in cluster.engines[leader].status().peers_connected, "they are connected")
        await asyncio.sleep(1)  # ten round trips
        assert cluster.state_machines[old].commands == numbered(130)


async def test_a_leader_stays_while_its_only_follower_receives_a_snapshot() -> None:
    """V9: the library's follower answers nothing before the last chunk."""
    async with EngineCluster(settings=SMALL, link_buffer_bytes=1000) as cluster:
        leader = await cluster.leader()
        lagging, third = cluster.others(leader)
        await cluster.kill(lagging)
        for command in numbered(100):
            await cluster.append(command)
        term = cluster.view(leader).term
        await cluster.kill(third)
        cluster.links.set_latency(leader, lagging, (100, 100))
        began_s = cluster.loop.time()
        await cluster.start(lagging)
        await eventually(lambda: len(cluster.state_machines[lagging].commands) == 100, "the snapshot arrives")
        assert cluster.loop.time() - began_s > 2 * SMALL.fallback_ms / 1000
        assert cluster.view(leader).term == term


async def test_a_replica_that_was_cut_off_deposes_nobody() -> None:
    """V10: the library has no pre-votes, so its term rises with each election that nobody hears of."""
    async with EngineCluster() as cluster:
        leader = await cluster.leader()
        term = cluster.view(leader).term
        await cluster.isolate(cluster.others(leader)[0])
        await asyncio.sleep(20)
        await cluster.heal()
        await asyncio.sleep(5)
        assert {cluster.view(name).term for name in cluster.replica_ids} == {term}
        assert cluster.engines[leader].leadership().is_local


async def test_the_same_replicas_elect_each_other_repeatedly() -> None:
    async with EngineCluster() as cluster:
        for _ in range(8):  # each of three replicas has only two voters
            leader = await cluster.leader()
            await cluster.isolate(leader)
            await cluster.leader(cluster.others(leader))
            await cluster.heal()
            await asyncio.sleep(1)


async def test_outcome_callbacks_may_raise() -> None:
    """V6: the library applies the command a second time."""

    def broken(_outcome: object) -> None:
        raise RuntimeError("on purpose")

    async with EngineCluster() as cluster:
        core = cluster.engine(await cluster.leader())._core
        assert core is not None
        core.propose(b"x", broken)
        core.read_barrier(broken)
        await asyncio.sleep(1)
        assert await settled(cluster) == [b"x"]


async def test_a_deposed_leader_notifies_proposers_immediately() -> None:
    """V11."""
    async with EngineCluster() as cluster:
        leader = await cluster.leader()
        await cluster.isolate(leader)
        proposals = cluster.propose(leader, numbered(5))
        await eventually(lambda: not cluster.engines[leader].leadership().is_local, "the leader steps down")
        ends = await asyncio.wait_for(asyncio.gather(*proposals), 0.1)
        assert all(isinstance(end, OutcomeUnknown) for end in ends)


async def test_an_entry_that_commits_in_a_later_term_has_an_unknown_outcome() -> None:
    """It is applied, but the leadership in which it was proposed was over."""
    async with EngineCluster() as cluster:
        leader = await cluster.leader()
        for follower in cluster.others(leader):
            cluster.links.cut(follower, leader, one_way=True)
        (proposal,) = cluster.propose(leader, [b"x"])
        assert isinstance(await proposal, OutcomeUnknown)
        await cluster.heal()
        assert await settled(cluster) == [b"x"]


@pytest.mark.slow
async def test_acknowledged_commands_survive_a_power_cut_at_any_write() -> None:
    """D1, D2, D3: a follower loses its power in the middle of a write, and the leader, which has counted it, dies."""
    for write in range(0, 60, 6):
        async with EngineCluster(settings=SMALL, seed=write) as cluster:
            leader = await cluster.leader()
            follower, away = cluster.others(leader)
            await cluster.kill(away)
            disk = cluster.group.disks[follower]
            disk.power_lost = True
            disk.crash_after(write)
            commands = numbered(40)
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
            assert_outcomes(await settled(cluster), commands[: len(ends)], ends, others=[b"after"])


async def test_what_a_killed_replica_had_written_is_synced_before_it_counts() -> None:
    """A replica is killed between write and sync, starts again, acknowledges what it reads, and loses its power."""
    for seed in range(3):
        async with EngineCluster(seed=seed) as cluster:
            leader = await cluster.leader()
            follower, away = cluster.others(leader)
            await cluster.kill(away)
            cluster.group.disks[follower].crash_after(1)
            await cluster.append(b"x", [leader])
            assert cluster.replicas[follower].alive, "it was started again"
            await cluster.lose_power(follower)
            await cluster.kill(leader)
            await cluster.start(follower)
            await cluster.start(away)
            assert await settled(cluster) == [b"x"]


async def test_an_entry_whose_sync_failed_is_rewritten_before_it_counts() -> None:
    async with EngineCluster() as cluster:
        leader = await cluster.leader()
        follower, away = cluster.others(leader)
        await settled(cluster)
        await cluster.kill(away)
        cluster.group.disks[follower].fail_next("sync", errno.EIO)
        cluster.propose(leader, [b"x"])
        await eventually(lambda: follower in cluster.failures, "the follower stops")
        assert cluster.state_machines[leader].commands == []
        del cluster.failures[follower]
        await cluster.kill(follower)
        await cluster.start(follower)
        assert await settled(cluster) == [b"x"]
        await cluster.lose_power(follower)
        await cluster.kill(leader)
        await cluster.start(follower)
        await cluster.start(away)
        assert await settled(cluster) == [b"x"]


async def test_a_replica_on_a_rolled_back_disk_stops_until_it_is_replaced() -> None:
    def roll_back(journal: bytes, directory: Path) -> None:
        (directory / JOURNAL_FILE).write_bytes(journal)

    for missed in (0, 50):  # with more, the leader has only a snapshot to send
        async with EngineCluster(settings=SMALL) as cluster:
            leader = await cluster.leader()
            victim = cluster.others(leader)[0]
            await settled(cluster)
            old = cluster.group.disks[victim].read(JOURNAL_FILE)
            await cluster.append(b"x")
            await settled(cluster)
            await cluster.kill(victim)
            for command in numbered(missed):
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
            assert await settled(cluster) == [b"x", *numbered(missed)]


async def test_a_group_that_was_killed_while_it_formed_survives_a_power_cut_later() -> None:
    """The names of files are synced too before they count."""
    for seed, write in enumerate(range(20, 26)):
        async with EngineCluster(seed=seed) as cluster:
            for name in cluster.replica_ids:
                await cluster.kill(name)
                cluster.group.lose_disk(name)
            for name in cluster.replica_ids:
                cluster.start_replica(name)
            await asyncio.sleep(0)  # their disks work now, and hold nothing yet
            cluster.group.disks["r3"].crash_after(write)
            await asyncio.sleep(3)
            await cluster.append(b"x")
            await cluster.lose_power("r3")
            await cluster.start("r3")
            assert await settled(cluster) == [b"x"]


async def test_a_replica_votes_once_in_a_term() -> None:
    """D2: also if it loses its power between both questions."""
    async with EngineCluster() as cluster:
        voter = cluster.replica_ids[0]
        await settled(cluster)
        await cluster.isolate(voter)
        cluster.hear(voter, cluster.others(voter)[0], codec.RequestVote(99, 1, 0))
        await asyncio.sleep(0.1)
        assert cluster.view(voter).voted_for is None, "the candidate lacks entries"
        for candidate in cluster.others(voter):
            _, index, term = cluster.view(voter).log[-1]
            cluster.hear(voter, candidate, codec.RequestVote(99, index, term))
            await asyncio.sleep(0.1)
            assert cluster.view(voter).voted_for == cluster.others(voter)[0]
            await cluster.lose_power(voter)
            await cluster.start(voter)
        await cluster.heal()
        await settled(cluster)
        assert cluster.view(voter).term > 99, "the others learn of the term that it alone has seen"


async def test_a_damaged_snapshot_is_rejected() -> None:
    """D4."""
    async with EngineCluster() as cluster:
        name = cluster.replica_ids[0]
        await cluster.append(b"x")
        await settled(cluster)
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


def failing(operation: str, prefix: str, number: int) -> Callable[[str, str], int | None]:
    """For `SimDisk.fault`: what fails, on files whose names begin so. The journal's name is a beginning of others'."""

    def fault(step: str, name: str) -> int | None:
        concerned = name == prefix if prefix == "journal" else name.startswith(prefix)
        return number if step == operation and concerned else None

    return fault


@pytest.mark.slow
@pytest.mark.parametrize("victim_leads", [True, False], ids=["leader", "follower"])
async def test_a_disk_that_fails_stops_its_replica_and_nothing_is_lost(victim_leads: bool) -> None:
    commands, ends = list[bytes](), []
    async with EngineCluster(settings=SMALL) as cluster:
        for operation, prefix, number in FAULTS:
            leader = await cluster.leader()
            victim = leader if victim_leads else cluster.others(leader)[0]
            cluster.group.disks[victim].fault = failing(operation, prefix, number)
            while victim not in cluster.failures:
                commands.append(b"%d".ljust(40) % len(commands))
                (proposal,) = cluster.propose(await cluster.leader(), commands[-1:])
                ends.append(await proposal)
            assert "the disk failed" in str(cluster.failures.pop(victim)), (operation, prefix)
            cluster.group.disks[victim].fault = no_fault
            await cluster.kill(victim)
            await cluster.start(victim)
        assert_outcomes(await settled(cluster), commands, ends)
        assert sum(isinstance(end, ApplyResult) for end in ends) >= len(ends) - len(FAULTS)


@pytest.mark.parametrize(("operation", "prefix"), [("create", "snapshot"), ("create", "journal.tmp"), ("read", "snap")])
async def test_snapshots_wait_while_no_file_can_be_opened(operation: str, prefix: str) -> None:
    """Compaction, a follower that installs a leader's snapshot, and a leader that reads it to send it."""
    async with EngineCluster(settings=SMALL) as cluster:
        leader = await cluster.leader()
        lagging = cluster.others(leader)[0]
        await cluster.kill(lagging)
        for command in numbered(60):
            await cluster.append(command)
        await cluster.start(lagging)
        for disk in cluster.group.disks.values():
            disk.fault = failing(operation, prefix, errno.EMFILE)
        for command in numbered(60, b"more"):
            await cluster.append(command, [leader])
        assert cluster.group.disks[leader].failed, "the leader has tried"
        applied = cluster.view(lagging).applied_index
        assert all(index <= applied for index, _ in cluster.state_machines[lagging].entries), "a partial installation"
        for disk in cluster.group.disks.values():
            disk.fault = no_fault
        assert await settled(cluster) == [*numbered(60), *numbered(60, b"more")]
        await eventually(lambda: cluster.view(leader).snapshot_index > 90, "the snapshot that waited is written")


async def test_stalled_replicas_read_messages_before_acting(monkeypatch: pytest.MonkeyPatch) -> None:
    async with EngineCluster() as cluster:
        leader = await cluster.leader()
        term = cluster.view(leader).term
        monkeypatch.setattr(codec, "encode", sent := Mock(wraps=codec.encode))
        for pause_s in (1.03, 1.06, 1.09, 1):  # not each time with a heartbeat on its way
            compute(5000)  # as long as a sync took: answers wait meanwhile
            await asyncio.sleep(pause_s)
        assert not [each for each in sent.call_args_list if isinstance(each.args[0], codec.RequestPreVote)]
        assert cluster.engines[leader].leadership() == Leadership(leader, term, is_local=True)
        await cluster.isolate(leader)
        for _ in range(5):
            compute(500)
            await asyncio.sleep(0.01)
        assert not cluster.engines[leader].leadership().is_local, "held up again and again, it hears nobody"


async def test_a_single_replica_that_dies_right_after_its_election_leads_in_a_new_term() -> None:
    async with EngineCluster(["r1"]) as cluster:
        engine = cluster.engines["r1"]
        await eventually(lambda: engine.leadership().is_local, "it leads")
        term = engine.leadership().term
        await cluster.lose_power("r1")
        await cluster.start("r1")
        await cluster.leader()
        assert cluster.view("r1").term == term + 1


async def test_reads_share_an_entry_appended_after_they_started() -> None:
    async with EngineCluster() as cluster:
        leader = await cluster.leader()
        for name in cluster.replica_ids:
            engine, before = cluster.engines[name], cluster.view(leader).log[-1][1]
            first = asyncio.gather(*(engine.read_barrier(timeout_ms=1000) for _ in range(50)))
            await asyncio.sleep(0.0005)  # the first one is on its way
            second = engine.read_barrier(timeout_ms=1000)
            assert [set(await first), await second] == [{before + 1}, before + 2]


async def test_an_unreachable_follower_uses_a_bounded_buffer_and_catches_up() -> None:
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
        assert await settled(cluster) == commands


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
        assert await settled(cluster) == commands
        assert cluster.view(slow).snapshot_index


async def test_many_proposals_share_few_syncs() -> None:
    async with EngineCluster() as cluster:
        leader = await cluster.leader()
        before = cluster.group.disks[leader].writes
        await asyncio.gather(*cluster.propose(leader, numbered(60)))
        assert cluster.group.disks[leader].writes - before <= 10


# -- members that lie --------------------------------------------------------------------------------------------------


async def test_a_leader_that_contradicts_what_is_committed_stops_the_replica() -> None:
    async with EngineCluster() as cluster:
        leader = await cluster.leader()
        await cluster.append(b"x")
        await settled(cluster)
        follower, view = cluster.others(leader)[0], cluster.view(leader)
        index, term = view.commit_index, view.term + 1
        lie = codec.Append(1, term, index, index - 1, view.log[-2][2], [(b"\x00other", index, term)])
        cluster.hear(follower, leader, lie)
        await eventually(lambda: follower in cluster.failures, "the replica stops")
        assert "lost acknowledged entries" in str(cluster.failures.pop(follower))
        assert cluster.state_machines[follower].commands == [b"x"]


async def test_a_snapshot_that_cannot_be_restored_stops_the_replica(monkeypatch: pytest.MonkeyPatch) -> None:
    def reject(_state_machine: ListMachine, _snapshot: bytes) -> None:
        raise ValueError("a feature level from the future")

    async with EngineCluster(settings=SMALL) as cluster:
        lagging = cluster.others(await cluster.leader())[0]
        await cluster.kill(lagging)
        for command in numbered(60):
            await cluster.append(command)
        monkeypatch.setattr(ListMachine, "restore", reject)
        await cluster.start(lagging)
        await eventually(lambda: lagging in cluster.failures, "the replica stops")
        assert "a feature level from the future" in str(cluster.failures.pop(lagging))


async def test_a_replica_does_not_start_on_a_snapshot_that_it_cannot_restore(monkeypatch: pytest.MonkeyPatch) -> None:
    async with EngineCluster(["r1"]) as cluster:
        await cluster.append(b"one")
        await cluster.compact("r1")
        await cluster.stop("r1")
        monkeypatch.setattr(ListMachine, "restore", Mock(side_effect=ValueError("from the future")))
        with pytest.raises(EngineStartError, match="cannot be restored: from the future"):
            await cluster.start("r1")


async def test_nothing_is_ever_pickled_or_unpickled(monkeypatch: pytest.MonkeyPatch) -> None:
    def never(*_arguments: object, **_options: object) -> object:
        raise AssertionError("pickle was used")

    for module in (pickle, pysyncobj.pickle):
        for name in ("load", "loads", "dump", "dumps"):
            monkeypatch.setattr(module, name, never)
    await test_a_deposed_leader_gives_up_its_entries_for_a_snapshot()


# -- seeded bugs -------------------------------------------------------------------------------------------------------


def of_suite(test: str) -> Story:
    """A test of the conformance suite, with three replicas."""

    async def story() -> None:
        async with EngineCluster() as cluster:
            await getattr(EngineConformance(), test)(cluster)

    return story


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bug", "scenario"),
    [
        catching("votes_are_forgotten", test_a_replica_votes_once_in_a_term),
        catching("votes_not_persisted", test_a_replica_votes_once_in_a_term),
        catching("votes_in_a_known_term_are_not_synced", test_a_replica_votes_once_in_a_term),
        catching("rollback_goes_unnoticed", test_a_replica_on_a_rolled_back_disk_stops_until_it_is_replaced),
        catching("failed_sync_is_repeated_at_start", test_an_entry_whose_sync_failed_is_rewritten_before_it_counts),
        catching("journal_not_synced", test_acknowledged_commands_survive_a_power_cut_at_any_write),
        catching("replies_leave_before_the_sync", test_acknowledged_commands_survive_a_power_cut_at_any_write),
        catching("followers_cut_first", test_acknowledged_commands_survive_a_leader_that_dies_between_any_two_messages),
        catching("commit_index_is_believed", test_a_deposed_leader_gives_up_its_entries_for_a_snapshot),
        catching("old_acknowledgements_count", test_stale_or_out_of_range_acknowledgements_are_ignored),
        catching(
            "exceptions_of_commands_pass", of_suite("test_a_raising_command_counts_as_applied_and_stops_no_replica")
        ),
        catching("conflicts_go_back_one_entry_at_a_time", test_a_long_conflicting_tail_is_repaired_quickly),
        catching("chunks_are_not_answered", test_a_leader_stays_while_its_only_follower_receives_a_snapshot),
        catching("nobody_is_asked_before_an_election", test_a_replica_that_was_cut_off_deposes_nobody),
        catching("elections_need_every_replica", test_a_deposed_leader_gives_up_its_entries_for_a_snapshot),
        catching("snapshots_are_not_checked", test_a_damaged_snapshot_is_rejected),
        catching("leader_commits_alone", test_an_entry_that_commits_in_a_later_term_has_an_unknown_outcome),
        catching("leaders_rewrite_their_log", test_a_deposed_leader_gives_up_its_entries_for_a_snapshot),
        catching("entries_change_on_the_way", test_a_long_conflicting_tail_is_repaired_quickly),
        catching("entries_are_applied_twice", test_a_deposed_leader_gives_up_its_entries_for_a_snapshot),
        catching("success_is_reported_early", test_a_deposed_leader_notifies_proposers_immediately),
        catching("unknown_is_reported_as_rejected", test_an_entry_that_commits_in_a_later_term_has_an_unknown_outcome),
        catching("waiting_proposals_are_forgotten", test_a_deposed_leader_notifies_proposers_immediately),
        catching("reads_without_quorum", of_suite("test_an_isolated_leader_confirms_nothing")),
        catching("remote_reads_skip_the_barrier", test_reads_share_an_entry_appended_after_they_started),
        catching("followers_never_reply", test_an_old_snapshot_replaces_nothing),
    ],
)
def test_scenario_catches_bug(bug: str, scenario: Story, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(conformance, "DEADLINE_S", 20)  # some bugs show only by never ending
    with (
        inject_bug(BUGS[bug]),
        pytest.raises((AssertionError, EngineStartError, OutcomeUnknown, TimeoutError, pytest.fail.Exception)),
    ):
        run(scenario())
