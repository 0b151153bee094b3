"""Measures the CPU time of actors, for `callboard.placement.usage`.

An actor's CPU time is the time for which its turns hold the event loop. Admission control already measures that, in
whole milliseconds, so short turns are sampled: each tick of the clock is charged to the step during which it fell.
"""

from collections import defaultdict
from collections.abc import Mapping

from callboard.host.stores.base import ActorKey
from callboard.placement.usage import WINDOW_MS

_Actor = tuple[str, str]


class CpuMeter:
    """Counts CPU time by actor."""

    def __init__(self) -> None:
        self._used_ms: defaultdict[_Actor, int] = defaultdict(int)

    def record(self, key: ActorKey, cpu_ms: int) -> None:
        """Charge a step of a turn to its actor."""
        # A window has at most one actor for each millisecond, but it only ends at a renewal, which may never come.
        if len(self._used_ms) < 2 * WINDOW_MS:
            self._used_ms[key.actor_type, key.actor_id] += cpu_ms

    def take(self) -> Mapping[_Actor, int]:
        """Return the milliseconds that each actor has used since the last call."""
        used_ms, self._used_ms = self._used_ms, defaultdict(int)
        return used_ms
