"""Bounds, events and effects of the leader's side of the native protocol (leader.py)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from attrs import field, frozen

from callboard.core.hosts.messages import (
    Deregistration,
    Gone,
    Grants,
    Hello,
    Renewal,
    RenewalReply,
    TableRequest,
    Tick,
    Welcome,
)
from callboard.core.hosts.tables import TableDelta
from callboard.core.state.commands import Command
from callboard.core.state.records import CommandResult
from callboard.core.state.slot_records import HostNamespace, HostRecord


@frozen
class LeaderLimits:
    """Bounds of one namespace's leader. `grants_max`: spans in one message; the others follow with the next answer.

    `steps_kept`: how many changes of version a host may have missed to get deltas and no snapshot.
    `command_bytes_max`: the largest command that the log takes. `stores_may_change`: whether hosts may bring another
    state store than the namespace had, without an operator's word, once no host has the former one. `auto_drain`:
    whether to drain hosts that cannot serve.
    """

    streams_max: int = 20_000
    batch_items_max: int = 500
    command_bytes_max: int = 48 * 1024
    grants_max: int = 5000
    steps_kept: int = 64
    stores_may_change: bool = False
    auto_drain: bool = False


# -- events ----------------------------------------------------------------------------------------------


@frozen
class StateChanged:
    """The replicated namespace changed. Comes before the events of later log entries.

    `epoch` is that of the replicated state: a leader of an earlier epoch does nothing any more.
    """

    namespace: HostNamespace
    epoch: int


@frozen
class HelloReceived:
    """A hello came by a stream. Stream ids are never used twice."""

    stream_id: int
    hello: Hello


@frozen
class RenewalReceived:
    """A renewal came by a stream."""

    stream_id: int
    renewal: Renewal


@frozen
class RenewalsReceived:
    """Several renewals came at about the same time. To take them in together costs less than one by one."""

    renewals: Sequence[RenewalReceived]


@frozen
class DeregistrationReceived:
    """A farewell came by a stream."""

    stream_id: int
    deregistration: Deregistration


@frozen
class TableRequested:
    """A host requested a snapshot of the tables."""

    stream_id: int
    request: TableRequest


@frozen
class StreamEnded:
    """A stream ended, from whichever side."""

    stream_id: int


@frozen
class QuorumConfirmed:
    """The check succeeded: its entry, proposed after `RequestQuorumCheck`, was applied in this leader's epoch."""

    check_id: int


@frozen
class QuorumCheckFailed:
    """The check's entry did not commit, or its outcome is unknown."""

    check_id: int


@frozen
class ProposalDone:
    """The command was applied, with this answer. `StateChanged` with its effect came before."""

    proposal_id: int
    reply: CommandResult


@frozen
class ProposalFailed:
    """The command was not applied, or its outcome is unknown. The leader computes it anew after a pause."""

    proposal_id: int


@frozen
class PortProbed:
    """The result of `ProbePort`. `is_reached` is None if the leader has reached neither host."""

    name: str
    is_reached: bool | None


MessageFromHost = HelloReceived | RenewalReceived | DeregistrationReceived | TableRequested
LeaderEvent = (
    StateChanged
    | MessageFromHost
    | RenewalsReceived
    | StreamEnded
    | QuorumConfirmed
    | QuorumCheckFailed
    | ProposalDone
    | ProposalFailed
    | PortProbed
    | Tick
)


# -- effects ---------------------------------------------------------------------------------------------


@frozen
class SendWelcome:
    """Write a welcome to a stream."""

    stream_id: int
    welcome: Welcome


@frozen
class SendTable:
    """Write a delta or snapshot of the tables to a stream. One encoding serves all streams."""

    stream_id: int
    delta: TableDelta


@frozen
class SendReply:
    """Write an answer to a stream."""

    stream_id: int
    reply: RenewalReply


@frozen
class SendGrants:
    """Write grants to a stream."""

    stream_id: int
    grants: Grants


@frozen
class SendGone:
    """Write GONE to a stream. The host ends the stream."""

    stream_id: int
    gone: Gone


@frozen
class CloseStream:
    """End a stream with a gRPC status (its name, as in `FAILED_PRECONDITION`). Its `StreamEnded` may be left out."""

    stream_id: int
    status: str
    text: str


@frozen
class RequestQuorumCheck:
    """Ask a quorum whether this leader still leads: propose `ConfirmEpoch(epoch)` after this effect, and report the
    outcome. One entry may serve several namespaces that asked before it was proposed.

    `renewals`: those that the leader answers once it is confirmed, as numbers by incarnation.
    """

    check_id: int
    renewals: Mapping[int, int] = field(factory=dict, eq=False)


@frozen
class Propose:
    """Put this command into the log. `ProposalDone` or `ProposalFailed` answers."""

    proposal_id: int
    command: Command


@frozen
class ProbePort:
    """Ping a member that only `accuser` cannot reach. Ping the accuser too: replicas may have no route to any host."""

    suspect: HostRecord
    accuser: HostRecord
    cluster_id: str
    timeout_ms: int


MessageToHost = SendWelcome | SendReply | SendGrants | SendGone
LeaderEffect = MessageToHost | SendTable | CloseStream | RequestQuorumCheck | Propose | ProbePort
