"""Measures the recovery cost (effort) of each fault, and compares a campaign's medians with a baseline.

Retries and reconnects mask many bugs, which then violate no property and show up only as extra effort.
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
"""Fixed tolerance per measure.

With `FAULTS_MIN` samples, two medians may differ by the lower one plus this tolerance. Like a median's standard error,
the margin shrinks with the square root of the sample size.
"""
AFTER_MS = 2000
"""How long measurement continues after a fault ends."""
FAULTS_MIN = 20
"""Minimum sample size for a comparison. Smaller samples depend too much on overlapping faults."""

Effort: TypeAlias = dict[str, int]
"""Cost by measure, from a fault's start until `AFTER_MS` after its end. Lacks `TABLE` if no table was committed."""
Medians: TypeAlias = Mapping[str, Mapping[str, tuple[int, int]]]
"""(median, sample size) by fault kind and measure."""


@define(eq=False)
class Meter:
    """Measures the effort of the faults of one run."""

    world: World
    _measured: list[tuple[str, Effort, float, float]] = field(init=False, factory=list)
    """The kind, counts, start and end of each measurement."""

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
    """Return the median effort by fault kind and measure."""
    values: defaultdict[tuple[str, str], list[int]] = defaultdict(list)
    for kind, effort in efforts:
        for measure, value in effort.items():
            values[kind, measure].append(value)
    return {
        kind: {measure: (median_low(each), len(each)) for measure in SLACK if (each := values[kind, measure])}
        for kind in sorted({kind for kind, _ in values})
    }


def iter_effort_rows(effort: Medians, beside: Medians) -> Iterator[list[str]]:
    """Yield a row of medians for each fault kind, with the values from `beside` in parentheses."""
    for kind, own in effort.items():
        other = beside.get(kind, {})
        cells = (
            (f"{own[each][0]:,}" if each in own else "-") + (f" ({other[each][0]:,})" if each in other else "")
            for each in SLACK
        )
        yield [kind, *cells]


def compare(present: Medians, recorded: Medians) -> tuple[int, list[str]]:
    """Return the number of medians compared with the baseline, and a line for each that deviates too much."""
    count, far = 0, []
    for kind, measures in present.items():
        for measure, (now, faults) in measures.items():
            then, faults_then = recorded.get(kind, {}).get(measure, (0, 0))
            if min(faults, faults_then) >= FAULTS_MIN:
                count += 1
                margin = (min(now, then) + SLACK[measure]) * sqrt(FAULTS_MIN / min(faults, faults_then))
                if abs(now - then) > margin:
                    far.append(f"{kind}: {now} {measure}, baseline {then}")
    return count, far
