"""The commands of the replicated state machine and their encoding.

A log entry is the msgpack array [ENCODING_VERSION, kind, session, sequence, acknowledged_below, operator, body].
`operator` is nil unless an operator asked for the command. The body is a map of the command's fields. Unknown fields
are ignored and missing ones take their defaults, so that a newer replica may add fields within one feature level only
if old replicas may ignore them.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import takewhile
from typing import Any, TypeVar, get_args

import msgspec
from attrs import Factory, define, field, frozen
from attrs.validators import ge

from callboard.core.state.sidecar_records import SidecarRecord
from callboard.core.state.slot_records import SLOT_BITS_DEFAULT, AutoDrain, Cause, HandoffSettings, HostMark, HostRecord
from callboard.core.state.versions import Policy

ENCODING_VERSION = 3

NO_SESSION = 0
"""Session number of a request that needs no protection against repetition."""


class MalformedCommandError(ValueError):
    """The bytes are no command: every replica answers them alike, with INVALID."""


class UnknownCommandError(ValueError):
    """The command's kind or encoding is from another release: this replica must stop rather than guess."""


@frozen
class RequestId:
    """A client's session and the sequence number of its request. A repeated request has no second effect (ApplyOnce).

    `acknowledged_below`: the client has the answers to all lower sequence numbers, so the log may forget them.
    """

    session: int = field(default=NO_SESSION, validator=ge(0))
    sequence: int = field(default=0, validator=ge(0))
    acknowledged_below: int = field(default=1, validator=ge(0))


UNPROTECTED = RequestId()


@frozen
class OperatorRequest:
    """The id that an operator gave to a change, so that it can be asked for again at any leader, and a digest of all
    that was asked."""

    request_id: str
    digest: bytes


@frozen
class OpenSession:
    """Issue a session number. Opening is also what expires sessions: the oldest, and those long unused."""


@frozen
class StartEpoch:
    """A newly elected leader starts its epoch. `nonce` makes a repetition by the same leader harmless."""

    replica_id: str
    nonce: str


@frozen
class CreateNamespace:
    """Create a namespace for sidecars, of policy `barrier`. The first committed policy of a name wins."""

    namespace: str


@frozen
class CreateHostNamespace:
    """Create a namespace for native hosts: 2^slot_bits slots for each actor type, and its times, which never
    change. The first committed policy wins. `restored_store_id`: the namespace's state store in a backup.
    `may_take_store`: see `HostNamespace`."""

    namespace: str
    policy: Policy
    slot_bits: int = SLOT_BITS_DEFAULT
    settings: HandoffSettings = Factory(HandoffSettings)
    restored_store_id: str = ""
    may_take_store: bool = False


@frozen
class DeleteNamespace:
    """Delete a namespace without members. Its version floor is kept."""

    namespace: str


@frozen
class Removal:
    """Remove a member, if it still is this incarnation. `cause`: for the history of native hosts."""

    name: str
    incarnation: int
    cause: Cause = Cause.REMOVED


@frozen
class CommitBatch:
    """Removals, then upserts, applied as one change of version. Refused unless `epoch` is the current one."""

    epoch: int
    namespace: str
    upserts: tuple[SidecarRecord, ...] = ()
    removals: tuple[Removal, ...] = ()


@frozen
class RaiseGeneration:
    """Start a new generation, above every version used before; after a restore, or a start of the memory engine."""

    generation: int = field(validator=ge(1))


@frozen
class BeginRestore:
    """Take a backup's place: every number issued from here on lies above those of the backup.

    Only for a state without namespaces, or to continue the restore of the same backup (`source` is its digest).
    """

    source: str
    generation: int = field(validator=ge(1))
    epoch: int = field(validator=ge(0))
    next_incarnation: int = field(validator=ge(1))


@frozen
class CompleteRestore:
    """The whole backup is in the log, and hosts may join. `source` as in `BeginRestore`."""

    source: str


@frozen
class RecordBackup:
    """An operator has stored a backup that was made at `made_ms`, in milliseconds since 1970."""

    made_ms: int


@frozen
class RaiseFeatureLevel:
    """Let apply behave as `level` says from here on. Sent once every replica has announced that it knows it."""

    epoch: int
    level: int = field(validator=ge(1))


@frozen
class CommitHostBatch:
    """Marks, removals, then upserts of native hosts, applied as one change of version, if `epoch` is the current one.

    An upsert with the process token of the present member changes nothing if the record is equal, and the member's
    record if it is not; any other token under that name is a new incarnation. `reason` is kept with tombstones.
    `at_s`: the leader's time in seconds since 1970, for the history of hosts; with 0 the history stays as it is.
    `drains`: automatic drains and readmissions, which apply last.
    """

    epoch: int
    namespace: str
    upserts: tuple[HostRecord, ...] = ()
    removals: tuple[Removal, ...] = ()
    marks: tuple[HostMark, ...] = ()
    reason: str = ""
    at_s: int = field(default=0, validator=ge(0))
    drains: tuple[AutoDrain, ...] = ()


@frozen
class TakeStore:
    """Let a namespace take the state store of its hosts, from whichever cluster has it now.
    All its members are removed, and come back as new incarnations."""

    namespace: str


@frozen
class SlotSpan:
    """The slots with this `since`, among consecutive ones of one actor type."""

    actor_type: str
    first: int
    count: int
    since: int


@frozen
class ConfirmClear:
    """Every incarnation in `pending` of these slots has released them (rule S4). Slots with another `since` are left
    alone, so a leader of any epoch may propose it."""

    namespace: str
    spans: tuple[SlotSpan, ...]


