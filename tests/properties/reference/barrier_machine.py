"""Compares the barrier protocol with `spec.model.barrier` after each event of a random walk.

The network also checks BarrierOrder, TableAgreement, TableMonotonic, SlowHostIsolation and Convergence.
"""

from __future__ import annotations

from random import Random

from attrs import define, field
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import rule

from callboard.core.dapr.events import (
    ACKNOWLEDGED_PHASE,
    BarrierSettings,
    BarrierTick,
    BatchCommitted,
    BatchFailed,
    CloseSidecar,
    Effect,
    Event,
    HostOperation,
    MessageReceived,
    OrderWritten,
    ProposeBatch,
    RoundFinished,
    SendOrder,
    SidecarReport,
    Started,
    StreamClosed,
    StreamOpened,
    TablesChanged,
)
from callboard.core.state.sidecar_records import SidecarMember, SidecarRecord
from harness.checkers.violation import PropertyViolation
from spec.model.barrier import BarrierOrder, Host, Leader, Output
from tests.core.dapr.barrier_network import BarrierNetwork
from tests.core.dapr.barrier_walk import walk
from tests.properties.reference.support import Disagreement, SideBySide, agree

WALK_STEPS = 400


def as_host(host: SidecarRecord | SidecarReport) -> Host:
    """As the model knows it."""
    return Host(host.name, host.app_id, host.actor_types)


def to_output(effect: Effect) -> Output:
    """Return the model's name for an effect."""
    match effect:
        case SendOrder(stream_id, phase, version):
            return "order", stream_id, phase.value, version
        case CloseSidecar(stream_id, status):
            return "close", stream_id, status
        case RoundFinished(version):
            return "finished", version
        case ProposeBatch(_, upserts, removals):
            names = frozenset(removal.name for removal in removals)
            return "propose", frozenset(as_host(host) for host in upserts), names


def in_order(outputs: list[Output]) -> list[Output]:
    """Orders to different streams have no order among themselves."""
    return sorted(outputs, key=lambda each: (str(each[0]) not in {"order", "close"}, str(each[0]), str(each[1:2])))


def blamed(outputs: list[Output], expected: list[Output], *, in_round: bool) -> str:
    """The property that a disagreement is about. `in_round`: by the model a round runs after the event."""
    more = [each for each in outputs if each not in expected]
    less = [each for each in expected if each not in outputs]
    kinds = {str(each[0]) for each in more or less}
    if "close" in kinds:
        return "SlowHostIsolation"
    if not more and "finished" in kinds:  # the machine still waits in its round, so nothing else begins either
        return "SlowHostIsolation"
    if "propose" in kinds:  # nothing begins while a round runs
        return "BarrierOrder" if more and in_round else "Convergence"
    if not more:  # the machine waits: somebody gets no table, or the round stands still
        return "Convergence" if any(each[2:3] == ("lock",) for each in less) else "SlowHostIsolation"
    meant = {each[:3]: each[3] for each in less if each[0] == "order"}
    older = any(int(str(each[3])) < int(str(meant.get(each[:3], 0))) for each in more if each[0] == "order")
    return "TableMonotonic" if older else "BarrierOrder"


@define(eq=False)
class ShadowedNetwork(BarrierNetwork):
    """The model hears every event that the machine hears."""

    model: Leader = field(init=False)
    orders: dict[int, list[tuple[str, int]]] = field(init=False, factory=dict)

    def observe(self, event: Event, effects: list[Effect]) -> None:
        self._tell(event)
        outputs, expected = in_order([to_output(effect) for effect in effects]), in_order(self.model.outputs)
        self.model.outputs = []
        if outputs != expected:
            text = f"after {event} the machine says {outputs}, the model {expected}"
            raise Disagreement(blamed(outputs, expected, in_round=self.model.round is not None), text)
        for each in outputs:
            if each[0] == "order":
                orders = self.orders.setdefault(int(str(each[1])), [])
                orders.append((str(each[2]), int(str(each[3]))))
                agree("BarrierOrder", BarrierOrder(orders), True)

    def finish_batch(self, how: str) -> None:
        """See `BarrierNetwork`. Whom to blame when several were refused is not the model's business."""
        several = self.batch is not None and len(self.batch.upserts) + len(self.batch.removals) > 1
        super().finish_batch("failed" if how == "refused" and several else how)

    def _tell(self, event: Event) -> None:
        if isinstance(event, Started):
            times = self.settings
            self.model = Leader(
                timeout=times.round_timeout_ms,
                phase_min=times.phase_ms_min,
                coalesce=times.coalesce_ms,
                calm=times.calm_ms,
                collect_max=times.collect_ms_max,
                grace=times.member_grace_ms,
                retry=times.retry_ms,
                version=event.version.wire,
                table=_table(event.members),
                now=self.now_ms,
            )
            return
        model = self.model
        model.now = self.now_ms
        match event:
            case StreamOpened(stream_id, report):
                model.on_open(stream_id, as_host(report), speaks=report.operation is not HostOperation.UNKNOWN)
            case MessageReceived(stream_id, report) if report.operation in ACKNOWLEDGED_PHASE:
                model.on_ack(stream_id, ACKNOWLEDGED_PHASE[report.operation].value, report.version or 0)
            case MessageReceived(stream_id, report):
                model.on_report(stream_id, as_host(report), speaks=report.operation is not HostOperation.UNKNOWN)
            case OrderWritten(stream_id, phase, version):
                model.on_sent(stream_id, phase.value, version)
            case StreamClosed(stream_id):
                model.on_close(stream_id)
            case BatchCommitted(_, version, members):
                model.on_commit(version.wire, _table(members))
            case BatchFailed(_, retry):
                model.on_failure(retry=retry)
            case TablesChanged(version, members):
                model.on_external_change(version.wire, _table(members))
            case BarrierTick():
                model.tick()


def _table(members: dict[str, SidecarMember] | object) -> dict[str, Host]:
    assert isinstance(members, dict)
    return {name: as_host(member.host) for name, member in members.items()}


class BarrierMachine(SideBySide):
    """Each example is one walk, at whose end the machine comes to rest, and so does the model."""

    @rule(seed=st.integers(0, 1 << 30), coalesce_ms=st.sampled_from((0, 100)), collect_ms_max=st.sampled_from((0, 300)))
    def walk(self, seed: int, coalesce_ms: int, collect_ms_max: int) -> None:
        """`coalesce_ms`, `collect_ms_max`: how long changes wait for others."""
        times = BarrierSettings(
            round_timeout_ms=2000,
            phase_ms_min=500,
            coalesce_ms=coalesce_ms,
            collect_ms_max=collect_ms_max,
            member_grace_ms=3000,
            retry_ms=100,
        )
        network = ShadowedNetwork(times)
        walk(network, Random(seed), WALK_STEPS)
        if not network.model.at_rest():
            raise PropertyViolation("Convergence", f"the machine rests, the model does not: {network.model}")


TestBarrier = BarrierMachine.TestCase
TestBarrier.settings = settings(stateful_step_count=1)
