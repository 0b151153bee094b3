"""Measurements and their targets."""

import math
from collections.abc import Sequence

from attrs import Factory, define

from harness.simulation.matrix.cells import Cell, Group

HOSTS = 6
EVICTIONS_MAX = HOSTS // 3
STEP_DOWNS_MAX = 3
"""When all replicas share a fault, each may try to lead once."""
SHARE_MAX = 2 / HOSTS
UNDISTURBED_PERCENT = 95
"""Percentage of runs with one failed replica that must cancel no turn."""


@define
class Measurement:
    """The result of one run.

    Attributes:
        errors: Safety violations, and faults that had no effect.
        served_s: Seconds from `Cell.origin_s` until all actors stay served; infinite if they never do.
        latency_s: The 99th percentile of `Call.delay_s` after the recovery, for the class of caller with the highest.
        worst_class: See `find_worst_class`. It covers the whole run.
        cancelled_turns: On hosts without a fault.
        step_downs: New epochs that began although the former leader had neither crashed nor been stopped.
        drains: Members that were left without slots although no operator asked for that.
        evictions: Hosts that lost their membership, except for one with a permanent fault.
        largest_share: The largest fraction of the slots that one host owned at any time.
        effects: See `Nemesis.run`.
    """

    cell: Cell
    seed: int
    errors: list[str] = Factory(list)
    served_s: float = math.inf
    latency_s: float = math.inf
    worst_class: tuple[float, str] = (1, "")
    calls: int = 0
    failed_calls: int = 0
    cancelled_turns: int = 0
    step_downs: int = 0
    drains: int = 0
    evictions: int = 0
    moved_slots: int = 0
    largest_share: float = 0
    effects: int = 0
    cpu_s: float = 0

    def list_misses(self) -> list[str]:
        """Describe the errors of the run, or else the targets that it missed."""
        if self.errors:
            return self.errors
        misses = [
            f"{name.replace('_', ' ')}: {count}" for name in self.cell.forbidden if (count := getattr(self, name))
        ]
        if self.served_s > self.cell.target_s:
            misses.append(f"served: {format_seconds(self.served_s)}")
        if self.step_downs > STEP_DOWNS_MAX:
            misses.append(f"step downs: {self.step_downs}")
        if self.cell.group is Group.TEMPORARY:
            if self.evictions > EVICTIONS_MAX:
                misses.append(f"evictions: {self.evictions}")
            if self.largest_share > SHARE_MAX:
                misses.append(f"slots on one host: {self.largest_share:.0%}")
        return misses


def format_seconds(served_s: float) -> str:
    """Format a recovery time."""
    return "never" if math.isinf(served_s) else f"{served_s:.1f} s"


def count_undisturbed(runs: Sequence[Measurement]) -> tuple[int, int]:
    """Return how many runs with one failed replica cancelled no turn, and how many such runs there are."""
    cancelled = [run.cancelled_turns for run in runs if run.cell.has_one_failed_replica]
    return cancelled.count(0), len(cancelled)


def is_acceptable(runs: Sequence[Measurement]) -> bool:
    """Return whether there is no error, only slow or flapping cells miss a target, and few runs cancelled turns."""
    undisturbed, total = count_undisturbed(runs)
    has_failed = any(run.errors or (run.cell.is_outright and run.list_misses()) for run in runs)
    return not has_failed and 100 * undisturbed >= UNDISTURBED_PERCENT * total
