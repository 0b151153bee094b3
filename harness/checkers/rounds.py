"""Checks barrier rounds by observing the messages between the leader and sidecars."""

from collections.abc import Callable

from attrs import define, field

from callboard.core.dapr.events import ACKNOWLEDGED_PHASE, BarrierSettings, HostOperation, Phase, SidecarReport
from harness.checkers.violation import PropertyViolation

Sent = tuple[Phase, int]


@define(eq=False)
class StreamRecord:
    """A sidecar's stream. `owed` maps each unacknowledged message to whether it has been written yet."""

    name: str
    types: tuple[str, ...]
    changed: bool = False
    """Whether the sidecar has reported other actor types since its last unlock was sent."""
    newest: Sent | None = None
    owed: dict[Sent, bool] = field(factory=dict)
    owed_since_ms: int = 0


@define(eq=False)
class RoundChecker:
    """Checks one namespace's rounds under one leader, raising `PropertyViolation` at the first invalid step.

    Attributes:
        saw: Called with the name of each coverage goal reached.
    """

    settings: BarrierSettings
    saw: Callable[[str], None]
    streams: dict[int, StreamRecord] = field(init=False, factory=dict)
    round_version: int | None = field(init=False, default=None)
    _members: dict[int, StreamRecord] = field(init=False, factory=dict)
    _waiting_from_ms: int = field(init=False, default=0)

    def on_opened(self, stream_id: int, report: SidecarReport) -> None:
        """Track a new sidecar stream."""
        self.streams[stream_id] = StreamRecord(report.name, report.actor_types)
        if self.round_version is not None:
            self.saw("a sidecar comes during a round")

    def on_closed(self, stream_id: int) -> None:
        """Stop tracking a closed stream."""
        self.streams.pop(stream_id, None)
        self._members.pop(stream_id, None)

    def on_written(self, stream_id: int, phase: Phase, version: int) -> None:
        """Record that the leader wrote a message to a stream."""
        record = self.streams.get(stream_id)
        if record is not None and (phase, version) in record.owed:
            record.owed[phase, version] = True

    def on_report(self, stream_id: int, report: SidecarReport) -> None:
        """Apply the acknowledgements or the actor types in a sidecar's report."""
        record = self.streams[stream_id]
        phase = ACKNOWLEDGED_PHASE.get(report.operation)
        if phase is None and report.actor_types != record.types:
            record.types = report.actor_types
            record.changed = True
        if report.operation is HostOperation.UNKNOWN:
            record.owed = {sent: written for sent, written in record.owed.items() if not written}
        elif phase is not None and record.newest is not None and report.version == record.newest[1]:
            record.owed = {sent: written for sent, written in record.owed.items() if sent[0].rank > phase.rank}
        elif phase is not None:
            self.saw("an acknowledgement of an older round comes late")

    def on_send(self, stream_id: int, phase: Phase, version: int, now_ms: int) -> None:
        """Check that an outgoing message is the next one in its round."""
        record = self.streams[stream_id]
        self._check(stream_id, record, phase, version, now_ms)
        record.newest = phase, version
        record.owed = {sent: written for sent, written in record.owed.items() if sent[1] == version}
        record.owed[phase, version] = False
        record.owed_since_ms = now_ms
        if phase is Phase.UNLOCK:
            record.changed = False

    def _check(self, stream_id: int, record: StreamRecord, phase: Phase, version: int, now_ms: int) -> None:
        newest = record.newest
        if phase is Phase.LOCK:
            if newest is not None and newest[0] is not Phase.UNLOCK:
                raise PropertyViolation("BarrierOrder", f"{record.name} gets lock {version} after {newest}")
            again = record.changed or self.settings.repeat_push_ms > 0  # old sidecars get a push a second time
            if newest is not None and (version < newest[1] or (version == newest[1] and not again)):
                raise PropertyViolation("TableMonotonic", f"{record.name} gets lock {version} after {newest}")
            if self.round_version not in {None, version}:
                raise PropertyViolation("BarrierOrder", f"lock {version} during round {self.round_version}")
            if self.round_version is None:
                self._waiting_from_ms = now_ms
            self.round_version = version
            self._members[stream_id] = record
            return
        if newest is None or newest[1] != version or newest[0].rank != phase.rank - 1:
            raise PropertyViolation("BarrierOrder", f"{record.name} gets {phase} {version} after {newest}")
        if (Phase.LOCK, version) in record.owed:
            self._was_a_push(stream_id)
        elif stream_id in self._members:
            self._require(Phase.LOCK if phase is Phase.UPDATE else Phase.UPDATE, version)

    def _was_a_push(self, stream_id: int) -> None:
        """Check that a push (lock, update and unlock sent together) happens only outside a round."""
        record = self._members.pop(stream_id, None)
        if record is None:
            return
        self.saw("a sidecar is brought up to date by a push")
        if self._members:
            text = f"{record.name} gets table {self.round_version} before all have acknowledged the lock"
            raise PropertyViolation("BarrierOrder", text)
        self.round_version = None

    def _require(self, phase: Phase, version: int) -> None:
        for record in self._members.values():
            if (phase, version) in record.owed:
                text = f"round {version} advances, but {record.name} has not acknowledged {phase}"
                raise PropertyViolation("BarrierOrder", text)

    def on_finished(self, version: int) -> None:
        """Check that every member acknowledged the unlock before the round ended."""
        if self.round_version is not None:
            self._require(Phase.UNLOCK, version)
        self.round_version, self._members = None, {}

    def cut(self, stream_id: int, now_ms: int) -> None:
        """Check that a stream closed for silence had an overdue acknowledgement."""
        record = self.streams.get(stream_id)
        self._waiting_from_ms = now_ms
        if record is None:
            return
        if not record.owed:
            text = f"{record.name} is disconnected although it acknowledged everything"
            raise PropertyViolation("SlowHostIsolation", text)
        timeout_ms = min(self.settings.phase_ms_min, self.settings.round_timeout_ms)
        if now_ms - record.owed_since_ms < timeout_ms:
            text = f"{record.name} is disconnected after {now_ms - record.owed_since_ms} ms, before {timeout_ms} ms"
            raise PropertyViolation("SlowHostIsolation", text)

    def check_progress(self) -> None:
        """Check, after every event, that a running round waits for some sidecar."""
        if self.round_version is None:
            return
        if not any(record.owed for record in self._members.values()):
            raise PropertyViolation("SlowHostIsolation", f"round {self.round_version} is open but awaits no sidecar")

    def on_tick(self, now_ms: int, resumed_ms: int) -> None:
        """Check that a round does not wait past its bound, ignoring a replica pause that ended at `resumed_ms`."""
        if self.round_version is None:
            return
        phase_ms = min(self.settings.phase_ms_min, self.settings.round_timeout_ms)
        waited_ms = now_ms - max(self._waiting_from_ms, resumed_ms)
        longest_ms = self.settings.round_timeout_ms + 2 * phase_ms
        if waited_ms > longest_ms:
            text = f"round {self.round_version} has waited {waited_ms} ms, over {longest_ms} ms, without timing out"
            raise PropertyViolation("SlowHostIsolation", text)
