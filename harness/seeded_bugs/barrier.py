"""Seeded bugs in barrier rounds."""

import sys
from collections.abc import Callable, Mapping
from typing import override

import pytest
from attrs import define, field

from callboard.core.dapr.barrier import BarrierNamespace
from callboard.core.dapr.events import BarrierSettings, Effect, Event, Phase, Round, StreamProgress
from callboard.core.state.commands import Removal
from callboard.core.state.sidecar_records import SidecarMember, SidecarRecord
from callboard.core.state.versions import Version
from harness.seeded_bugs.registry import Bug, Registrar

PACKAGES = ("callboard", "harness", "tests")
BUGS: list[Bug] = []
bug = Registrar(BUGS)


def patch_protocol(patched: pytest.MonkeyPatch, broken: type[BarrierNamespace]) -> None:
    """Replace `BarrierNamespace` with `broken` in every loaded project module."""
    sound = BarrierNamespace  # this module is among those that are patched
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] in PACKAGES and vars(module).get("BarrierNamespace") is sound:
            patched.setattr(module, "BarrierNamespace", broken)


def register_replacement(
    name: str, *properties: str, origin: str = ""
) -> Callable[[type[BarrierNamespace]], type[BarrierNamespace]]:
    """Register a `BarrierNamespace` subclass as the bug `name`."""

    def register(broken: type[BarrierNamespace]) -> type[BarrierNamespace]:
        def prepare(patched: pytest.MonkeyPatch) -> None:
            patch_protocol(patched, broken)

        prepare.__name__, prepare.__doc__ = name, broken.__doc__
        bug(*properties, origin=origin)(prepare)
        return broken

    return register


@register_replacement("rounds_are_restarted", "BarrierOrder", origin="Dapr placement: rounds are restarted midway")
@define(eq=False)
class RestartsRounds(BarrierNamespace):
    """A change during a round drops the round and begins another (upstream's compressed rounds)."""

    def _advance(self, now_ms: int) -> None:
        if self._round is not None and self._proposal is None:
            self._before_round.update(self._changed)
            self._changed = {}
            self._propose()
            if self._round_due:
                self._round = None
        super()._advance(now_ms)


@register_replacement(
    "death_of_the_last_one_awaited",
    "SlowHostIsolation",
    origin="Dapr placement: a stream that ends in mid-round stalls it",
)
@define(eq=False)
class ForgetsToAdvanceWhenTypelessHostDies(BarrierNamespace):
    """The round stalls if the last awaited host has no actor types and dies (upstream's closeconn)."""

    def _forget(self, stream_id: int) -> None:
        stream = self._streams.get(stream_id)
        awaited = self._round is not None and stream_id in self._round.waiting
        super()._forget(stream_id)
        if awaited and stream is not None and not stream.host.actor_types and self._round is not None:
            self._round.waiting.add(stream_id)


@register_replacement("timeout_cuts_everyone", "SlowHostIsolation")
@define(eq=False)
class CutsEveryone(BarrierNamespace):
    """The round timeout closes all streams of the round (upstream before 1.17.3)."""

    def _expire(self, now_ms: int) -> None:
        running = self._round
        if running is not None and now_ms >= running.deadline_ms(self.settings):
            running.waiting.update(running.participants)
        super()._expire(now_ms)


@register_replacement("unlock_without_update", "BarrierOrder")
@define(eq=False)
class SkipsUpdate(BarrierNamespace):
    """A round skips the update phase."""

    def _broadcast_order(self, running: Round) -> None:
        if running.phase is Phase.UPDATE:
            running.phase = Phase.UNLOCK
            running.durations_ms.append(0)
        super()._broadcast_order(running)


@register_replacement("update_before_all_have_locked", "BarrierOrder", origin="Dapr #9514: halted in the wrong phase")
@define(eq=False)
class ForgetsPhase(BarrierNamespace):
    """The update goes out before everyone has locked."""

    def _advance_round(self, running: Round, now_ms: int) -> None:
        if running.phase is Phase.LOCK and len(running.waiting) < len(running.participants):
            running.waiting.clear()
        super()._advance_round(running, now_ms)


@register_replacement("push_during_a_round", "BarrierOrder")
@define(eq=False)
class PushesDuringRounds(BarrierNamespace):
    """A host that needs no change gets its table in the middle of a round."""

    def _advance(self, now_ms: int) -> None:
        super()._advance(now_ms)
        if self._round is not None:
            self._push_to_unchanged(now_ms)


