"""Decides how much memory a host's activations may keep, in estimated bytes.

While less than 80% of every memory limit is in use, they may keep any amount. Above that, they get a budget. Python
reuses the memory of an evicted actor but rarely returns it, so high usage alone is no reason to evict more. Only each
further step of growth lowers the budget:

- If this process has grown while it activated actors, the estimates are too low, and the budget shrinks by a share.
- Otherwise the application or a neighbor has grown. Actors then give up as much as it took, but only while they hold
  enough of the limit for that to help.

The budget always includes a part of the memory that is still free, so that a few small actors are never evicted in
vain. They lose that protection only if their ordinary attributes, which no estimate covers, may be filling the memory.
"""

from collections.abc import Callable, Iterable, Sequence
from math import inf

from attrs import define

from callboard.util.logs import get_logger
from callboard.util.memory import MemoryUsage

log = get_logger(__name__)

THRESHOLD = 0.8
"""The share of a limit at which a shortage begins."""
CRITICAL = 0.9
"""The share of a limit above which a step of this process's growth halves the budget. Below, it takes a tenth."""
STEP = 0.01
"""The growth, as a share of the limit, that lowers the budget once."""
RELIEF = 0.05
"""If usage falls by this share of the limit, the budget is set again, as at the start of a shortage."""
SIGNIFICANT = 0.1
"""The growth of others evicts nothing from activations that hold less than this share of the limit."""
FREE_SHARE = 0.25
"""The share of the free memory that the budget always includes. Several workers under one limit each count on it."""


@define
class _Shortage:
    """The budget under one limit, for as long as its usage is above the threshold."""

    first: MemoryUsage
    """The usage when the shortage was noticed."""
    used: float
    """The highest total usage to which the budget has responded."""
    own: int
    """The same for this process's usage."""
    bytes_max: float = inf
    has_new: bool = False
    """Whether an actor was activated since the last step."""
    has_new_unmeasured: bool = False
    """Whether one of those has ordinary attributes."""

    def update(self, usage: MemoryUsage, held: int) -> None:
        """Lower the budget if usage has grown by a step. `held` is the estimate for all activations."""
        step = STEP * usage.limit
        has_grown = usage.own >= self.own + step
        if not has_grown and usage.used < self.used + step and self.bytes_max < inf:
            return
        least = FREE_SHARE * (usage.limit - usage.used)
        if has_grown and self.has_new:
            kept = min(held, self.bytes_max) * (0.9 if usage.used < CRITICAL * usage.limit else 0.5)
            if self.has_new_unmeasured and usage.own - self.first.own > (usage.limit - self.first.used) / 2:
                least = 0
        else:
            kept = max(held - max(usage.used - self.used, 0), min(held, SIGNIFICANT * usage.limit))
            least = min(least, self.bytes_max)
        self.bytes_max = max(min(kept, self.bytes_max), least)
        self.used = max(self.used, usage.used)
        if has_grown:
            self.own, self.has_new, self.has_new_unmeasured = usage.own, False, False


class MemoryBudget:
    """Follows the usage of each memory limit.

    Args:
        read_memory: Returns the limits with their usage. If it raises OSError, the budget stays as it is.

    Attributes:
        bytes_max: How many estimated bytes the activations may hold together.
        free_bytes: How far usage was from the nearest limit at the last update.
        has_grown: Whether the last update has found this process a step larger during a shortage.
    """

    def __init__(self, read_memory: Callable[[], Sequence[MemoryUsage]]) -> None:
        self._read_memory = read_memory
        self._shortages: dict[str, _Shortage] = {}
        self.bytes_max: float = inf
        self.free_bytes: float = inf
        self.has_grown = False
        self._limits: dict[str, int] | None = None

    @property
    def has_read_limits(self) -> bool:
        """Whether an update has succeeded."""
        return self._limits is not None

    def record_activation(self, *, is_measured: bool) -> None:
        """Record a new activation, and whether its estimate covers all that the actor holds."""
        for shortage in self._shortages.values():
            shortage.has_new = True
            shortage.has_new_unmeasured |= not is_measured

    def update(self, estimate: Callable[[], int]) -> None:
        """Read the usage, and adjust the budget. Only a shortage calls `estimate` for the bytes of all activations."""
        self.has_grown = False
        try:
            usages = self._read_memory()
        except OSError:
            return
        if (limits := {each.name: each.limit for each in usages}) != self._limits:
            self._limits = limits
            log.info("following memory limits", limits=_describe(sorted(usages, key=lambda each: each.limit)) or "none")
        held = estimate() if any(each.used >= THRESHOLD * each.limit for each in usages) else 0
        former, self._shortages = self._shortages, {}
        for usage in usages:
            if usage.used >= (threshold := THRESHOLD * usage.limit):
                shortage = former.get(usage.name)
                if shortage is None or shortage.first.limit != usage.limit:
                    shortage = _Shortage(usage, threshold, usage.own)
                elif usage.used <= shortage.used - RELIEF * usage.limit:
                    shortage = _Shortage(usage, usage.used, usage.own)
                own = shortage.own
                shortage.update(usage, held)
                self.has_grown |= shortage.own > own
                self._shortages[usage.name] = shortage
        self.bytes_max = min((each.bytes_max for each in self._shortages.values()), default=inf)
        self.free_bytes = min((each.limit - each.used for each in usages), default=inf)

    def describe(self) -> str:
        """Return the limits that are short, for the log."""
        return _describe(each.first for each in self._shortages.values())


def _describe(usages: Iterable[MemoryUsage]) -> str:
    return ", ".join(f"{each.name} ({each.limit >> 20} MiB)" for each in usages)
