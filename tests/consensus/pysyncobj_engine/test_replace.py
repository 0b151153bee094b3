"""Tests replacing a lost data directory with a replacement ticket."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import msgspec
import pytest
from attrs import evolve

from callboard.consensus.interface import EngineStartError
from callboard.consensus.pysyncobj_engine import codec, replace
from callboard.consensus.pysyncobj_engine.core import Core, JoinState
from callboard.consensus.pysyncobj_engine.guards import GuardedRaft
from callboard.consensus.pysyncobj_engine.identity import IDENTITY_FILE, Directory, open_real_directory
from callboard.consensus.pysyncobj_engine.journal import JOURNAL_FILE, Journal
from harness.checkers.violation import PropertyViolation
from harness.seeded_bugs import BUGS
from harness.simulation.environment.disk import SimDisk
from tests.support.consensus.conformance import eventually, wait_for_agreement
from tests.support.consensus.engine_cluster import SETTINGS, EngineCluster
from tests.support.consensus.state_machine import ListMachine

pytestmark = pytest.mark.virtual_time


def list_problems(cluster: EngineCluster, replica: str) -> list[str]:
    return [reason.text for _, reason in cluster.engines[replica].status().problems]


def get_details(cluster: EngineCluster, replica: str) -> dict[str, str]:
    return dict(cluster.engines[replica].status().details)


@pytest.mark.parametrize("live", [False, True])
async def test_a_lost_directory_is_replaced_and_nothing_is_lost(live: bool) -> None:
    async with EngineCluster() as cluster:
        for command in (b"one", b"two"):
            await cluster.append(command)
        lost = await cluster.leader()
        survivors = cluster.others(lost)
        await cluster.kill(lost)
        await cluster.append(b"without it")

        # The replica cannot rejoin with an empty directory under its old id.
        cluster.group.lose_disk(lost)
        await cluster.start(lost)
        await asyncio.sleep(1)
        assert any("lost or swapped" in text for name in cluster.replica_ids for text in list_problems(cluster, name))
        assert not cluster.engines[lost].status().peers_connected
        await cluster.kill(lost)

        await cluster.replace_disk(lost, survivors, live=live)
        await cluster.start(lost)
        await eventually(
            lambda: get_details(cluster, lost)["role_in_group"] == "full member", "the replacement is a full member"
        )
        assert get_details(cluster, lost)["peer_set"] == "2"
        assert await wait_for_agreement(cluster) == [b"one", b"two", b"without it"]

        # The replacement now forms a quorum with one survivor.
        await cluster.kill(survivors[0])
        await cluster.append(b"with it")


@pytest.mark.slow
@pytest.mark.parametrize("forgets", [True, False])
async def test_replacement_resets_acknowledged_index(forgets: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader must forget a replaced replica's progress, or the replacement could vote without a committed entry."""
    if not forgets:
        monkeypatch.setattr(Core, "forget_peers", lambda _core: None)
        BUGS["rollback_goes_unnoticed"].prepare(monkeypatch)  # otherwise the replacement would stop first
    with nullcontext() if forgets else pytest.raises(PropertyViolation, match="LeaderCompleteness"):
        for messages in range(2, 12):
            await _crash_leader_during_catch_up(messages)


async def _crash_leader_during_catch_up(messages: int) -> None:
    """Crash the leader after it has sent `messages` messages to the replacement.

    One committed entry was stored only by the leader and the lost replica.
    """
    async with EngineCluster(settings=evolve(SETTINGS, batch_bytes=1)) as cluster:
        leader = await cluster.leader()
        lost, away = cluster.others(leader)
        await cluster.append(b"held by all")
        await cluster.isolate(away)
        await cluster.append(b"acknowledged")
        await cluster.kill(lost)
        cluster.links.heal_all()
        await cluster.replace_disk(lost, [away, leader], live=True)
        cluster.links.cut_after(messages, leader, lost)
        cluster.links.cut_after(0, leader, away)
        await cluster.start(lost)
        await asyncio.sleep(1)
        await cluster.kill(leader)
        await asyncio.sleep(5)
        cluster.links.heal_all()  # not earlier, or the dead leader's delayed messages would complete the log
        await cluster.start(leader)
        assert await wait_for_agreement(cluster) == [b"held by all", b"acknowledged"]


