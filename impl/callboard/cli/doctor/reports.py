"""The records of `callboard doctor`: what replicas and hosts have answered, and the findings that follow from it."""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto

from attrs import field, frozen

from callboard.protos.generated import actors_pb2, admin_pb2


@frozen
class Finding:
    """One problem and its remedy, in sentences."""

    what: str
    remedy: str
    command: str = ""
    """What the last sentence of the remedy says to run, as it can be pasted."""


@frozen
class ReplicaReport:
    """The status of one replica, or why it did not answer."""

    address: str
    """host:port of its gRPC services."""
    reply: admin_pb2.StatusReply | None = None
    problem: str = ""
    """Why the replica did not answer, worded so that it follows the replica's name in a sentence; empty if it did."""
    remedy: str = ""
    clock_ms: tuple[int, int] = (0, 0)
    """How much the replica's clock is ahead of this computer's: at least, at most."""
    is_down: bool = False
    """Whether nothing listens at its address. A replica that is silent for another reason may still serve hosts."""


class Unanswered(Enum):
    """Why a host gave no report."""

    CLOSED = auto()
    """Nothing listens at its address."""
    NO_ROUTE = auto()
    MUTE = auto()
    """The host accepts connections, and says nothing."""
    HANGS_UP = auto()
    """The host accepts connections, and ends them without an answer."""
    CERTIFICATE = auto()
    """This computer refuses the certificate that it shows."""
    OTHER = auto()
    """Another process has its address."""
    NOT_ASKED = auto()
    """It does not answer this caller or this question, or there are too many hosts to ask all."""


@frozen
class HostReport:
    """One member, or one host that was lost: what the replicas know of it, and its own answer or why there is none."""

    namespace: str
    name: str
    address: str
    is_member: bool
    process_id: int = 0
    departed: admin_pb2.HostDepartures | None = None
    silent: admin_pb2.Member | None = None
    """The leader's entry, if the host owns slots and does not renew its lease."""
    health: actors_pb2.HostHealth | None = None
    unanswered: Unanswered | None = Unanswered.NOT_ASKED
    text: str = ""
    """The error of the call."""
    clock_ms: tuple[int, int] = (0, 0)
    """How much the host's clock is ahead of this computer's: at least, at most."""

    @property
    def full_name(self) -> str:
        """The host's name in a sentence: hosts of different namespaces may have the same name."""
        return self.name + (f" of namespace {self.namespace}" if format_namespace_flag(self.namespace) else "")

    @property
    def was_examined(self) -> bool:
        """Whether the call has shown the host's certificate."""
        return self.health is not None or self.unanswered is Unanswered.CERTIFICATE


@frozen
class DiagnosticReport:
    """The reports of a cluster's replicas and hosts."""

    reports: Sequence[ReplicaReport]
    unconfirmed: str = ""
    """Why no quorum confirms anything; empty if one does."""
    handoff: admin_pb2.HandoffReply | None = None
    """The leader's report of waiting slots and silent hosts."""
    members: Sequence[admin_pb2.Member] = field(factory=tuple)
    hosts: Sequence[HostReport] = field(factory=tuple)
    lacks_members: bool = False
    """Whether replicas gave their status, but none of them listed the members."""
    retired: Sequence[str] = field(factory=tuple)
    """NAMESPACE/TYPE of each actor type that needs no host, according to the operator."""

    @property
    def replies(self) -> dict[str, admin_pb2.StatusReply]:
        """The statuses by replica id."""
        return {report.reply.replica_id: report.reply for report in self.reports if report.reply is not None}


def format_remove_command(namespace: str, host: str) -> str:
    """The command that removes a host."""
    return f"callboard remove {host}{format_namespace_flag(namespace)}"


def format_namespace_flag(name: str) -> str:
    """The end of a command for a namespace."""
    return "" if name == "default" else f" --namespace {name}"


def find_non_voters(found: DiagnosticReport) -> set[str]:
    """Return the replacements that have no vote, and cannot get one since no quorum answers."""
    replies = found.replies.items() if found.unconfirmed else ()
    return {name for name, reply in replies if reply.non_voting}


def count_replicas(found: DiagnosticReport) -> int:
    """With etcd, a replica's --initial-cluster need not name the others."""
    named = {peer.replica_id for reply in found.replies.values() for peer in reply.health.peers}
    connected = {name for reply in found.replies.values() for name in reply.peers_connected}
    return len(named | connected | found.replies.keys()) or len(found.reports)


def find_missing_replicas(found: DiagnosticReport) -> dict[str, str]:
    """Return the ids of replicas without a status, with the hosts of their consensus ports."""
    peers = [peer for reply in found.replies.values() for peer in reply.health.peers]
    named = {peer.replica_id: peer.address.rpartition(":")[0] for peer in peers}
    return {name: host for name, host in sorted(named.items()) if name not in found.replies}


def explain_isolation(found: DiagnosticReport, replica_id: str) -> str | None:
    """Return why other replicas have no link to this one; None if one of them has a link."""
    peers = [peer for reply in found.replies.values() for peer in reply.health.peers if peer.replica_id == replica_id]
    if any(peer.connected for peer in peers):
        return None
    return "; ".join(sorted({peer.last_error for peer in peers if peer.last_error}))
