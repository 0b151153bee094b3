"""Events, effects and settings of the barrier protocol (barrier.py)."""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum, StrEnum

from attrs import Factory, define, field, frozen
from attrs.validators import ge

from callboard.core.state.commands import Removal
from callboard.core.state.sidecar_records import SidecarMember, SidecarRecord
from callboard.core.state.versions import Version


class HostOperation(IntEnum):
    """The kind of a sidecar's message, with its number on the wire."""

    UNKNOWN = 0
    REPORT = 1
    LOCK = 2
    UPDATE = 3
    UNLOCK = 4


class Phase(StrEnum):
    """The steps of a round, in order; the values are the orders' operations on the wire."""

    LOCK = "lock"
    UPDATE = "update"
    UNLOCK = "unlock"

    @property
    def rank(self) -> int:
        """0, 1 or 2: position within the round."""
        return PHASES.index(self)


PHASES = (Phase.LOCK, Phase.UPDATE, Phase.UNLOCK)
ACKNOWLEDGED_PHASE = {
    HostOperation.LOCK: Phase.LOCK,
    HostOperation.UPDATE: Phase.UPDATE,
    HostOperation.UNLOCK: Phase.UNLOCK,
}


@frozen
class SidecarReport:
    """One message of a sidecar, after `check_message` in checks.py found nothing wrong with it.

    `actor_types` are sorted and without duplicates. Acknowledgements carry `operation` and `version` only; their
    other fields are not looked at. Later reports may leave `name` empty: a stream speaks for one host.
    """

    name: str
    app_id: str = ""
    actor_types: tuple[str, ...] = ()
    port: int = 0
    operation: HostOperation = HostOperation.REPORT
    version: int | None = None


@frozen
class BarrierSettings:
    """Times and limits of one namespace.

    `round_timeout_ms`: a round that took so long loses the streams that it still waits for. Also how long a
    one-shot push may stay unacknowledged.
    `phase_ms_min`: yet no phase is cut short of this (or of the round timeout, if that is less), so that a host that
    was slow to lock does not get the others cut while they drain.
    `coalesce_ms`: how long changes are collected after each round at least.
    `calm_ms`: a change that comes within so long of another is not proposed before none has come for so long.
    `collect_ms_max`: yet changes that go on coming are collected for so long at most; 0: they are never collected.
    `member_grace_ms`: how long a new leader waits for members that have not reconnected. It waits only a tenth of this
    time after the last member that has.
    `retry_ms`: pause after a batch that failed.
    `repeat_push_ms`: so long after it was admitted, or after a later round if one comes before that, an old sidecar
    (one that never set an operation) gets the tables once more; 0 for never. This is a precaution: a sidecar of 1.16
    forgets its tables when one of its locks has had no unlock for 15 s, and only a later lock, update and unlock
    bring them back.
    `batch_items_max`, `batch_bytes_max`: how many hosts and removals one batch has, and what they take in a log entry;
    more changes make several batches before one round.
    `streams_max`: open streams of the namespace.
    """

    round_timeout_ms: int = field(default=8000, validator=ge(1))
    phase_ms_min: int = field(default=2500, validator=ge(0))
    coalesce_ms: int = field(default=0, validator=ge(0))
    calm_ms: int = field(default=50, validator=ge(0))
    collect_ms_max: int = field(default=0, validator=ge(0))
    member_grace_ms: int = field(default=15_000, validator=ge(0))
    retry_ms: int = field(default=200, validator=ge(1))
    repeat_push_ms: int = field(default=0, validator=ge(0))
    batch_items_max: int = field(default=500, validator=ge(1))
    batch_bytes_max: int = field(default=46 * 1024, validator=ge(1))
    streams_max: int = field(default=20_000, validator=ge(1))


@frozen
class Started:
    """This replica started its epoch: the first event. The replicated state has `members` at `version`.

    The mapping must not be changed afterwards (the replicated state never does); the protocol keeps it.
    """

    version: Version
    members: Mapping[str, SidecarMember]


@frozen
class StreamOpened:
    """A sidecar opened a stream; `report` is its first message. Stream ids are never used twice."""

    stream_id: int
    report: SidecarReport


@frozen
class MessageReceived:
    """A sidecar sent another message on its stream."""

    stream_id: int
    report: SidecarReport


@frozen
class StreamClosed:
    """The sidecar or this replica ended a stream. Optional after a `CloseSidecar` effect."""

    stream_id: int


@frozen
class OrderWritten:
    """This process sent the order. Only later heartbeats count as its acknowledgement."""

    stream_id: int
    phase: Phase
    version: int


@frozen
class BatchCommitted:
    """The batch was applied, and left the namespace with this version and these members."""

    batch_id: int
    version: Version
    members: Mapping[str, SidecarMember]


@frozen
class BatchFailed:
    """The batch surely had no effect.

    `retry`: try again after a pause. Without it the batch was refused, and would be again: the protocol finds
    the culprit by trying smaller batches, and closes its stream with `status` and `text`.
    """

    batch_id: int
    retry: bool
    status: str = "RESOURCE_EXHAUSTED"
    text: str = "the namespace cannot take this host"


