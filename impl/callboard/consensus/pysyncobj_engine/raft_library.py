"""Adapts PySyncObj 0.3.17. This is the only module that uses the library's private names.

`LibraryRaft` replaces the library's journal, serializer, transport, clock and randomness, and exposes the state that
`guards` reads and corrects. The library still handles elections, replication and commit tracking. V1 to V10 refer to
DEFECTS.md.
"""

import random
import zlib
from collections.abc import Callable
from typing import Any, Protocol

import pysyncobj.syncobj as library
from pysyncobj import SyncObjConf
from pysyncobj.node import Node as LibraryNode
from pysyncobj.transport import Transport as LibraryTransport
from pysyncobj.version import VERSION

from callboard.consensus.interface import EngineStartError
from callboard.consensus.pysyncobj_engine import codec
from callboard.consensus.pysyncobj_engine.journal import Base, Journal
from callboard.consensus.pysyncobj_engine.options import CoreSettings
from callboard.consensus.pysyncobj_engine.snapshots import SnapshotSender

SUPPORTED_VERSION = "0.3.17"

FOLLOWER, CANDIDATE, LEADER = 0, 1, 2
ROLES = ("follower", "candidate", "leader")


def require_supported_library() -> None:
    """Require the pinned library version, because private names can change without notice.

    Raises:
        EngineStartError: Another version is installed.
    """
    if VERSION != SUPPORTED_VERSION:
        raise EngineStartError(f"pysyncobj {VERSION} is installed; this engine requires exactly {SUPPORTED_VERSION}")


def bind_clock(clock: Callable[[], float]) -> None:
    """Set the library's clock, in seconds. It is process-wide, so rebind it before each call into the library."""
    library.monotonicTime = clock


class RaftCallbacks(Protocol):
    """What Raft needs from the `Core` that drives it."""

    def apply_entry(self, index: int, kind: bytes, command: bytes) -> None:
        """Apply a committed entry."""

    def take_entries(self) -> list[bytes]:
        """Dequeue the entries that the leader should append."""

    def compact(self, applied_index: int) -> None:
        """Replace the log with a snapshot if it is too large."""

    def collect_chunk(self, peer_id: str, message: codec.SnapshotChunk) -> bytes | None:
        """Buffer a snapshot chunk, and return the snapshot once it is complete."""

    def install(self, data: bytes, base: Base) -> None:
        """Durably install the leader's snapshot."""

    def transmit(self, peer_id: str, message: codec.Message, *, durable_first: bool) -> bool:
        """Send a message, after the next flush if `durable_first`. Return False if it was dropped."""


class ReplicaNode(LibraryNode):  # type: ignore[misc]  # the library has no types
    """A library node with a hash that is stable across runs."""

    id: str

    def __hash__(self) -> int:
        return zlib.crc32(self.id.encode())


class _TransportAdapter(LibraryTransport):  # type: ignore[misc]
    """The library's transport, which passes its messages to the guards."""

    def __init__(self) -> None:
        super().__init__(None, None, [])
        self.raft: LibraryRaft | None = None

    def send(self, node: ReplicaNode, message: dict[str, Any]) -> bool:
        """Send a message. Called by the library."""
        return self.raft is not None and self.raft.send_message(node, message)


