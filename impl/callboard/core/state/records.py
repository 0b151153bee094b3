"""The records of the replicated state. All of them are immutable values that compare by content.

Descriptions of hosts keep their unknown fields. Replicas of different versions therefore have identical states, and a
new informational field needs no feature level.
"""

import re
from enum import StrEnum

from attrs import Factory, evolve, field, frozen

from callboard.core.state.sidecar_records import SidecarNamespace
from callboard.core.state.slot_records import HighWaterMark, HostNamespace, OwnedStore

NAME_LENGTH_MAX = 255
"""Maximum length in characters of host names, namespaces, app IDs and actor types."""
CONTROL_CHARACTER = re.compile(r"[\x00-\x1f\x7f-\x9f]")
"""Forbidden in names from hosts and sidecars, to prevent escape sequence injection into operators' terminals."""
ACTOR_TYPES_PER_HOST_MAX = 1000
HOST_RECORD_BYTES_MAX = 32 * 1024
"""Maximum encoded size of a host record, chosen to fit in one log entry on every engine."""


@frozen
class Session:
    """One client's cached results, used to deduplicate retries (`ApplyOnce`).

    Attributes:
        last_used_entry: The entry count at its last use. Expiry is measured in log entries, not time.
        forgotten_below: Results below this sequence number were discarded, and their retries are rejected as stale.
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
        """Whether the command took effect, either now or on an earlier attempt."""
        return self.code in {ResultCode.OK, ResultCode.UNCHANGED}


@frozen
class OperatorResult:
    """The cached result of an operator request, with the request's digest and log position."""

    request_id: str
    digest: bytes
    index: int
    answer: CommandResult


@frozen
class LeaderService:
    """The leader's advertised gRPC address ("host:port") for hosts and other replicas."""

    replica_id: str
    address: str


@frozen
class Successor:
    """The random name and the addresses of the replica group that takes over from this one."""

    group: str
    addresses: tuple[str, ...]


@frozen
class ReplicatedState:
    """The complete state derived from the log.

    Attributes:
        entries_applied: The number of commands applied. Unlike log positions, it has no gaps.
        restored_from: The digest of the backup that this state was restored from, if any.
        restoring: Whether that restore is still in progress.
        last_backup_ms: The Unix time of the last backup, or 0. Inside a backup, this is its own creation time.
        namespaces: The namespaces of Dapr sidecars.
        host_namespaces: The namespaces of Python hosts. No name is in both mappings.
        deleted: High-water marks of deleted namespaces, so that a recreated namespace starts above them.
        deleted_floor: The merged marks evicted from `deleted`.
        deleted_stores: The last durable store of each namespace in `deleted` that had one, from feature level 2.
        operator_answers: Cached operator results, in log order.
        leader_service: The most recently announced leader address.
        awaiting: The name under which this new group is waiting to import a state.
        arrived: The chunks of that state received so far.
        successor: Set once this group has retired.
        cluster_id: Identifies the cluster to hosts, routers and state stores. The first epoch sets it, a resize keeps
            it, and a restore replaces it.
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
    host_namespaces: dict[str, HostNamespace] = Factory(dict)
    deleted: dict[str, HighWaterMark] = Factory(dict)
    deleted_floor: HighWaterMark = Factory(HighWaterMark)
    deleted_stores: dict[str, OwnedStore] = Factory(dict)
    operator_answers: tuple[OperatorResult, ...] = ()
    leader_service: LeaderService | None = None
    awaiting: str = ""
    arrived: tuple[bytes, ...] = field(default=(), repr=False)
    successor: Successor | None = None
    cluster_id: str = ""

    @property
    def is_new(self) -> bool:
        """Whether the cluster has never had a namespace or restored a backup."""
        return not (self.restored_from or self.namespaces or self.host_namespaces or self.deleted)

    def advance_to(self, index: int) -> ReplicatedState:
        """Return a copy with the entry at `index` counted as applied."""
        return evolve(self, applied_index=index, entries_applied=self.entries_applied + 1)
