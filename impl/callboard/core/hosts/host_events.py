"""Events and effects of a native host's side of the protocol (host.py), and the answers of its queries."""

from __future__ import annotations

from enum import StrEnum

from attrs import frozen

from callboard.core.hosts.messages import (
    Deregistration,
    Gone,
    Grants,
    HeldSpan,
    Hello,
    Renewal,
    RenewalReply,
    SlotRun,
    TableRequest,
    Tick,
    Welcome,
)
from callboard.core.hosts.tables import TableDelta
from callboard.core.state.slot_records import StoreOwnership


@frozen(eq=False, slots=True)
class HeldGrant:
    """A right to serve one slot. A turn carries it from its admission to the gate. Compares by identity.

    `fence` is 0 under policy `eventual`.
    """

    actor_type: str
    slot: int
    since: int
    fence: int


# -- events ----------------------------------------------------------------------------------------------


@frozen
class Connected:
    """The host opened a stream to a replica. `store_floor`: of its state store, which it reads before it joins."""

    connection: int
    store_floor: StoreOwnership | None = None


@frozen
class Disconnected:
    """The stream ended, or could not be opened. The host ignores this, and all messages, of connections before the
    newest.

    `reason`: in the replica's words, if it gave any. `is_rejection`: the replica will refuse this host next time, too.
    `is_reached`: whether a replica may have got a message.
    """

    connection: int
    reason: str = ""
    is_rejection: bool = False
    is_reached: bool = True


@frozen
class WelcomeReceived:
    """A welcome came."""

    connection: int
    welcome: Welcome


@frozen
class TableReceived:
    """A delta or snapshot came."""

    connection: int
    delta: TableDelta


@frozen
class ReplyReceived:
    """The answer to a renewal came."""

    connection: int
    reply: RenewalReply


@frozen
class GrantsReceived:
    """Grants came outside of an answer."""

    connection: int
    grants: Grants


@frozen
class GoneReceived:
    """The leader does not know this incarnation."""

    connection: int
    gone: Gone


@frozen
class Drained:
    """The runtime has deactivated all actors of these slots, after `StopAdmitting`. The host ignores slots that it does
    not drain."""

    actor_type: str
    slots: tuple[int, ...]


@frozen
class DrainsPaused:
    """Whether idle actors await deactivation, or owned functions clean up. That time does not count as drain time."""

    is_paused: bool


@frozen
class TurnsLeft:
    """Only these actors still have turns under a right that drains. The runtime reports this after `ReportTurns`, and
    again whenever one of these actors has finished its last turn."""

    grant: HeldGrant
    actor_ids: tuple[str, ...]


@frozen
class LeaveRequested:
    """Stop in good order: admit nothing, let turns finish, say farewell."""

    reason: str


@frozen
class Evicted:
    """The host's grants are void, because its cluster was replaced or its store has another owner. It drops all
    activations without draining them, and joins again."""

    reason: str


MessageFromLeader = WelcomeReceived | TableReceived | ReplyReceived | GrantsReceived | GoneReceived
HostEvent = (
    Connected | Disconnected | MessageFromLeader | Drained | DrainsPaused | TurnsLeft | LeaveRequested | Evicted | Tick
)


# -- effects ---------------------------------------------------------------------------------------------


@frozen
class SendHello:
    """Write a hello to the connection."""

    connection: int
    hello: Hello


@frozen
class SendRenewal:
    """Write a renewal to the connection. It counts as sent at `now_ms` of the call that returned this effect: it may
    leave later, never earlier."""

    connection: int
    renewal: Renewal


@frozen
class SendDeregistration:
    """Write a farewell to the connection, as the incarnation's last message."""

    connection: int
    deregistration: Deregistration


@frozen
class SendTableRequest:
    """Ask for a snapshot."""

    connection: int
    request: TableRequest


@frozen
class TableInstalled:
    """A newer table is in use. `types` are those whose slots or hosts changed, sorted."""

    version: int
    types: tuple[str, ...]


@frozen
class Granted:
    """The host may serve these slots from now on (`fence` 0 under policy `eventual`), except the actors in
    `HeldSpan.without`. `again`: it already served the slots, and `without` now excepts fewer actors."""

    spans: tuple[HeldSpan, ...]
    again: bool = False


@frozen
class StopAdmitting:
    """The host admits no more turns to these slots. Deactivate their idle actors, let running turns finish, and report
    each slot by `Drained`, also empty ones. For turns that take too long `ReportTurns` or `CancelTurns` follows."""

    spans: tuple[SlotRun, ...]


@frozen
class ReportTurns:
    """Report by `TurnsLeft`, for each right to these slots, which actors have turns. The host releases the rest."""

    spans: tuple[SlotRun, ...]


@frozen
class Retained:
    """The host has released the slot of this right, except for the actors that `TurnsLeft` named. They keep the right
    until their last turns are over."""

    grant: HeldGrant


class TurnsOf(StrEnum):
    """A choice of turns in a slot, which may run under several rights."""

    ALL = "all"
    DRAINING = "draining"
    """Turns of actors that are not retained."""


@frozen
class CancelTurns:
    """Cancel the turns that still run in these slots. The slots' gate shuts at `lease_expires_at_ms` or earlier."""

    spans: tuple[SlotRun, ...]
    lease_expires_at_ms: int
    turns_of: TurnsOf = TurnsOf.ALL


@frozen
class CancelTurn:
    """Cancel the last turn of an actor that has moved: an operator asked for that."""

    actor_type: str
    actor_id: str


class EndReason(StrEnum):
    """Why rights ended."""

    RELEASED = "released"
    LEASE = "lease"
    DRAINED = "drained"
    """An automatic drain ended the rights of retained actors. Their slots were released before."""


@frozen
class Ended:
    """The gate of these slots is shut: cancel the turns that still run there, and drop the actors' activations."""

    spans: tuple[SlotRun, ...]
    reason: EndReason


@frozen
class Stopped:
    """This incarnation is over. `returns`: the host joins again, with a new `HostProtocol` and a new process token.

    `replaced`: another process took the host's name. If the host joined again, it would disconnect that process.
    """

    reason: str
    returns: bool = False
    replaced: bool = False


MessageToLeader = SendHello | SendRenewal | SendDeregistration | SendTableRequest
HostEffect = (
    MessageToLeader
    | TableInstalled
    | Granted
    | StopAdmitting
    | ReportTurns
    | Retained
    | CancelTurns
    | CancelTurn
    | Ended
    | Stopped
)


# -- answers of queries ----------------------------------------------------------------------------------


class NotAdmitted(StrEnum):
    """Why a call is not admitted here now, in words that follow the name of the actor."""

    RETAINED = "is busy at its former host"
    """The slot is this host's, but an earlier owner still runs a turn of this actor: the call may wait here."""
    NOT_OWNER = "has moved to another host"
    """The installed table names another owner, or nobody."""
    NOT_GRANTED = "may still run at an earlier host: callboard handoff shows for how long"
    """The slot is this host's, but earlier owners have not released it yet: the call may wait here."""
    NO_LEASE = "waits because no placement server has answered its host lately"
    """The lease ran out, or too little of it is left: the call may wait here for a renewal."""
    LEAVING = "is moving, because its host stops"
    """The host admits nothing any more."""
    UNKNOWN_TYPE = "is of a type that no host has yet"
    """No table has this actor type."""
