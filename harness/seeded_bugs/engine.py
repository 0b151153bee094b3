"""Bugs of the embedded Raft engine. V1 to D4 are those of its library (pysyncobj_engine/DEFECTS.md)."""

from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from callboard.consensus.interface import ApplyResult, NotApplied, OutcomeUnknown
from callboard.consensus.pysyncobj_engine import codec, core, journal, snapshots
from callboard.consensus.pysyncobj_engine.core import Core
from callboard.consensus.pysyncobj_engine.guards import GuardedRaft
from callboard.consensus.pysyncobj_engine.journal import Journal
from callboard.consensus.pysyncobj_engine.outbox import Outbox
from callboard.consensus.pysyncobj_engine.raft_library import LEADER
from callboard.consensus.pysyncobj_engine.reads import LinearizableReads, ReadTicket
from harness.seeded_bugs.registry import Bug, Registrar, Scope

BUGS: list[Bug] = []
bug = Registrar(BUGS)
LOST = (
    "DurableMembership", "LinearizableMembership", "ReplicaAgreement", "LeaderCompleteness", "StateMachineSafety",
    "LogMatching", "EngineFailed", "DurableBeforeSend",
)  # fmt: skip
"""The properties that any detector may report when an acknowledged entry is lost."""
REPLIES = ("LinearizableMembership", "Linearizability")


@bug("ElectionSafety", "DurableBeforeSend")
def votes_are_forgotten(patched: pytest.MonkeyPatch) -> None:
    """A replica votes more than once in a term."""

    def set_term(self: Any, term: int, _voted_for: str | None) -> None:
        self._term, self._voted_for, self._meta_dirty = term, None, True

    original = GuardedRaft._on_request_vote

    def vote_again(self: Any, node: Any, message: codec.RequestVote) -> None:
        self._SyncObj__votedForNodeId = None
        original(self, node, message)

    patched.setattr(Journal, "setCurrentTerm", set_term)
    patched.setattr(GuardedRaft, "_on_request_vote", vote_again)


@bug("ElectionSafety", "ReplicaAgreement", "DurableBeforeSend")
def votes_not_persisted(patched: pytest.MonkeyPatch) -> None:
    """A replica that restarts has forgotten its vote, since votes are not written to the journal."""
    original: Callable[..., Any] = journal._Frame

    def frame(*fields: Any) -> Any:
        *others, _, commit_index = fields
        return original(*others, None, commit_index)

    patched.setattr(journal, "_Frame", frame)


@bug("ElectionSafety", "DurableBeforeSend")
def votes_in_a_known_term_are_not_synced(patched: pytest.MonkeyPatch) -> None:
    """A vote is sent before it is on the disk, if the replica knew the term already."""
    original = Journal.setCurrentTerm

    def set_term(self: Journal, term: int, voted_for: str | None) -> None:
        dirty = self._meta_dirty or term != self._term
        original(self, term, voted_for)
        self._meta_dirty = dirty

    patched.setattr(Journal, "setCurrentTerm", set_term)


@bug(*LOST)
def rollback_goes_unnoticed(patched: pytest.MonkeyPatch) -> None:
    """A replica on an older copy of its directory rejoins the group."""
    patched.setattr(GuardedRaft, "_reject_rollback", lambda *_: None)


@bug(*LOST, origin="PostgreSQL's fsyncgate: a second fsync succeeds without writing")
def failed_sync_is_repeated_at_start(patched: pytest.MonkeyPatch) -> None:
    """A restarted replica syncs its journal instead of rewriting it."""
    original = Journal.open

    def open_in_place(disk: Any, directory_id: str) -> Journal:
        content, size = journal._read(disk, directory_id)
        if content.end < size:
            return original(disk, directory_id)
        opened, handle = Journal(disk, directory_id, content), disk.append(journal.JOURNAL_FILE)
        handle.sync()
        opened._handle, opened._next_sequence = handle, disk.read(journal.JOURNAL_FILE).count(journal._START)
        return opened

    patched.setattr(Journal, "open", open_in_place)


@bug(*LOST, "Convergence", origin="etcd #14370: acknowledged before it is on disk")
def journal_not_synced(patched: pytest.MonkeyPatch) -> None:
    """Appended frames of the journal are not synced."""
    original = Journal.sync

    class Unsynced:
        def __init__(self, handle: Any) -> None:
            self._handle = handle

        def write(self, data: bytes) -> None:
            self._handle.write(data)

        def sync(self) -> None:
            """Report success without syncing."""

        def close(self) -> None:
            self._handle.close()

    def sync(self: Any) -> None:
        handle = self._handle
        if handle is not None and not isinstance(handle, Unsynced):
            self._handle = Unsynced(handle)
        original(self)

    patched.setattr(Journal, "sync", sync)


