"""The contract between callboard and the consensus engine below it.

An engine keeps a log of opaque commands (bytes) in one order on a fixed set of replicas and feeds every
committed command to a state machine. callboard never looks below this interface, and every engine passes
the same conformance suite (tests/consensus/conformance.py).

What an engine promises:

* **Linearizable.** `propose` takes effect at one instant between its call and its return; after `read_barrier`
  returns, the local state machine has applied every command whose `propose` returned anywhere before
  `read_barrier` was called.
* **Outcomes never lie.** `propose` returns only for a command that is committed and applied here. It raises
  `NotApplied` only when the command can never take effect, and `OutcomeUnknown` when this replica does not know.
* **Durable before acknowledged.** What `propose` acknowledged survives the death of every replica, and the
  loss of everything unsynced on a minority (the memory engine is exempt and says so).
* **Applied once per position.** Every replica calls `StateMachine.apply` exactly once for each log position,
  in order, also when `apply` or a callback raises; an `apply` that raises counts as applied with the error.
* **Zombies are possible.** A command whose outcome is unknown may still be applied later. The caller makes
  it harmless with request ids kept in the state (ApplyOnce).
* **Leadership is an event.** `Leadership` changes reach every observer. Terms only order leaders of one
  replica group; callboard's own leader epoch is a command in the log.
* **Eligible replicas are preferred.** An ineligible leader steps down if an eligible replica is connected, and keeps
  leading otherwise. A group elects a leader even if no replica is eligible. See `Engine.set_eligible`.
* **Bounded.** At most `EngineLimits.pending_proposals` proposals wait; one more is refused with `NotApplied`.

An engine runs in the event loop that called `start`; none of its methods may be called from another thread.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import StrEnum
from pathlib import Path
from random import Random
from typing import Any, ClassVar, Protocol, runtime_checkable

from attrs import Attribute, field, fields, frozen
from attrs.validators import ge

from callboard.transport.tls import CertificateReloader, ClientTlsFiles, TlsFiles
from callboard.util.log_throttle import NotYetError

NOT_JOINED = "not joined yet"
"""A replica reports this text as its cluster's id until it has joined a cluster."""


class EngineError(Exception):
    """Base of an engine's errors."""


class EngineStartError(EngineError):
    """The engine cannot start: foreign, corrupt or inconsistent files, a port in use, a wrong flag.

    The message is one line that names the file or setting and what to do about it.
    """


class EngineNotYetError(NotYetError, EngineStartError):
    """The engine cannot start before others do their part: end etcd's outage, write a file, or free a port."""


class EngineFailed(EngineError):
    """The engine stopped itself because going on could break its promises (for example a failed fsync)."""


class ProposalError(EngineError):
    """A proposal was not acknowledged. The subclasses tell whether it may take effect."""


class NotApplied(ProposalError):
    """The command was surely not applied and never will be. Retrying it is safe."""


class NotLeader(NotApplied):
    """Refused because this replica does not lead. `leader` is the id of the replica that may, if known."""

    def __init__(self, leader: str | None) -> None:
        super().__init__(f"this replica is not the leader (leader: {leader or 'unknown'})")
        self.leader = leader


class QueueFull(NotApplied):
    """Refused because too many proposals wait already."""


class OutcomeUnknown(ProposalError):
    """The command may have been applied, or may be applied later. Retry only under the same request id."""


class ReadFailed(EngineError):
    """A linearizable read could not be confirmed in time. Nothing was changed."""


@frozen
class Leadership:
    """The leader, as one replica sees it. `term` orders the leaders of one replica group; it never reaches hosts.

    `is_local` means that this replica may propose: it was elected and has not learnt otherwise. It is a hint
    and no proof; `Engine.read_barrier` and a committed `propose` are proof.
    """

    leader: str | None
    term: int
    is_local: bool


@frozen
class ApplyResult:
    """The answer to an acknowledged proposal: its position in the log and what `StateMachine.apply` returned.

    If `apply` raised, `result` is that exception.
    """

    index: int
    result: object


@frozen
class Peer:
    """One replica of the group: its identity, and the address at which *this* replica dials it.

    Identity and dial address are separate: a proxy, a NAT or a test dials other addresses than the peer binds.
    """

    replica_id: str
    host: str
    port: int