class LibraryRaft(library.SyncObj):  # type: ignore[misc]
    """One replica's Raft state as the library keeps it. Synchronous, without threads, files, sockets or pickle."""

    _SyncObj__connectedNodes: set[ReplicaNode]
    _SyncObj__lastResponseTime: dict[ReplicaNode, float]
    _SyncObj__newAppendEntriesTime: float
    _SyncObj__raftCommitIndex: int
    _SyncObj__raftCurrentTerm: int
    _SyncObj__raftElectionDeadline: float
    _SyncObj__raftLastApplied: int
    _SyncObj__raftLeader: ReplicaNode | None
    _SyncObj__raftMatchIndex: dict[ReplicaNode, int]
    _SyncObj__raftNextIndex: dict[ReplicaNode, int]
    _SyncObj__raftState: int
    _SyncObj__serializer: SnapshotSender

    def __init__(
        self,
        replica_id: str,
        peer_ids: tuple[str, ...],
        *,
        core: RaftCallbacks,
        journal: Journal,
        sender: SnapshotSender,
        settings: CoreSettings,
        generator: random.Random,
        clock: Callable[[], float],
    ) -> None:
        self._core = core
        self._journal = journal
        self._settings = settings
        self._generator = generator
        self._clock = clock
        self._paused: set[ReplicaNode] = set()
        self._resume_at: dict[ReplicaNode, int] = {}
        self.nodes = {peer_id: ReplicaNode(peer_id) for peer_id in peer_ids}
        outlet = _TransportAdapter()
        bind_clock(clock)
        original = library.createJournal
        library.createJournal = lambda _path: journal
        try:
            super().__init__(
                ReplicaNode(replica_id),
                list(self.nodes.values()),
                _build_configuration(settings),
                nodeClass=ReplicaNode,
                transport=outlet,
            )
        finally:
            library.createJournal = original
        outlet.raft = self
        self._SyncObj__serializer = sender
        self._SyncObj__raftLastApplied = max(1, journal.base.index)
        self._SyncObj__raftCommitIndex = max(self._SyncObj__raftCommitIndex, journal.base.index)

    # ------------------------------------------------------------------ overridden by the subclasses

    def send_message(self, node: ReplicaNode, message: dict[str, Any]) -> bool:
        """Send a library message, and return whether it was accepted."""
        raise NotImplementedError

    def on_elected(self) -> None:
        """Handle this replica becoming the leader."""
        raise NotImplementedError

    # ------------------------------------------------------------------ reading the state

    def role(self) -> int:
        """Return FOLLOWER, CANDIDATE or LEADER."""
        return self._SyncObj__raftState

    def term(self) -> int:
        """Return the current term."""
        return self._SyncObj__raftCurrentTerm

    def leader_id(self) -> str | None:
        """Return the current leader's ID, or None if unknown."""
        node = self._SyncObj__raftLeader
        return None if node is None or self.role() == CANDIDATE else node.id

    def commit_index(self) -> int:
        """Return the highest index known to be committed."""
        return self._SyncObj__raftCommitIndex

    def applied_index(self) -> int:
        """Return the index of the last applied entry."""
        return self._SyncObj__raftLastApplied

    def connected_ids(self) -> tuple[str, ...]:
        """Return the IDs of the connected peers, sorted."""
        return tuple(sorted(node.id for node in self._SyncObj__connectedNodes))

    def next_index(self, node: ReplicaNode) -> int:
        """Return the index of the next entry to send to a follower."""
        return self._SyncObj__raftNextIndex[node]

    def match_index(self, node: ReplicaNode) -> int:
        """Return the last index that a follower has acknowledged to this leader."""
        return self._SyncObj__raftMatchIndex[node]

    # ------------------------------------------------------------------ changing the state

    def deliver(self, node: ReplicaNode, **message: Any) -> None:
        """Let the library handle a message that the guards have checked."""
        self._SyncObj__onMessageReceived(node, message)

    def on_node_connected(self, node: ReplicaNode) -> None:
        """Mark a peer as connected."""
        self._SyncObj__onNodeConnected(node)

    def on_node_disconnected(self, node: ReplicaNode) -> None:
        """Mark a peer as disconnected, and cancel any snapshot transfer to it."""
        self._SyncObj__onNodeDisconnected(node)
        self._SyncObj__serializer.cancelTransmisstion(node)

    def set_next_index(self, node: ReplicaNode, index: int) -> None:
        """Set the index of the next entry to send to a follower."""
        self._SyncObj__raftNextIndex[node] = index

    def set_commit_index(self, index: int) -> None:
        """Set the commit index to an entry that the caller has verified."""
        self._SyncObj__raftCommitIndex = index
        self._journal.setRaftCommitIndex(index)

    def set_applied_index(self, index: int) -> None:
        """Record that the state machine has a snapshot's state, up to `index`."""
        self._SyncObj__raftLastApplied = index

    def set_term(self, term: int, voted_for: str | None) -> None:
        """Set the term and vote. Messages that contain them wait until they are durable."""
        self._SyncObj__setCurrentTerm(term, voted_for)

    def become_follower(self) -> None:
        """Become a follower with no known leader."""
        self._SyncObj__setState(FOLLOWER)
        self._SyncObj__raftLeader = None

    def forget_leader(self) -> None:
        """Clear the known leader."""
        self._SyncObj__raftLeader = None

    def election_deadline(self) -> float:
        """Return the clock time at which this replica will campaign."""
        return self._SyncObj__raftElectionDeadline

    def set_election_deadline(self, at: float) -> None:
        """Set the clock time at which this replica will campaign."""
        self._SyncObj__raftElectionDeadline = at

    def election_timeout(self) -> float:
        """Return a random election timeout in seconds."""
        return self._generator.uniform(self._settings.election_min_ms, self._settings.election_max_ms) / 1000

    def advance_last_contact(self, at: float) -> None:
        """Advance every follower's last response time to at least `at`."""
        for node, responded_at in self._SyncObj__lastResponseTime.items():
            self._SyncObj__lastResponseTime[node] = max(responded_at, at)

    def restart_transmission(self, node: ReplicaNode) -> None:
        """Send immediately after a follower's position was reset, restarting any snapshot transfer."""
        self._SyncObj__serializer.cancelTransmisstion(node)
        self._SyncObj__newAppendEntriesTime = float("-inf")

    def pause(self, node: ReplicaNode, *, resume_at: int | None = None) -> None:
        """Skip this follower for the rest of the send round, then continue from `resume_at`."""
        self._SyncObj__connectedNodes.discard(node)
        self._paused.add(node)
        if resume_at is not None:
            self._resume_at[node] = resume_at

    # ------------------------------------------------------------------ the library's methods, overridden

    def _SyncObj__generateRaftTimeout(self) -> float:  # noqa: N802
        """Use the injected generator, so that runs are reproducible."""
        return self.election_timeout()

    def _SyncObj__doApplyCommand(self, command: bytes) -> None:  # noqa: N802
        """Apply an entry without unpickling, library callbacks or exceptions (V6, V7).

        Membership and code version changes are ignored (V5), and `codec` rejects them anyway.
        """
        self._core.apply_entry(self._SyncObj__raftLastApplied + 1, command[:1], command[1:])

    def _SyncObj__applyLogEntries(self) -> bool:  # noqa: N802
        """Apply entries, and request that followers get the new commit index before the next heartbeat."""
        before = self.applied_index()
        super()._SyncObj__applyLogEntries()
        return self.applied_index() > before

    def _SyncObj__sendAppendEntries(self) -> None:  # noqa: N802
        """Send to every follower, then resume the paused ones."""
        try:
            super()._SyncObj__sendAppendEntries()
        finally:
            self._SyncObj__connectedNodes.update(self._paused)
            self._SyncObj__raftNextIndex.update(self._resume_at)
            self._paused.clear()
            self._resume_at.clear()

    def _checkCommandsToApply(self) -> None:  # noqa: N802
        """Append the core's queued commands as one batch, bypassing the library's queue and forwarding."""
        if self.role() != LEADER:
            return
        commands = self._core.take_entries()
        for command in commands:
            self._journal.add(command, self._journal.last_index + 1, self.term())
        if commands and self.nodes:
            self._SyncObj__sendAppendEntries()

    def _SyncObj__tryLogCompaction(self) -> None:  # noqa: N802
        """Delegate compaction to the core, which makes the snapshot durable before truncating the journal."""
        self._core.compact(self.applied_index())

    def _SyncObj__onBecomeLeader(self) -> None:  # noqa: N802
        """Become the leader and sync, because a lone replica commits its first entry in the same tick."""
        self.on_elected()
        super()._SyncObj__onBecomeLeader()
        self._journal.sync()


def _build_configuration(settings: CoreSettings) -> SyncObjConf:
    return SyncObjConf(
        autoTick=False,
        appendEntriesUseBatch=True,
        appendEntriesPeriod=settings.heartbeat_ms / 1000,
        appendEntriesBatchSizeBytes=settings.batch_bytes,
        raftMinTimeout=settings.election_min_ms / 1000,
        raftMaxTimeout=settings.election_max_ms / 1000,
        connectionTimeout=settings.election_max_ms / 1000,
        leaderFallbackTimeout=settings.fallback_ms / 1000,
        commandsWaitLeader=False,
        dynamicMembershipChange=False,
        logCompactionMinEntries=2**31,
        logCompactionMinTime=2**31,
        useFork=False,
        journalFile=None,
        fullDumpFile=None,
    )