@bug("ElectionSafety", *LOST)
def replies_are_sent_before_sync(patched: pytest.MonkeyPatch) -> None:
    """Acknowledgements and votes are sent before the sync."""

    def transmit(self: Any, peer_id: str, message: codec.Message, *, durable_first: bool) -> bool:
        del durable_first
        return bool(self._send(peer_id, codec.encode(message)))

    patched.setattr(Core, "transmit", transmit)


@bug("DurableBeforeSend", needs=Scope.CLUSTER)
def heartbeat_reply_skips_the_sync(patched: pytest.MonkeyPatch) -> None:
    """The reply to a heartbeat does not wait for the sync, although it acknowledges all earlier entries."""
    original = GuardedRaft._on_append

    def on_append(self: Any, node: Any, message: codec.Append) -> None:
        is_heartbeat = not message.entries and message.term == self.term()
        core, outbox = self._core, self._core._outbox
        held = outbox.take()
        original(self, node, message)
        replies, outbox.held = outbox.take(), held
        for peer_id, reply in replies:
            core.transmit(peer_id, reply, durable_first=not is_heartbeat)

    patched.setattr(GuardedRaft, "_on_append", on_append)


def _send_before_sync(patched: pytest.MonkeyPatch, kind: type[codec.Message]) -> None:
    original = Core.transmit

    def transmit(self: Core, peer_id: str, message: codec.Message, *, durable_first: bool) -> bool:
        return original(self, peer_id, message, durable_first=durable_first and not isinstance(message, kind))

    patched.setattr(Core, "transmit", transmit)


@bug("DurableBeforeSend")
def vote_skips_the_sync(patched: pytest.MonkeyPatch) -> None:
    """A vote is sent before the sync."""
    _send_before_sync(patched, codec.Vote)


@bug("DurableBeforeSend")
def candidacy_skips_the_sync(patched: pytest.MonkeyPatch) -> None:
    """A candidate asks for votes before it has synced its own."""
    _send_before_sync(patched, codec.RequestVote)


@bug("DurableBeforeSend")
def leader_counts_its_unsynced_entries(patched: pytest.MonkeyPatch) -> None:
    """A leader does not sync its log before it counts itself toward a commit."""
    original = Core.tick

    def tick(self: Core) -> None:
        with pytest.MonkeyPatch.context() as during:
            if self._raft.role() == LEADER:
                during.setattr(self._journal, "sync", lambda: None)
            original(self)

    patched.setattr(Core, "tick", tick)
    patched.setattr(Core, "busy", property(lambda self: bool(self._outbox.held)))  # or it would spin until a sync


@bug(*LOST)
def retransmission_truncates_log(patched: pytest.MonkeyPatch) -> None:
    """V1: a retransmission makes a follower truncate acknowledged entries."""
    original = GuardedRaft._on_append

    def cut(self: Any, node: Any, message: codec.Append) -> None:
        if message.term >= self.term() and self._journal.term_at(message.previous_index) == message.previous_term:
            self._SyncObj__deleteEntriesFrom(message.previous_index + 1)
        original(self, node, message)

    acknowledge = GuardedRaft._on_acknowledge

    def rewind(self: Any, node: Any, message: codec.Acknowledge) -> None:
        acknowledge(self, node, message)
        if message.success and self.role() == LEADER and message.term == self.term():
            self._SyncObj__raftNextIndex[node] = message.next_index

    patched.setattr(GuardedRaft, "_on_append", cut)
    patched.setattr(GuardedRaft, "_on_acknowledge", rewind)
    patched.setattr(GuardedRaft, "_reject_divergence", lambda *_arguments: None)


@bug(*LOST)
def unverified_tail_is_committed(patched: pytest.MonkeyPatch) -> None:
    """V2: a snapshot chunk commits the follower's unverified log tail."""
    original = GuardedRaft._on_chunk

    def believe(self: Any, node: Any, message: codec.SnapshotChunk) -> None:
        original(self, node, message)
        if message.term == self.term() and self.role() != LEADER:
            self._SyncObj__raftCommitIndex = min(message.index, self._journal.last_index)

    patched.setattr(GuardedRaft, "_on_chunk", believe)


@bug(*LOST)
def snapshot_is_verified_by_length(patched: pytest.MonkeyPatch) -> None:
    """A follower whose log reaches a snapshot's index commits its own entries up to there, whatever their term."""
    original = GuardedRaft._on_chunk

    def on_chunk(self: Any, node: Any, message: codec.SnapshotChunk) -> None:
        term = self._journal.term_at(message.index)
        original(self, node, message if term is None else msgspec.structs.replace(message, index_term=term))

    patched.setattr(GuardedRaft, "_on_chunk", on_chunk)