@frozen
class EngineLimits:
    """Bounds that every engine keeps."""

    pending_proposals: int = field(default=4096, validator=ge(1))
    command_bytes: int = field(default=48 * 1024, validator=ge(1024))
    """Largest command; a larger one is refused with `NotApplied` before it is sent anywhere."""


class LinkCode(StrEnum):
    """Why two replicas have no link."""

    OTHER = ""
    DIRECTORY_CHANGED = "directory_changed"
    """One of them has a different data directory than the group remembers."""
    STALE_TICKET = "stale_ticket"
    """The same, and that directory was created from an outdated or already used replacement ticket."""
    CLUSTER_MISMATCH = "cluster_mismatch"
    PEER_SET_MISMATCH = "peer_set_mismatch"


@frozen
class LinkFailure:
    """Why there is no link to a peer: a text for people, and a code for programs."""

    text: str = ""
    code: LinkCode = LinkCode.OTHER
    changed_replica: str = ""
    """The replica whose data directory changed, if that is the reason."""


@frozen
class EngineStatus:
    """Figures for `callboard status`, the console and metrics. Values of `details` are for people."""

    engine: str
    replica_id: str
    leadership: Leadership
    applied_index: int
    commit_index: int
    durable: bool
    peers_connected: tuple[str, ...]
    details: tuple[tuple[str, str], ...] = ()
    peer_expiry_s: float = 0.0
    """If a replica can lead without its peers: how long a crashed one stays in `peers_connected`."""
    problems: tuple[tuple[str, LinkFailure], ...] = ()
    """(replica id, reason) of peers to which this replica has no link, as far as it knows the reason."""
    never_met: tuple[str, ...] = ()
    """Replicas that a new group waits for before it can begin."""
    syncs: int = 0
    """How often this replica made its log durable."""
    sync_s: float = 0.0
    """How many seconds that took in all."""
    last_syncs_s: float = 0.0
    """Each of the last few syncs took at least so many seconds."""
    disk_stalled_s: float = 0.0
    """For how many seconds a stalled sync has kept this replica out of its group; 0 if none does."""
    needs: str = ""
    """Condition for a quorum, as half a sentence; empty: a majority of the replicas has to run."""
    cluster_id: str = ""
    """Empty until this replica has joined a cluster."""
    non_voting: bool = False
    """Whether this replica is a replacement that has no vote yet."""
    unreachable: bool = False
    """Whether this replica has no contact with the external service that keeps the log."""
    alarms: tuple[str, ...] = ()
    """The alarm types that this service has raised."""


class StateMachine(Protocol):
    """The application's state machine, to which the engine gives committed entries. Called only from the engine's event
    loop, one call at a time.

    `apply` must be deterministic. It should not raise: an error is a value that it returns.
    """

    def apply(self, index: int, command: bytes) -> object:
        """Apply the committed command at log position `index` (positions rise, and may skip numbers)."""

    def snapshot(self) -> bytes:
        """The whole state, in an encoding that `restore` reads on any replica."""

    def restore(self, snapshot: bytes) -> None:
        """Replace the state. Raises ValueError for bytes that `snapshot` never wrote."""


LeadershipObserver = Callable[[Leadership], None]


@frozen
class Replacement:
    """A replica's proposal for a group in which one replica has lost its data directory."""

    peer_set: int
    """How often directories of the group were replaced, as this replica knows it, from 1."""
    commit_index: int
    ticket: str
    """One line: the new directory, which every other replica has to accept."""
    present: str
    """The ticket of the last replacement again, for replicas that missed it."""


@runtime_checkable
class SupportsReplacement(Protocol):
    """An engine that keeps its own data directories, and can replace one that was lost while the others serve."""

    def propose_replacement(self, replica_id: str) -> Replacement:
        """Propose a new directory for `replica_id`. Changes nothing. Raises EngineStartError with a one-line reason."""

    def accept_replacement(self, ticket: str) -> bool:
        """Refuse the lost directory from now on, durably, and expect the new one. This replica stops leading.

        Returns False if it had accepted the ticket before. Raises EngineStartError if the ticket does not fit.
        """


