"""The records of the replicated state. All of them are immutable values that compare by content."""

from __future__ import annotations

import re
from enum import StrEnum

from attrs import Factory, evolve, field, frozen

from callboard.core.state.sidecar_records import SidecarNamespace
from callboard.core.state.slot_records import HighWaterMark, HostNamespace

NAME_LENGTH_MAX = 255
"""In characters; of hosts, namespaces, application ids and actor types."""
CONTROL_CHARACTER = re.compile(r"[\x00-\x1f\x7f-\x9f]")
"""None may be in a name that hosts and sidecars give: operators read these names on terminals, which obey them."""
ACTOR_TYPES_PER_HOST_MAX = 1000
HOST_RECORD_BYTES_MAX = 32 * 1024
"""The largest record of a host in a log entry, so that one entry of any engine always takes one record."""


@frozen
class Session:
    """One client's answered requests that it may still repeat (`ApplyOnce`).

    `last_used_entry` counts log entries, not time: it is what expiry is measured by. `forgotten_below` is the
    lowest sequence number whose answer is still kept; a lower one is refused as a stale repetition.
    """

    last_used_entry: int
    forgotten_below: int = 1
    answers: dict[int, CommandResult] = Factory(dict)


class ResultCode(StrEnum):
    """The result of a command. Only `OK` and `UNCHANGED` are success."""

    OK = "ok"
    UNCHANGED = "unchanged"
    STALE_EPOCH = "stale_epoch"
    EXPIRED_SESSION = "expired_session"
    STALE_REQUEST = "stale_request"
    NOT_FOUND = "not_found"
    CONFLICT = "conflict"
    LIMIT = "limit"
    INVALID = "invalid"
    UNSUPPORTED = "unsupported"


@frozen
class CommandResult:
    """The result of one applied command. `number` is the issued number or version, if the command has one."""

    code: ResultCode
    number: int = 0
    detail: str = ""

    @property
    def succeeded(self) -> bool:
        """Whether the command had its effect, now or (for a repetition) before."""
        return self.code in {ResultCode.OK, ResultCode.UNCHANGED}


@frozen
class OperatorResult:
    """The answer that the first request with an operator's id got, at which position of the log, and a digest of what
    was asked."""

    request_id: str
    digest: bytes
    index: int
    answer: CommandResult


@frozen
class LeaderService:
    """Where a leader serves hosts and other replicas: "host:port" of its gRPC services, as others dial it."""

    replica_id: str
    address: str


@frozen
class Successor:
    """The group of replicas that continues the state of this one: its random name, and where it serves."""

    group: str
    addresses: tuple[str, ...]


@frozen
class ReplicatedState:
    """The replicated state: all that the log decides. `apply` maps it and a command to the next one.

    `entries_applied` counts commands (log positions may skip numbers). `namespaces` holds the namespaces of sidecars,
    `native` those of native hosts; no name is in both. `deleted` and `deleted_floor` keep the highest numbers of
    deleted namespaces, so that a namespace created again starts above them. `restored_from` is the digest of the
    backup that this state continues, if any; `restoring` says that not all of it is there yet. `operator_answers` are
    in the order of the log. `leader_service` is that of the newest leader that announced one. Of a move into another
    group: `awaiting` is the name under which a new group awaits a state, `arrived` are the first parts of it, and
    `successor` is set where a group has ended. `last_backup_ms` says when the last backup was made, in milliseconds
    since 1970, and so in a backup when that was made; 0 if none was. `cluster_id` identifies the cluster to hosts,
    routers and state stores: the first epoch sets it, a resize keeps it, and a restore replaces it.
    """

    feature_level: int = 1
    applied_index: int = 0
    entries_applied: int = 0
    generation: int = 0
    epoch: int = 0
    epoch_holder: str = ""
    next_incarnation: int = 1
    next_session: int = 1
    restored_from: str = ""
    restoring: bool = False
    last_backup_ms: int = 0
    sessions: dict[int, Session] = Factory(dict)
    namespaces: dict[str, SidecarNamespace] = Factory(dict)
    native: dict[str, HostNamespace] = Factory(dict)
    deleted: dict[str, HighWaterMark] = Factory(dict)
    deleted_floor: HighWaterMark = Factory(HighWaterMark)
    operator_answers: tuple[OperatorResult, ...] = ()
    leader_service: LeaderService | None = None
    awaiting: str = ""
    arrived: tuple[bytes, ...] = field(default=(), repr=False)
    successor: Successor | None = None
    cluster_id: str = ""

    @property
    def is_new(self) -> bool:
        """Whether nobody has used this cluster yet, and no backup was restored."""
        return not (self.restored_from or self.namespaces or self.native or self.deleted)

    def advance_to(self, index: int) -> ReplicatedState:
        """The same state after log position `index`."""
        return evolve(self, applied_index=index, entries_applied=self.entries_applied + 1)