@register_replacement("table_of_the_version_before", "TableAgreement")
@define(eq=False)
class TellsYesterdaysTable(BarrierNamespace):
    """Updates carry the previous version's members."""

    _before: Mapping[str, SidecarMember] = field(init=False, factory=dict)

    def _adopt(self, version: Version, members: Mapping[str, SidecarMember]) -> None:
        if version.wire > self._version:  # `_adopt` gets a version more than once
            self._before = self._members
        super()._adopt(version, members)

    @override
    def members_at(self, version: int) -> Mapping[str, SidecarMember]:
        return self._before


@register_replacement("push_of_an_old_version", "TableMonotonic", origin="etcd #15271: a watcher travels back in time")
@define(eq=False)
class PushesOldVersions(BarrierNamespace):
    """One-shot pushes carry the first version that this leader knew."""

    _known: dict[int, Mapping[str, SidecarMember]] = field(init=False, factory=dict)

    @override
    def handle(self, event: Event, now_ms: int) -> list[Effect]:
        effects = super().handle(event, now_ms)
        self._known[self._version] = self._members
        return effects

    def _push_to_unchanged(self, now_ms: int) -> None:
        current, self._version = self._version, next(iter(self._known), self._version)
        super()._push_to_unchanged(now_ms)
        self._version = current

    @override
    def members_at(self, version: int) -> Mapping[str, SidecarMember]:
        return self._known.get(version, self._members)


@register_replacement("changes_lost_while_committing", "Convergence")
@define(eq=False)
class ForgetsChangesWhileCommitting(BarrierNamespace):
    """Changes that arrive while a batch is in flight are lost."""

    def _adopt(self, version: Version, members: Mapping[str, SidecarMember]) -> None:
        super()._adopt(version, members)
        self._changed = {}


@register_replacement("nobody_is_removed", "Convergence", origin="Dapr #7311: a ghost host stays in the table forever")
@define(eq=False)
class NeverRemoves(BarrierNamespace):
    """Members that left stay in the tables."""

    def _diff_member(self, name: str) -> SidecarRecord | Removal | None:
        change = super()._diff_member(name)
        return None if isinstance(change, Removal) else change


@register_replacement(
    "grace_without_end", "Convergence", origin="Dapr #7311: a host that died around an election stays"
)
@define(eq=False)
class NeverEndsGrace(BarrierNamespace):
    """Members that do not reconnect after a leader change are never removed."""

    def _expire(self, now_ms: int) -> None:
        unseen = set(self._unseen)
        super()._expire(now_ms)
        self._unseen = unseen


@register_replacement("no_timeout", "SlowHostIsolation")
@define(eq=False)
class NeverTimesOut(BarrierNamespace):
    """A silent host blocks a round forever."""

    def _expire(self, now_ms: int) -> None:
        if self._round is not None:
            self._round.budget_from_ms = now_ms
        super()._expire(now_ms)


@register_replacement("queued_streams_forgotten", "Convergence")
@define(eq=False)
class ForgetsQueuedStreams(BarrierNamespace):
    """Streams that connect during a round without changing the membership are forgotten."""

    def _begin_round(self, now_ms: int) -> None:
        self._unchecked = {}
        super()._begin_round(now_ms)

    def _advance(self, now_ms: int) -> None:
        super()._advance(now_ms)
        if self._round is not None:
            self._unchecked = {}


@register_replacement("returned_types_get_no_unlock", "Convergence")
@define(eq=False)
class IgnoresRevertedChanges(BarrierNamespace):
    """A sidecar whose actor types vanish and return before the next batch is not unlocked again."""

    def _push_to_unchanged(self, now_ms: int) -> None:
        self._unchecked = {number: stream for number, stream in self._unchecked.items() if not stream.admitted}
        super()._push_to_unchanged(now_ms)


@bug("BarrierOrder", origin="Dapr staleunlock: an unlock of an older round counts")
def acknowledgement_without_version(patched: pytest.MonkeyPatch) -> None:
    """The version in an acknowledgement is ignored."""

    def acknowledged(stream: StreamProgress, phase: Phase, version: int) -> None:
        stream.outstanding = [order for order in stream.outstanding if order.phase.rank > phase.rank]

    patched.setattr(StreamProgress, "on_acknowledged", acknowledged)


@bug("BarrierOrder")
def heartbeat_acks_unsent_orders(patched: pytest.MonkeyPatch) -> None:
    """A heartbeat acknowledges orders that have not left the process."""

    def heartbeat(stream: StreamProgress) -> None:
        stream.outstanding = []

    patched.setattr(StreamProgress, "on_heartbeat", heartbeat)


@bug("SlowHostIsolation")
def late_phases_are_cut_short(patched: pytest.MonkeyPatch) -> None:
    """A phase that starts late gets no extension of the round's deadline."""

    def deadline_ms(running: Round, settings: BarrierSettings) -> int:
        return running.budget_from_ms + settings.round_timeout_ms

    patched.setattr(Round, "deadline_ms", deadline_ms)