@pytest.mark.slow
async def test_replica_that_was_not_told_of_a_replacement_is_excluded() -> None:
    async with EngineCluster() as cluster:
        await cluster.append(b"x")
        await cluster.kill("r3")
        await cluster.replace_disk("r3", ["r1"])
        await cluster.start("r3")
        await asyncio.sleep(10)
        assert any("has peer set" in text for text in list_problems(cluster, "r2")), "r2 reports no peer set mismatch"
        # r1 and the replacement are a majority, but the replacement cannot vote yet, so no leader is elected.
        assert cluster.engines["r3"].status().peers_connected == ("r1",)
        assert not any(engine.leadership().is_local for engine in cluster.engines.values())


@pytest.mark.parametrize("votes_immediately", [False, True])
async def test_entry_held_by_one_survivor_is_kept(votes_immediately: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """A replacement replica must catch up before it votes, or it could elect a replica that lacks a committed entry."""
    monkeypatch.setattr(Directory, "note_peer_active", lambda *_: True)  # as if it had met both survivors
    if votes_immediately:
        monkeypatch.setattr(GuardedRaft, "joining", property(lambda _: False, lambda *_: None), raising=False)
    async with EngineCluster() as cluster:
        leader = await cluster.leader()
        lost, away = cluster.others(leader)
        await cluster.kill(away)
        await cluster.append(b"acknowledged")
        await cluster.kill(leader)
        await cluster.kill(lost)
        await cluster.replace_disk(lost, [leader, away])
        await cluster.start(away)  # the only survivor that has the entry is down while the replacement starts
        await cluster.start(lost)
        await asyncio.sleep(10)
        elected = [name for name, engine in cluster.engines.items() if engine.leadership().is_local]
        assert bool(elected) == votes_immediately
        if not votes_immediately:
            await cluster.start(leader)
            assert await wait_for_agreement(cluster) == [b"acknowledged"]


async def _issue_ticket_for_r3(cluster: EngineCluster) -> Callable[[], Awaitable[None]]:
    """Issue a replacement ticket for r3. Return a function that starts r3 on a new directory made from the ticket."""
    await cluster.append(b"before")
    await cluster.kill("r3")
    line = cluster.engine("r1").propose_replacement("r3").ticket
    for name in ("r1", "r2"):
        cluster.replicas[name].call(cluster.engine(name).accept_replacement, line)

    async def start_empty() -> None:
        cluster.group.lose_disk("r3")
        cluster.group.operate("r3", partial(replace.create_directory, ticket=replace.decode_ticket(line)))
        await cluster.start("r3")
        await asyncio.sleep(10)

    return start_empty


@pytest.mark.slow
async def test_reused_replacement_ticket_is_rejected_even_after_restart(tmp_path: Path) -> None:
    async with EngineCluster() as cluster:
        start_empty = await _issue_ticket_for_r3(cluster)
        await start_empty()
        assert get_details(cluster, "r3")["role_in_group"] == "full member"
        repeated = replace.decode_ticket(cluster.engine("r1").propose_replacement("r3").present)
        with pytest.raises(EngineStartError, match="already created a directory: start r3"):
            replace.create_directory(tmp_path, repeated)
        for name in cluster.replica_ids:
            await cluster.kill(name)
        for name in ("r1", "r2"):
            await cluster.start(name)
        await start_empty()
        assert ["lost or swapped" in text for text in list_problems(cluster, "r3")] == [True, True]
        assert not cluster.engines["r3"].status().peers_connected

        await cluster.kill("r3")
        await cluster.replace_disk("r3", ["r1", "r2"], live=True)
        await cluster.start("r3")
        assert await wait_for_agreement(cluster) == [b"before"], "the replica did not recover with a new ticket"


@pytest.mark.slow
async def test_replacement_accepts_no_entries_until_peers_know_it() -> None:
    # Until every peer knows the replacement, a majority could admit a second directory created from the same ticket.
    async with EngineCluster() as cluster:
        start_empty = await _issue_ticket_for_r3(cluster)
        await cluster.append(b"in the new peer set")
        leader = await cluster.leader()
        (unaware,) = set(cluster.others(leader)) - {"r3"}
        cluster.links.cut(unaware, "r3")
        await start_empty()
        assert cluster.engines["r3"].status().peers_connected == (leader,)
        assert len(cluster.view("r3").log) == 1
        cluster.links.heal_all()
        assert await wait_for_agreement(cluster) == [b"before", b"in the new peer set"]


async def test_rejected_replacement_ticket_leaves_identity_files_unchanged() -> None:
    changed = msgspec.structs.replace
    async with EngineCluster() as cluster:
        await cluster.leader()
        for name in cluster.replica_ids:
            await cluster.kill(name)
        operate, identity_of = cluster.group.operate, lambda path: (path / IDENTITY_FILE).read_bytes()
        ticket = operate("r1", partial(replace.make_ticket, replica_id="r2"))
        before = {name: operate(name, identity_of) for name in cluster.replica_ids}
        with pytest.raises(EngineStartError, match="itself"):
            operate("r1", partial(replace.make_ticket, replica_id="r1"))
        with pytest.raises(EngineStartError, match="not one of"):
            operate("r1", partial(replace.make_ticket, replica_id="r9"))
        for wrong, reason in (
            (changed(ticket, cluster_id="0" * 32), "for cluster"),
            (changed(ticket, peer_set=5), "leads to peer set 5"),
            (changed(ticket, directories={**ticket.directories, "r3": "0" * 32}), "directories do not match"),
            (changed(ticket, replica_id="r1"), "which the ticket replaces"),
        ):
            with pytest.raises(EngineStartError, match=reason):
                operate("r1", partial(replace.accept, ticket=wrong))
        with pytest.raises(EngineStartError, match="is not empty"):
            operate("r2", partial(replace.create_directory, ticket=ticket))
        cluster.group.disks["r3"].damage(JOURNAL_FILE)
        with pytest.raises(EngineStartError, match="damaged"):
            operate("r3", partial(replace.accept, ticket=ticket))
        assert before == {name: operate(name, identity_of) for name in cluster.replica_ids}


def test_locked_or_missing_directory_is_rejected(tmp_path: Path) -> None:
    _, _, unlock = open_real_directory(tmp_path / "r1", "r1", ("r2", "r3"))
    with pytest.raises(EngineStartError, match="used by another process"):
        replace.make_ticket(tmp_path / "r1", "r2")
    unlock()
    with pytest.raises(EngineStartError, match="not a data directory"):
        replace.make_ticket(tmp_path / "nowhere", "r1")


def test_truncated_or_modified_replacement_ticket_is_rejected() -> None:
    ticket = replace.Ticket(1, "c" * 32, 2, "r2", {"r1": "a", "r2": "b", "r3": "c"}, 17)
    line = replace.encode_ticket(ticket)
    assert replace.decode_ticket(f"  {line}\n") == ticket
    for end in range(len(line)):
        with pytest.raises(EngineStartError):
            replace.decode_ticket(line[:end])
    with pytest.raises(EngineStartError, match="version 2"):
        replace.decode_ticket(replace.encode_ticket(msgspec.structs.replace(ticket, version=2)))


class Joiner:
    """The Raft core of a replacement replica, driven one message at a time."""

    def __init__(self, floor_index: int = 0) -> None:
        self.now = 0.0
        self.sent: list[tuple[str, codec.Message]] = []
        self.finished = 0
        disk = SimDisk()
        Journal.create(disk, "d").close()
        self.core = Core(
            "r2",
            ("r1", "r3"),
            disk=disk,
            state_machine=ListMachine(),
            send=self.send,
            clock=lambda: self.now,
            generator=random.Random(1),
            directory_id="d",
            joining=JoinState(floor_index, self.finish),
        )
        for peer in ("r1", "r3"):
            self.core.on_connected(peer)

    def send(self, peer_id: str, payload: bytes) -> bool:
        self.sent.append((peer_id, codec.decode(payload)))
        return True

    def finish(self) -> None:
        self.finished += 1

    def is_member(self) -> bool:
        """Return whether the replacement may vote."""
        return not self.core.joining

    def hear(self, message: codec.Message, peer_id: str = "r1") -> list[codec.Message]:
        """Deliver a message to the replacement, run a tick and return the responses."""
        self.sent.clear()
        self.core.receive(peer_id, codec.encode(message))
        self.core.tick()
        return [reply for _, reply in self.sent]


def test_a_replacement_neither_votes_nor_campaigns() -> None:
    joiner = Joiner()
    joiner.core.tick()
    assert joiner.sent == [(peer, codec.Eligibility(eligible=False)) for peer in ("r1", "r3")]
    assert joiner.hear(codec.RequestVote(5, 10, 4)) == []
    assert joiner.hear(codec.RequestPreVote(5, 10, 4)) == [codec.PreVote(5, 0, granted=False)]
    for _ in range(100):
        joiner.now += 1
        joiner.core.tick()
    assert all(isinstance(message, codec.PreVote | codec.Eligibility) for _, message in joiner.sent)
    assert joiner.core.inspect().term == 0


def test_replacement_joins_after_commit_in_current_term() -> None:
    joiner = Joiner(floor_index=3)
    entries = [(b"\x00a", 2, 3), (b"\x00b", 3, 3)]
    joiner.hear(codec.Append(1, 7, 1, 1, 0, entries))
    joiner.hear(codec.Append(2, 7, 3, 3, 3, []))
    assert not joiner.is_member(), "the replacement joined after a commit from an earlier term"
    joiner.hear(codec.Append(3, 7, 3, 3, 3, [(b"\x01", 4, 7)]))
    assert not joiner.is_member(), "the replacement joined before the current term's entry was committed"
    replies = joiner.hear(codec.Append(4, 7, 4, 4, 7, []))
    assert joiner.is_member()
    assert joiner.finished == 1
    assert isinstance(replies[0], codec.Acknowledge)
    # The lost replica may already have voted in term 7.
    assert joiner.core.inspect().voted_for == "r2"
    joiner.now += 100
    assert not any(isinstance(reply, codec.Vote) for reply in joiner.hear(codec.RequestVote(7, 9, 7), "r3"))
    assert any(isinstance(reply, codec.Vote) for reply in joiner.hear(codec.RequestVote(8, 9, 7), "r3"))


def test_replacement_catches_up_to_recorded_commit_index_before_joining() -> None:
    joiner = Joiner(floor_index=9)
    joiner.hear(codec.Append(1, 7, 2, 1, 0, [(b"\x01", 2, 7)]))
    joiner.hear(codec.Append(2, 7, 2, 2, 7, []))
    assert not joiner.is_member()


@pytest.mark.parametrize("verified", [1, 2, 3])
def test_follower_commits_only_verified_entries(verified: int) -> None:
    """A follower must commit only entries that are known to match the current leader's log (PySyncObj defect V2)."""
    follower = Joiner()
    follower.hear(codec.Append(1, 3, 1, 1, 0, [(b"\x00stale", index, 3) for index in (2, 3, 4)]))
    follower.hear(codec.Append(1, 7, 9, verified, 3 if verified > 1 else 0, []), "r3")
    assert follower.core.commit_index == verified


def test_a_directory_that_cannot_be_created_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    ticket = replace.Ticket(1, "c" * 32, 2, "r2", {"r1": "a", "r2": "b.", "r3": "c"}, 17)
    with pytest.raises(EngineStartError, match="cannot be created"):
        replace.create_directory(tmp_path / "file" / "r2", ticket)