class Engine(Protocol):
    """A replica of a replicated log. See the module's docstring for the promises."""

    @property
    def replica_id(self) -> str:
        """The stable identity of this replica."""

    @property
    def limits(self) -> EngineLimits:
        """Bounds in force."""

    def leadership(self) -> Leadership:
        """The newest view of who leads."""

    def observe_leadership(self, observer: LeadershipObserver) -> None:
        """Call `observer` in the event loop on every change of `leadership()`; exceptions in it are logged."""

    def set_eligible(self, eligible: bool) -> None:
        """Set whether this replica should lead. It is eligible after each start.

        An ineligible replica votes, replicates and serves reads as usual, but leads only as a last resort. Becoming
        eligible never deposes an eligible leader.
        """

    def status(self) -> EngineStatus:
        """A snapshot of figures for people and metrics."""

    async def start(self) -> None:
        """Open files and sockets, restore state, join the group. Returns before a leader exists.

        Raises:
            EngineStartError: with a one-line reason.
        """

    async def stop(self) -> None:
        """Stop cleanly. Waiting proposals end with `OutcomeUnknown` or `NotApplied`. Idempotent."""

    async def wait_failed(self) -> EngineFailed:
        """Return only when the engine has stopped itself, with the reason. Cancel-safe."""

    async def propose(self, command: bytes, *, timeout_ms: int) -> ApplyResult:
        """Append `command` to the log and wait until it is committed and applied here.

        Raises:
            NotApplied, NotLeader, QueueFull: surely without effect, now and later.
            OutcomeUnknown: timeout, lost leadership, or shutdown after the command was sent on.
        """

    async def read_barrier(self, *, timeout_ms: int) -> int:
        """Make local reads linearizable: see the contract. Returns the applied index.

        Works on every replica. Calls that overlap share one confirmation that starts after all of them.

        Raises:
            ReadFailed: no quorum, no leader, or timeout.
        """


def flag(name: str, text: str) -> dict[str, str]:
    """Metadata of a field of an engine's settings that `callboard serve` takes as the flag `name`. `text`: its help."""
    return {"flag": name, "text": text}


@frozen
class EngineSettings:
    """Settings of a replica's engine.

    Each engine has a subclass, which adds its own flags (`flag`) and builds the engine. `ENGINES` in
    callboard/server/settings.py lists these subclasses.
    """

    name: ClassVar[str]
    """The value of --engine."""
    durable: ClassVar[bool] = True
    """Whether the engine keeps files in `data_dir`."""
    links: ClassVar[bool] = False
    """Whether replicas dial each other's consensus ports. Other engines ignore `listen_host`, `listen_port`
    and `tls`."""
    files: ClassVar[tuple[str, ...]] = ()
    """The files in `data_dir` without which the replica has lost its data at its next start."""

    peers: tuple[Peer, ...] = ()
    """All replicas including this one; `host:port` is where this replica dials the peer."""
    data_dir: Path | None = None
    listen_host: str = "127.0.0.1"
    listen_port: int = 8201
    tls: TlsFiles | None = None
    """The certificate of the links."""
    allow_plaintext: bool = False
    """Whether the engine may send plain text to other computers."""

    def build(
        self,
        replica_id: str,
        state_machine: StateMachine,
        *,
        certificates: CertificateReloader | None,
        random: Random,
        trace: Callable[[str, dict[str, Any]], None] | None,
    ) -> Engine:
        """Build the engine of replica `replica_id`, not started. `certificates`: of the replica's services, if any.

        Raises:
            EngineStartError, TlsFileError: for impossible settings.
        """
        raise NotImplementedError

    @property
    def client_tls(self) -> ClientTlsFiles | None:
        """The PEM files with which the engine connects to the server that keeps its log, if there is one."""
        return None

    def paths(self) -> list[Path]:
        """Return the paths of `files`."""
        return [self.data_dir / name for name in self.files if self.data_dir is not None]

    def directory(self) -> Path:
        """Return the data directory. Raises EngineStartError if there is none."""
        if self.data_dir is None:
            raise EngineStartError(f"engine {self.name} needs a data directory: set --data-dir")
        return self.data_dir


def list_engine_flags(engine: type[EngineSettings]) -> list[Attribute[Any]]:
    """Return the fields of an engine's settings that are flags."""
    return [each for each in fields(engine) if "flag" in each.metadata]
