"""Measures what each fault costs a cluster, and compares the medians of a campaign with a baseline.

Hosts, routers and replicas repair by themselves most of what a bug loses, so that no property breaks. Then only the
effort shows the bug.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from math import sqrt
from statistics import median_low
from typing import TYPE_CHECKING, TypeAlias

from attrs import define, field

if TYPE_CHECKING:
    from harness.simulation.plan import Fault
    from harness.simulation.world import World

RETRIED, CONNECTIONS, BYTES, TABLE = (
    "calls tried again",
    "connections",
    "bytes at replicas",
    "ms until a table is everywhere",
)
SLACK = {RETRIED: 20, CONNECTIONS: 10, BYTES: 5000, TABLE: 1000}
"""The measures. Two medians of `FAULTS_MIN` faults are far from each other if they differ by more than the lower one
plus this. For more faults this margin shrinks as the error of a median does: by the root of their number."""
AFTER_MS = 2000
"""So long after its end a fault's effort is still counted."""
FAULTS_MIN = 20
"""The median of fewer faults is not compared: it depends too much on the other faults of their runs."""

Effort: TypeAlias = dict[str, int]
"""What a cluster did from the beginning of one fault until `AFTER_MS` after its end, by measure. It has no `TABLE` if
no table was committed meanwhile."""
Medians: TypeAlias = Mapping[str, Mapping[str, tuple[int, int]]]
"""By kind of fault and by measure: the median, and of how many faults."""


@define(eq=False)
class Meter:
    """Measures the effort of the faults of one run."""

    world: World
    _measured: list[tuple[str, Effort, float, float]] = field(init=False, factory=list)
    """The kind of each fault, its counts, and from when to when they were taken."""

    def begin(self, fault: Fault) -> None:
        """Measure the effort of a fault that begins now."""
        before, begun_s = self._read_counts(), self.world.now_s()

        def end() -> None:
            counts = {measure: count - before[measure] for measure, count in self._read_counts().items()}
            self._measured.append((fault.kind, counts, begun_s, self.world.now_s()))

        self.world.loop.call_later((fault.for_ms + AFTER_MS) / 1000, end)

    def _read_counts(self) -> Effort:
        network = self.world.network
        return {RETRIED: self.world.count_retries(), CONNECTIONS: network.dialled.total(), BYTES: network.replica_bytes}

    def list_efforts(self) -> list[tuple[str, Effort]]:
        """Return the kind and the effort of each fault."""
        found = []
        for kind, counts, begun_s, ended_s in self._measured:
            late_ms = [each.late_ms for each in self.world.tables.values() if begun_s <= each.committed_s <= ended_s]
            found.append((kind, counts | {TABLE: round(max(late_ms))} if late_ms else counts))
        return found


def compute_medians(efforts: Iterable[tuple[str, Effort]]) -> Medians:
    """Return the medians of the efforts of faults."""
    values: defaultdict[tuple[str, str], list[int]] = defaultdict(list)
    for kind, effort in efforts:
        for measure, value in effort.items():
            values[kind, measure].append(value)
    return {
        kind: {measure: (median_low(each), len(each)) for measure in SLACK if (each := values[kind, measure])}
        for kind in sorted({kind for kind, _ in values})
    }


def effort_rows(effort: Medians, beside: Medians) -> Iterator[list[str]]:
    """Yield a row for each kind of fault: its name, and its medians in the order of `SLACK`, each with that of another
    campaign in brackets."""
    for kind, own in effort.items():
        other = beside.get(kind, {})
        cells = (
            (f"{own[each][0]:,}" if each in own else "-") + (f" ({other[each][0]:,})" if each in other else "")
            for each in SLACK
        )
        yield [kind, *cells]


def compare(present: Medians, recorded: Medians) -> tuple[int, list[str]]:
    """Return how many medians could be compared with the recorded ones, and a line for each that is far from it."""
    count, far = 0, []
    for kind, measures in present.items():
        for measure, (now, faults) in measures.items():
            then, faults_then = recorded.get(kind, {}).get(measure, (0, 0))
            if min(faults, faults_then) >= FAULTS_MIN:
                count += 1
                margin = (min(now, then) + SLACK[measure]) * sqrt(FAULTS_MIN / min(faults, faults_then))
                if abs(now - then) > margin:
                    far.append(f"{kind}: {now} {measure}, recorded were {then}")
    return count, far
