"""A host's counters and measurements of its actors' turns."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from itertools import accumulate

from attrs import define, field

BOUNDS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 60.0, 600.0)
"""The upper bounds of the buckets of a histogram."""


@define
class Histogram:
    """A histogram of times in seconds."""

    counts: list[int] = field(factory=lambda: [0] * (len(BOUNDS_S) + 1))
    total_s: float = 0.0

    def add(self, seconds: float) -> None:
        self.counts[bisect_left(BOUNDS_S, seconds)] += 1
        self.total_s += seconds

    def list_buckets(self) -> list[tuple[str, float]]:
        """Upper bounds, and how many times are not above each."""
        return list(zip((*map(str, BOUNDS_S), "+Inf"), map(float, accumulate(self.counts)), strict=True))


@define
class MethodStats:
    """Turns of one method: how long they ran, and how many raised."""

    runs: Histogram = field(factory=Histogram)
    failed: int = 0


@define
class TypeStats:
    """Actors of one type. `active`: now. `waiting`: calls, timers and reminders that wait for their turn now. `waits`:
    how long those that had to wait did. `methods`: by name; those of timers and reminders are "timer" and "reminder".
    """

    active: int = 0
    waiting: int = 0
    waits: Histogram = field(factory=Histogram)
    methods: defaultdict[str, MethodStats] = field(factory=lambda: defaultdict(MethodStats))


@define
class CallStats:
    """Counts of one client since its start. `healed`: calls that a host redirected to the owner, because the table here
    was older."""

    local: int = 0
    remote: int = 0
    retried: int = 0
    healed: int = 0
    unanswered: int = 0
    """Calls that failed because no host served them until their deadline, or because their host's reply never came."""
