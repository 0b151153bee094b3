"""An open-loop load generator: calls arrive on schedule, whether or not earlier ones have completed.

It uses only the event loop's clock, so tests run it on virtual time.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence

from attrs import define, field

from callboard.host import CallError

TICK_S = 0.002


@define
class Phase:
    """A period of Poisson arrivals at `rate` calls per second, and the outcomes of those calls."""

    rate: float
    seconds: float
    began_s: float = 0.0
    rejected: int = 0
    unknown: int = 0
    completed: int = 0
    """Calls that succeeded before the phase ended. A backlog that is served afterwards is no goodput."""
    latencies_s: list[float] = field(factory=list)
    """Latencies of successful calls, measured from their scheduled time to avoid coordinated omission."""
    lags_s: list[float] = field(factory=list)
    """How long after its scheduled time each call was made."""

    @property
    def goodput(self) -> float:
        """Successful calls per second."""
        return self.completed / self.seconds

    @property
    def unknown_share(self) -> float:
        """The fraction of calls that failed and may have run."""
        return self.unknown / max(1, len(self.lags_s))


def compute_p99(values: Sequence[float]) -> float:
    """Return the 99th percentile, or infinity if there are no values."""
    return sorted(values)[len(values) * 99 // 100] if values else float("inf")


async def offer_load(calls: Sequence[Callable[[], Awaitable[object]]], *phases: Phase) -> None:
    """Run the phases back to back, choosing each call at random, and wait for all outcomes."""
    now, chance = asyncio.get_running_loop().time, random.Random(1)

    async def call(phase: Phase, due_s: float) -> None:
        phase.lags_s.append(now() - due_s)
        try:
            await chance.choice(calls)()
        except CallError as error:
            phase.rejected += error.definite
            phase.unknown += not error.definite
        else:
            phase.latencies_s.append(now() - due_s)
            phase.completed += now() <= phase.began_s + phase.seconds

    async with asyncio.TaskGroup() as tasks:
        due_s = now()
        for phase in phases:
            phase.began_s = due_s
            while due_s < phase.began_s + phase.seconds:
                if due_s > now():
                    await asyncio.sleep(max(TICK_S, due_s - now()))
                tasks.create_task(call(phase, due_s))
                due_s += chance.expovariate(phase.rate)
