"""Logs and remembers what blocks the event loop: the host does nothing else meanwhile, and renews no lease."""

from __future__ import annotations

import asyncio
import types
from collections import deque
from collections.abc import Awaitable, Callable, Generator
from typing import Any
from weakref import WeakKeyDictionary

from attrs import define, field, frozen

from callboard.core.hosts.leases import BLOCKED_MS
from callboard.host.actor.turn import Turn
from callboard.host.common.logs import get_logger
from callboard.system import Clock, System
from callboard.util.forks import end_forked

log = get_logger(__name__)

_ENDED = object()
STALLS_KEPT = 100
STALLS_KEPT_MS = 600_000
COMPUTING_SHARE = 0.1
"""A stall in which the process used this share of the time, or more, is one of code that computes. On a busy computer
such code gets no whole processor."""
CAUSES = {
    "turn": "a turn held the event loop",
    "computing": "code outside of turns computes in the event loop",
    "paused": "the process was frozen or got no processor, or code outside of turns waits in a blocking call",
}
"""The causes of stalls, and what each means."""


@frozen
class Stall:
    """An event loop stood still for `ms`, until `ended_ms`. `method`: TYPE.METHOD, if the cause is a turn. Else
    `cpu_ms` is the processor time that the loop used meanwhile."""

    ended_ms: int
    ms: int
    cause: str
    method: str = ""
    cpu_ms: int = 0


@define
class Stalls:
    """The stalls of one event loop: the newest ones, and the milliseconds of all by cause."""

    newest: deque[Stall] = field(factory=lambda: deque(maxlen=STALLS_KEPT))
    total_ms: dict[str, int] = field(factory=lambda: dict.fromkeys(CAUSES, 0))

    def add(self, stall: Stall) -> None:
        self.newest.append(stall)
        self.total_ms[stall.cause] += stall.ms


_of_loops: WeakKeyDictionary[asyncio.AbstractEventLoop, Stalls] = WeakKeyDictionary()


def get_loop_stalls() -> Stalls:
    """The stalls of the running event loop, which several hosts may share."""
    return _of_loops.setdefault(asyncio.get_running_loop(), Stalls())


def list_recent_stalls(now_ms: int) -> list[Stall]:
    """The running event loop's stalls within STALLS_KEPT_MS, the oldest first."""
    return [each for each in get_loop_stalls().newest if 0 <= now_ms - each.ended_ms < STALLS_KEPT_MS]


class StallDetector:
    """Notices stalls outside of turns by a timer of the host, and tells their causes apart by the processor time."""

    def __init__(self, system: System) -> None:
        self._system = system
        self._fired_ms: int | None = None
        self._used_ms = 0.0
        self._usual_share = 0.0
        """Of a processor, between the last two timers that were on time."""

    def record_tick(self, due_ms: int, host: str) -> None:
        """Log and remember a stall if the timer fired BLOCKED_MS late or later, and no turn was the cause."""
        now_ms, total_ms = self._system.clock.now_ms(), 1000 * self._system.cpu_s()
        before_ms, used_ms = self._fired_ms, total_ms - self._used_ms
        self._fired_ms, self._used_ms = now_ms, total_ms
        if before_ms is None:
            return
        late_ms = now_ms - due_ms
        if late_ms < BLOCKED_MS:
            self._usual_share = used_ms / max(1, now_ms - before_ms)
            return
        stalls = get_loop_stalls()
        if stalls.newest and stalls.newest[-1].cause == "turn" and stalls.newest[-1].ended_ms > due_ms:
            return
        used_ms = min(late_ms, max(0.0, used_ms - self._usual_share * (due_ms - before_ms)))
        cause = "computing" if used_ms >= COMPUTING_SHARE * late_ms else "paused"
        stalls.add(Stall(now_ms, late_ms, cause, cpu_ms=round(used_ms)))
        log.warning(
            "the event loop stood still",
            host=host,
            at_least_seconds=round(late_ms / 1000, 1),  # the stall may have begun before the timer was due
            cpu_seconds=round(used_ms / 1000, 1),
            times_in_10_minutes=len(list_recent_stalls(now_ms)),
            cause=CAUSES[cause],
        )


@types.coroutine
def monitor_stalls(
    work: Awaitable[None],
    turn: Turn,
    now_ms: int,
    clock: Clock,
    *,
    waits: Callable[[Turn], None],
    ran: Callable[[Turn, int, bool], None],
) -> Generator[Any, Any, None]:
    """Await `work` of a turn, and log it if it runs for BLOCKED_MS or longer between two waits. Calls `waits` each time
    that the work begins to wait for something. `now_ms`: the present time, by `clock`. Calls `ran` with the
    milliseconds of each step that took any, and whether the work had waited before."""
    steps: Any = work.__await__()
    thrown: BaseException | None = None
    resumed = False
    while True:
        try:  # `next` spares most turns the cost of a StopIteration
            waits_for = next(steps, _ENDED) if thrown is None else steps.throw(thrown)
        except StopIteration:
            return
        finally:
            end_forked()
            turn.stepped_ms = clock.now_ms()
            if turn.stepped_ms > now_ms:
                ran(turn, turn.stepped_ms - now_ms, resumed)
            if turn.stepped_ms - now_ms >= BLOCKED_MS:
                method = f"{turn.key.actor_type}.{turn.method}"
                get_loop_stalls().add(Stall(turn.stepped_ms, turn.stepped_ms - now_ms, "turn", method))
                text = "a turn held the event loop, so that its host did nothing else (asyncio.to_thread avoids that)"
                log.warning(text, turn=turn.name, ms=turn.stepped_ms - now_ms)
        if waits_for is _ENDED:
            return
        waits(turn)
        try:
            thrown = yield waits_for  # asyncio sends None
        except BaseException as error:  # noqa: BLE001  # also a cancellation goes on into the work
            thrown = error
        now_ms, resumed = clock.now_ms(), True
