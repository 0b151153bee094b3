"""Gathers traces for each specification from runs of the simulator and of real processes."""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from attrs import define, field, frozen

from callboard.core.state.versions import Policy
from harness.modelcheck.traces import Trace, TraceSpec
from harness.traces import (
    agent_runs,
    barrier,
    clients,
    eventual,
    exclusive,
    leases,
    lending,
    membership,
    message_runs,
    messages,
    raft,
    receipt_runs,
    receipts,
    retained,
    runs,
    specs,
    turn_runs,
    turns,
)
from harness.traces.simulation import Recording
from harness.traces.tracelines import NotProjectableError, Record

PROJECTIONS_PER_RUN = 3


@define
class TraceSet:
    """Traces from several runs. `left_out` counts, by reason, those that the specification cannot express."""

    runs: int = 0
    traces: list[Trace] = field(factory=list)
    left_out: Counter[str] = field(factory=Counter)
    not_checked: int = 0
    """The number of projections skipped because of the per-run limit."""


Projection = Callable[[str], Trace]
"""Builds one trace with the given label. Raises NotProjectableError."""


@frozen
class Subject:
    """A specification and the way to obtain its traces.

    Attributes:
        spec: The trace specification.
        run: Simulates one seed.
        projections: Lists a run's projections, busiest first.
    """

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
        """Add up to `count` traces from one run to `into`."""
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
            else:
                into.left_out["the trace has no steps"] += 1


def _list_exclusive(records: list[Record]) -> list[str]:
    created = (record for record in records if record["event"] == "CreateNamespace")
    return [record["namespace"] for record in created if record["policy"] == Policy.EXCLUSIVE.value]


def _project_slots(records: list[Record]) -> Iterable[Projection]:
    for namespace in _list_exclusive(records):
        for slot in exclusive.list_projections(records, namespace):
            yield partial(exclusive.project, records, namespace, *slot)


def _project_actors(records: list[Record]) -> Iterable[Projection]:
    for namespace in _list_exclusive(records):
        for actor in retained.list_actors(records, namespace):
            yield partial(retained.project, records, namespace, actor)


def _project_incarnations(records: list[Record]) -> Iterable[Projection]:
    return (partial(leases.project, records, who) for who in leases.list_incarnations(records))


def _project_shards(records: list[Record]) -> Iterable[Projection]:
    return (partial(lending.project, records, *place) for place in lending.list_projections(records))


SUBJECTS: dict[str, Subject] = {
    "ExclusiveHandoff": Subject(specs.EXCLUSIVE, runs.record_exclusive, _project_slots),
    "RetainedActors": Subject(specs.RETAINED, runs.record_retained, _project_actors),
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
    "OverlappingTurns": Subject(specs.TURNS, turn_runs.record_turns, lambda records: [partial(turns.project, records)]),
    "DurableMessages": Subject(
        specs.MESSAGES, message_runs.record_messages, lambda records: [partial(messages.project, records)]
    ),
    "Receipts": Subject(
        specs.RECEIPTS, receipt_runs.record_receipts, lambda records: [partial(receipts.project, records)]
    ),
    "LentLease": Subject(specs.LENDING, agent_runs.record_agents, _project_shards),
}
PROCESS_SPECS = ("ExclusiveHandoff", "RetainedActors")
"""Specifications that real processes can be checked against. The others need the simulator's clocks or workloads."""


def count_actions(traces: Sequence[Trace]) -> Counter[str]:
    """Count the occurrences of each action."""
    return Counter(line["name"] for trace in traces for line in trace.lines)
