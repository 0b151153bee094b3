"""Detects, logs and records event loop stalls, during which the host cannot serve calls or renew its lease.

This is for operators. No drain or rejection depends on a stall or its cause.
"""

import asyncio
from collections import deque
from weakref import WeakKeyDictionary

from attrs import define, field, frozen

from callboard.core.hosts.leases import BLOCKED_MS
from callboard.system import Clock, System, SystemClock
from callboard.util.gc_pauses import measure_gc_ms, track_gc_pauses
from callboard.util.log_throttle import RejectionThrottle
from callboard.util.logs import get_logger

log = get_logger(__name__)

BLOCKING_MS = BLOCKED_MS // 2
"""Code that holds the event loop for this long is named in a warning, well before it can endanger the lease."""
STALLS_KEPT = 100
STALLS_KEPT_MS = 600_000
COMPUTING_SHARE = 0.1
"""The CPU share at which a stall counts as computation. It is low because a busy machine may not spare a full core."""
CAUSES = {
    "turn": "a turn held the event loop",
    "computing": "CPU-bound code outside of turns blocked the event loop",
    "gc": "garbage collection paused the process",
    "paused": "the process was frozen or starved of CPU, or code outside of turns made a blocking call",
}
"""The causes of stalls, and what each means."""


@frozen
class Stall:
    """An event loop stall that lasted `ms` and ended at `ended_ms`.

    Attributes:
        method: TYPE.METHOD, if a turn caused the stall.
        cpu_ms: Otherwise, the CPU time used during the stall.
    """

    ended_ms: int
    ms: int
    cause: str
    method: str = ""
    cpu_ms: int = 0


@define
class Stalls:
    """One event loop's most recent stalls, and its total stall time by cause."""

    newest: deque[Stall] = field(factory=lambda: deque(maxlen=STALLS_KEPT))
    total_ms: dict[str, int] = field(factory=lambda: dict.fromkeys(CAUSES, 0))
    _warnings: RejectionThrottle = field(factory=RejectionThrottle)

    def warn_of_blocking(self, what: str, name: str, **details: object) -> None:
        """Log that code has blocked the event loop, at most once a minute for each `name`."""
        if self._warnings.is_due(name, "", asyncio.get_running_loop().time()):
            text = f"{what} held the event loop and blocked its host; move blocking work to asyncio.to_thread"
            log.warning(text, **details)

    def add(self, stall: Stall) -> None:
        """Record a stall."""
        self.newest.append(stall)
        self.total_ms[stall.cause] += stall.ms


_stalls_by_loop: WeakKeyDictionary[asyncio.AbstractEventLoop, Stalls] = WeakKeyDictionary()


def get_loop_stalls() -> Stalls:
    """Return the stalls of the running event loop, which several hosts may share."""
    return _stalls_by_loop.setdefault(asyncio.get_running_loop(), Stalls())


def list_recent_stalls(now_ms: int) -> list[Stall]:
    """Return the running event loop's stalls from the last STALLS_KEPT_MS, oldest first."""
    return [each for each in get_loop_stalls().newest if 0 <= now_ms - each.ended_ms < STALLS_KEPT_MS]


def is_gc_pause(clock: Clock, stall_ms: int) -> bool:
    """Return whether garbage collection took most of the stall that just ended. It takes no virtual time."""
    return isinstance(clock, SystemClock) and measure_gc_ms(stall_ms) > stall_ms / 2


class StallDetector:
    """Detects stalls outside turns from late timers, and classifies them by CPU time."""

    def __init__(self, system: System) -> None:
        track_gc_pauses()
        self._system = system
        self._fired_ms: int | None = None
        self._used_ms = 0.0
        self._usual_share = 0.0
        """CPU utilization during the last interval whose timer fired on time."""

    def record_tick(self, due_ms: int, host: str) -> None:
        """Record a stall if the timer fired at least BLOCKED_MS late and no turn caused it."""
        now_ms = self._system.clock.now_ms()
        total_ms = 1000 * self._system.cpu_s()
        before_ms, used_ms = self._fired_ms, total_ms - self._used_ms
        self._fired_ms, self._used_ms = now_ms, total_ms
        if before_ms is None:
            return
        late_ms = now_ms - due_ms
        if late_ms < BLOCKED_MS:
            self._usual_share = used_ms / max(1, now_ms - before_ms)
            return
        stalls = get_loop_stalls()
        if stalls.newest and stalls.newest[-1].cause in ("turn", "gc") and stalls.newest[-1].ended_ms > due_ms:
            return
        used_ms = min(late_ms, max(0.0, used_ms - self._usual_share * (due_ms - before_ms)))
        cause = "computing" if used_ms >= COMPUTING_SHARE * late_ms else "paused"
        if is_gc_pause(self._system.clock, late_ms):
            cause = "gc"
        stalls.add(Stall(now_ms, late_ms, cause, cpu_ms=round(used_ms)))
        log.warning(
            "the event loop stalled",
            host=host,
            at_least_seconds=round(late_ms / 1000, 1),  # the stall may have begun before the timer was due
            cpu_seconds=round(used_ms / 1000, 1),
            times_in_10_minutes=len(list_recent_stalls(now_ms)),
            cause=CAUSES[cause],
        )