@frozen
class RemoveTombstones:
    """These removed incarnations hold nothing any more (rule S5): from here on no slot waits for them."""

    namespace: str
    incarnations: tuple[int, ...]


@frozen
class FenceSpan:
    """Consecutive slots of one actor type that share `since` and `fence`."""

    actor_type: str
    first: int
    count: int
    since: int
    fence: int


@frozen
class RaiseFences:
    """Give the owners of these slots a new fence after their lease ran out (rule S6), where `since` and `fence` still
    are the present ones."""

    namespace: str
    spans: tuple[FenceSpan, ...]


@frozen
class ConfirmEpoch:
    """Changes nothing; its answer says whether `epoch` was current when it committed. The quorum round of renewals."""

    epoch: int


@frozen
class AnnounceService:
    """The leader of `epoch` tells the other replicas the "host:port" of its gRPC services."""

    epoch: int
    replica_id: str
    address: str


@frozen
class AwaitState:
    """A new group admits nobody before it has the state of another one. `group`: a random name."""

    group: str


@frozen
class EndGroup:
    """End this group of replicas: the group `successor` continues its state at these addresses."""

    successor: str
    addresses: tuple[str, ...]


@frozen
class TakeState:
    """Part `number`, from 0, of `count` parts of the snapshot that the former group ended with.
    `source` is the digest of its state."""

    source: str
    number: int = field(validator=ge(0))
    count: int = field(validator=ge(1))
    content: bytes = field(repr=False)


Command = (
    OpenSession
    | StartEpoch
    | CreateNamespace
    | DeleteNamespace
    | CommitBatch
    | RaiseGeneration
    | BeginRestore
    | CompleteRestore
    | RecordBackup
    | RaiseFeatureLevel
    | CreateHostNamespace
    | CommitHostBatch
    | ConfirmClear
    | RemoveTombstones
    | RaiseFences
    | ConfirmEpoch
    | AnnounceService
    | TakeStore
    | AwaitState
    | EndGroup
    | TakeState
)

KINDS: dict[str, type[Any]] = {each.__name__: each for each in get_args(Command)}
"""Commands by the names that log entries have for them: from the first release on, no class changes its name."""


@frozen
class Request:
    """A command with the id under which it takes effect at most once, and the operator's request that it is for."""

    command: Command
    request_id: RequestId = UNPROTECTED
    operator: OperatorRequest | None = None


def encode_request(request: Request) -> bytes:
    """The log entry of `request`; equal requests give equal bytes."""
    identity = request.request_id
    return msgspec.msgpack.encode(
        [
            ENCODING_VERSION,
            type(request.command).__name__,
            identity.session,
            identity.sequence,
            identity.acknowledged_below,
            request.operator,
            request.command,
        ],
        order="deterministic",
    )


def encoded_bytes(item: object) -> int:
    """The size of one item of a command, such as a host or a run of slots, in a log entry."""
    return len(msgspec.msgpack.encode(item, order="deterministic"))


Item = TypeVar("Item")
LAST_ID = RequestId(2**63 - 1, 2**63 - 1, 2**63 - 1)
"""No other request id takes more bytes."""
LATEST_S = 2**63 - 1
"""No other time takes more bytes."""
LIST_HEADS_BYTES = 16
"""An upper bound of the bytes that encode the lengths of a command's full lists, beyond the bytes for empty lists."""


@define(eq=False)
class EntryBudget:
    """Measures the items of one command, so that the command fits a log entry. `bytes_max`: for all items together."""

    bytes_max: int
    taken: int = field(init=False, default=0)

    @classmethod
    def for_command(cls, command: Command, entry_bytes: int) -> EntryBudget:
        """The room that `command`, whose lists are empty, leaves in a log entry of at most `entry_bytes`."""
        return cls(entry_bytes - len(encode_request(Request(command, LAST_ID))) - LIST_HEADS_BYTES)

    def try_take(self, item: object) -> bool:
        """Add the item if it fits beside those before. The first one is always added: if it were too large, nobody
        would notice that the leader leaves it out, but the engine's refusal is an error that operators see."""
        size = encoded_bytes(item)
        if self.taken and self.taken + size > self.bytes_max:
            return False
        self.taken += size
        return True

    def take(self, items: Iterable[Item]) -> tuple[Item, ...]:
        """The first items, as many as fit."""
        return tuple(takewhile(self.try_take, items))


def decode_request(entry: bytes) -> Request:
    """The request of a log entry.

    Raises:
        MalformedCommandError: not what `encode_request` writes.
        UnknownCommandError: written by a release with another log format.
    """
    try:
        version, kind, session, sequence, acknowledged_below, operator, body = msgspec.msgpack.decode(entry, type=list)
    except (msgspec.DecodeError, TypeError, ValueError) as error:
        raise MalformedCommandError(f"log entry of {len(entry)} bytes is not a command: {error}") from None
    if version != ENCODING_VERSION:
        raise UnknownCommandError(f"log entry has encoding version {version!r}; this replica knows {ENCODING_VERSION}")
    if kind not in KINDS:
        raise UnknownCommandError(f"log entry is a {kind!r} command, which this replica does not know")
    try:
        command = msgspec.convert(body, KINDS[kind])
        identity = RequestId(session, sequence, acknowledged_below)
        asked = msgspec.convert(operator, OperatorRequest | None)
    except (msgspec.ValidationError, TypeError, ValueError) as error:
        raise MalformedCommandError(f"{kind} command: {error}") from None
    return Request(command, identity, asked)