@bug(*LOST)
def old_acknowledgements_count(patched: pytest.MonkeyPatch) -> None:
    """V3: the term of an acknowledgement is ignored."""
    original = GuardedRaft._on_acknowledge

    def count(self: Any, node: Any, message: codec.Acknowledge) -> None:
        last = self._journal.last_index
        original(self, node, _copy_with(message, term=self.term(), next_index=min(message.next_index, last + 1)))

    patched.setattr(GuardedRaft, "_on_acknowledge", count)


def _copy_with(message: codec.Acknowledge, **changes: Any) -> codec.Acknowledge:
    """Return a copy with some fields changed."""
    values = {name: getattr(message, name) for name in message.__struct_fields__}
    return codec.Acknowledge(**{**values, **changes})


@bug(*LOST)
def leader_commits_alone(patched: pytest.MonkeyPatch) -> None:
    """A leader commits without a quorum."""
    original = GuardedRaft.tick

    def tick(self: Any) -> None:
        if self.role() == LEADER:
            for node in self.nodes.values():
                self._SyncObj__raftMatchIndex[node] = self._journal.last_index
        original(self)

    patched.setattr(GuardedRaft, "tick", tick)


@bug("LeaderAppendOnly")
def leaders_rewrite_their_log(patched: pytest.MonkeyPatch) -> None:
    """A leader changes its last entry."""
    original = GuardedRaft.tick

    def tick(self: Any) -> None:
        original(self)
        journal = self._journal
        if self.role() == LEADER and journal.last_index > self.commit_index() + 2:
            command, index, term = journal[-1]
            journal.deleteEntriesFrom(len(journal) - 1)
            journal.add(command + b"?", index, term)

    patched.setattr(GuardedRaft, "tick", tick)


@bug("LogMatching", "ReplicaAgreement")
def followers_corrupt_entries(patched: pytest.MonkeyPatch) -> None:
    """A follower stores a different command than the leader sent."""
    original = Journal.add

    def add(self: Any, command: bytes, idx: int, term: int) -> None:
        if idx % 17 == 0 and self._directory_id and command.startswith(codec.KIND_COMMAND) and self._voted_for is None:
            command += b"?"
        original(self, command, idx, term)

    patched.setattr(Journal, "add", add)


@bug("StateMachineSafety", "ReplicaAgreement")
def entries_are_applied_twice(patched: pytest.MonkeyPatch) -> None:
    """Some entries are applied twice."""
    original = Core.apply_entry

    def apply(self: Any, index: int, kind: bytes, command: bytes) -> None:
        if index % 23 == 0:
            original(self, index, kind, command)
        original(self, index, kind, command)

    patched.setattr(Core, "apply_entry", apply)


@bug(*REPLIES)
def success_is_reported_early(patched: pytest.MonkeyPatch) -> None:
    """Success is reported before the commit."""
    original = Core.take_entries

    def take(self: Any) -> list[bytes]:
        entries: list[bytes] = original(self)
        for index, proposal in list(self._pending.items()):
            del self._pending[index]
            proposal.done(ApplyResult(index, None))
        return entries

    patched.setattr(Core, "take_entries", take)


@bug(*REPLIES)
def unknown_is_reported_as_rejected(patched: pytest.MonkeyPatch) -> None:
    """An unknown outcome is reported as a rejection."""

    def end(self: Any, error: OutcomeUnknown) -> None:
        pending, self._pending = self._pending, {}
        for proposal in pending.values():
            proposal.done(NotApplied(str(error)))

    patched.setattr(Core, "_end_pending", end)


@bug(*REPLIES)
def reads_without_quorum(patched: pytest.MonkeyPatch) -> None:
    """Linearizable reads skip the quorum check."""

    def read_barrier(self: Any, done: Callable[[Any], None]) -> ReadTicket:
        ticket = ReadTicket(done)
        ticket.finish(self.applied_index)
        return ticket

    patched.setattr(Core, "read_barrier", read_barrier)


@bug("EveryProposalEnds")
def waiting_proposals_are_forgotten(patched: pytest.MonkeyPatch) -> None:
    """Pending proposals never complete after leadership is lost."""

    def end(self: Any, _error: OutcomeUnknown) -> None:
        self._pending.clear()

    patched.setattr(Core, "_end_pending", end)


