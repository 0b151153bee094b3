"""Gathers traces for each specification from runs of the simulator and of real processes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from attrs import define, field, frozen

from callboard.core.state.versions import Policy
from harness.conformance import barrier, clients, eventual, exclusive, leases, membership, raft, runs, specs
from harness.conformance.simulation import Recording
from harness.conformance.tracelines import NotProjectableError, Record
from harness.modelcheck.traces import Trace, TraceSpec

PROJECTIONS_PER_RUN = 3


@define
class TraceSet:
    """Traces of several runs, and how many projections the specification has no words for, by reason."""

    runs: int = 0
    traces: list[Trace] = field(factory=list)
    left_out: Counter[str] = field(factory=Counter)
    not_checked: int = 0
    """Projections beyond the number that was asked for."""


Projection = Callable[[str], Trace]
"""Makes one trace of a run, with this label. Raises NotProjectableError."""


@frozen
class Subject:
    """One specification: how its traces are judged, which runs of the simulator give them, and the projections of a
    run, of which those with the most to tell come first."""

    spec: TraceSpec
    run: Callable[[int], Recording]
    projections: Callable[[list[Record]], Iterable[Projection]]

    def simulate(self, seeds: Iterable[int], count: int) -> TraceSet:
        """Simulate seeds, and project each run to traces. Raises AssertionError if the simulator finds a violation."""
        found = TraceSet()
        for seed in seeds:
            recording = self.run(seed)
            if recording.violated:
                raise AssertionError(f"seed {seed} violated {recording.violated}")
            self.project(recording.records, f"seed {seed}", count, found)
        return found

    def project(self, records: list[Record], label: str, count: int, into: TraceSet) -> None:
        """Project one run to `count` traces of one specification, or to fewer if there are no more."""
        into.runs += 1
        wanted = len(into.traces) + count
        for projection in self.projections(records):
            if len(into.traces) == wanted:
                into.not_checked += 1
                continue
            try:
                trace = projection(label)
            except NotProjectableError as error:
                into.left_out[str(error)] += 1
                continue
            if trace.lines:
                into.traces.append(trace)


def _project_slots(records: list[Record]) -> Iterable[Projection]:
    for record in records:
        if record["event"] == "CreateNamespace" and record["policy"] == Policy.EXCLUSIVE.value:
            namespace = record["namespace"]
            for slot in exclusive.list_projections(records, namespace):
                yield partial(exclusive.project, records, namespace, *slot)


def _project_incarnations(records: list[Record]) -> Iterable[Projection]:
    return (partial(leases.project, records, who) for who in leases.list_incarnations(records))


SUBJECTS: dict[str, Subject] = {
    "ExclusiveHandoff": Subject(specs.EXCLUSIVE, runs.record_exclusive, _project_slots),
    "Leases": Subject(specs.LEASES, runs.record_leases, _project_incarnations),
    "Membership": Subject(
        specs.MEMBERSHIP,
        runs.record_membership,
        lambda records: [partial(membership.project, records, clients.NAMESPACE)],
    ),
    "EventualDissemination": Subject(
        specs.EVENTUAL, runs.record_eventual, lambda records: [partial(eventual.project, records)]
    ),
    "BarrierDissemination": Subject(
        specs.BARRIER, runs.record_barrier, lambda records: [partial(barrier.project, records)]
    ),
    "RaftMembership": Subject(specs.RAFT, runs.record_raft, lambda records: [partial(raft.project, records)]),
}
OF_PROCESSES = ("ExclusiveHandoff",)
"""Of these real processes give traces too. The others need true time, sidecars, clients of the log, another policy."""


def count_actions(traces: Sequence[Trace]) -> Counter[str]:
    """How often each action is in the traces."""
    return Counter(line["name"] for trace in traces for line in trace.lines)