@frozen
class TablesChanged:
    """The namespace changed, but not by a batch of this protocol: an operator's command, a raised generation."""

    version: Version
    members: Mapping[str, SidecarMember]


@frozen
class BarrierTick:
    """Time has passed. Due when `next_deadline_ms` says so; harmless at any other time."""


Event = (
    Started
    | StreamOpened
    | MessageReceived
    | StreamClosed
    | OrderWritten
    | BatchCommitted
    | BatchFailed
    | TablesChanged
    | BarrierTick
)


@frozen
class ProposeBatch:
    """Commit this change of members; to be answered with `BatchCommitted` or `BatchFailed`. One at a time."""

    batch_id: int
    upserts: tuple[SidecarRecord, ...]
    removals: tuple[Removal, ...]


@frozen
class SendOrder:
    """Write an order to a stream, after all earlier ones to it.

    `version` is the wire form. With `Phase.UPDATE` the order carries the table of exactly that version, which is
    `BarrierNamespace.members_at(version)` at the moment when the effect is returned.
    """

    stream_id: int
    phase: Phase
    version: int


@frozen
class CloseSidecar:
    """End a stream with a gRPC status (its name, as in `INVALID_ARGUMENT`). The protocol has forgotten it already."""

    stream_id: int
    status: str
    text: str


@frozen
class RoundFinished:
    """A round is over. `phase_ms` are the durations of lock, update, unlock; `cut` the streams that it lost to silence.

    `streams`: how many it had at its beginning.
    """

    version: int
    phase_ms: tuple[int, int, int]
    streams: int
    cut: tuple[int, ...]


Effect = ProposeBatch | SendOrder | CloseSidecar | RoundFinished


@frozen
class BarrierStatus:
    """A namespace's state for operators. `waiting_for` names the hosts that a running round waits for."""

    version: int
    members: int
    streams: int
    phase: Phase | None
    waiting_for: tuple[str, ...]


@define
class OutstandingOrder:
    """An order that its stream has not acknowledged yet."""

    phase: Phase
    version: int
    written: bool = False


@define(eq=False)
class StreamProgress:
    """One open stream of a sidecar.

    `host`: the newest report of the stream. `admitted`: a round or one-shot push has reached it, so it takes
    part in every round. `supports_operations`: it has set an operation once, so that UNKNOWN acknowledges nothing.
    `newest_phase` and `newest_version` are of the last order sent.
    """

    stream_id: int
    host: SidecarRecord
    had_actors: bool
    supports_operations: bool
    admitted: bool = False
    newest_version: int = -1
    newest_phase: Phase = Phase.UNLOCK
    outstanding: list[OutstandingOrder] = Factory(list)

    def on_sent(self, phase: Phase, version: int) -> None:
        """Note an order to this stream. The stream need not acknowledge orders of older versions any more."""
        if version != self.newest_version:
            self.outstanding = []
        self.newest_version, self.newest_phase = version, phase
        self.outstanding.append(OutstandingOrder(phase, version))

    def on_written(self, phase: Phase, version: int) -> None:
        """Note that an order has left the process."""
        for order in self.outstanding:
            if order.phase is phase and order.version == version:
                order.written = True

    def on_heartbeat(self) -> None:
        """An old sidecar's heartbeat acknowledges whatever was written to it before."""
        if self.outstanding:
            self.outstanding = [order for order in self.outstanding if not order.written]

    def was_never_sent(self, phase: Phase, version: int) -> bool:
        """Whether a stream acknowledges an order that it has not got."""
        if version != self.newest_version:
            return version > self.newest_version
        return phase.rank > self.newest_phase.rank

    def on_acknowledged(self, phase: Phase, version: int) -> None:
        """An acknowledgement covers the order and those before it; one of an older version covers nothing."""
        if self.outstanding and version == self.newest_version:
            self.outstanding = [order for order in self.outstanding if order.phase.rank > phase.rank]


@define(eq=False)
class Round:
    """One pass of lock, update, unlock over the streams that were admitted when it began.

    `participants` are still open. The streams in `waiting` have not acknowledged `phase` yet.
    `budget_from_ms` is when the running timeout began: at the start, or when the round last cut silent streams.
    """

    version: int
    members: Mapping[str, SidecarMember]
    participants: dict[int, None]
    started_with: int
    budget_from_ms: int
    phase_from_ms: int
    phase: Phase = Phase.LOCK
    waiting: set[int] = Factory(set)
    durations_ms: list[int] = Factory(list)
    cut: list[int] = Factory(list)

    def deadline_ms(self, settings: BarrierSettings) -> int:
        """When the streams in `waiting` will be cut."""
        shortest_phase_ms = min(settings.phase_ms_min, settings.round_timeout_ms)
        return max(self.budget_from_ms + settings.round_timeout_ms, self.phase_from_ms + shortest_phase_ms)