@bug("Convergence")
def followers_never_reply(patched: pytest.MonkeyPatch) -> None:
    """Some acknowledgements are never sent."""
    original = Outbox.add

    def add(self: Any, peer_id: str, message: codec.Message) -> None:
        if not (isinstance(message, codec.Acknowledge) and message.next_index % 5 == 0):
            original(self, peer_id, message)

    patched.setattr(Outbox, "add", add)


@bug(*REPLIES)
def remote_reads_skip_the_barrier(patched: pytest.MonkeyPatch) -> None:
    """A leader confirms a follower's read without an entry."""

    def add_remote(self: Any, peer_id: str, number: int, reply: Callable[[str, codec.Message], None]) -> None:
        del self
        reply(peer_id, codec.ReadIndexReply(number, 1))

    patched.setattr(LinearizableReads, "add_remote", add_remote)


@bug(*REPLIES)
def reads_join_an_entry_in_flight(patched: pytest.MonkeyPatch) -> None:
    """A read is confirmed by an entry that the leader appended before the read began."""

    def add(self: LinearizableReads, ticket: ReadTicket) -> None:
        (self._at_entry[max(self._at_entry)][0] if self._at_entry else self._waiting).append(ticket)

    patched.setattr(LinearizableReads, "add", add)


@bug(*REPLIES)
def read_numbers_restart(patched: pytest.MonkeyPatch) -> None:
    """Each process numbers its reads from 1, so the reply to its predecessor's read can confirm one."""
    patched.setattr(core, "LinearizableReads", lambda retry_s, **_: LinearizableReads(retry_s, 0))


@bug("DurableMembership", "ElectionSafety")
def replacement_votes_early(patched: pytest.MonkeyPatch) -> None:
    """The replacement of a lost disk becomes a full member before it has the committed entries."""

    def finish_joining(self: Core) -> None:
        if self._joining is not None:
            self._raft.end_joining()
            self._journal.sync()
            self._joining.finished()
            self._joining = None

    patched.setattr(Core, "_finish_joining", finish_joining)


@bug("EngineFailed")
def command_error_crashes_engine(patched: pytest.MonkeyPatch) -> None:
    """V7: an exception in a command crashes the engine."""
    patched.setattr(core, "apply_safely", lambda state_machine, index, command: state_machine.apply(index, command))


@bug("Convergence")
def conflicts_go_back_one_entry_at_a_time(patched: pytest.MonkeyPatch) -> None:
    """V8: a leader backtracks only one entry per rejection."""
    patched.setattr(GuardedRaft, "_back_off", lambda _self, conflict: conflict)
    _every_reset_counts(patched)


@bug("Convergence")
def rejected_chunks_get_no_reply(patched: pytest.MonkeyPatch) -> None:
    """V9: a follower rejects a snapshot chunk without replying."""
    original = GuardedRaft._reply

    def reply(self: Any, node: Any, next_index: int, *, reset: bool, success: bool) -> None:
        if success:
            original(self, node, next_index, reset=reset, success=success)

    patched.setattr(GuardedRaft, "_reply", reply)


@bug("Convergence")
def elections_skip_pre_vote(patched: pytest.MonkeyPatch) -> None:
    """V10: without pre-vote, a returning replica deposes the leader."""

    def campaign(self: Any) -> None:
        if self.role() != LEADER and self.election_deadline() < self._clock():
            self._voters.clear()

    patched.setattr(GuardedRaft, "_guard_campaign", campaign)


@bug("Convergence")
def elections_need_every_replica(patched: pytest.MonkeyPatch) -> None:
    """Pre-vote requires all replicas, so a dead leader is never replaced."""
    original = GuardedRaft._on_pre_vote

    def count(self: Any, node: Any, message: codec.PreVote) -> None:
        if self._pre_vote and message.granted and len(self._pre_vote.granted | {node.id}) < len(self.nodes):
            self._pre_vote.granted.add(node.id)
        else:
            original(self, node, message)

    patched.setattr(GuardedRaft, "_on_pre_vote", count)


@bug("EngineFailed", "ReplicaAgreement")
def snapshots_are_not_checked(patched: pytest.MonkeyPatch) -> None:
    """D4: the checksum of a snapshot is ignored."""

    class Unchecked:
        @staticmethod
        def sha256(_data: Any) -> Any:
            return Unchecked()

        @staticmethod
        def digest() -> bytes:
            return b"\0" * 32

    patched.setattr(snapshots, "hashlib", Unchecked)


def _every_reset_counts(patched: pytest.MonkeyPatch) -> None:
    original = GuardedRaft._on_acknowledge

    def count(self: Any, node: Any, message: codec.Acknowledge) -> None:
        original(self, node, _copy_with(message, sequence=codec.LARGEST))

    patched.setattr(GuardedRaft, "_on_acknowledge", count)
