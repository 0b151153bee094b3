"""The host under load. It runs in its own process, or in the generator's for local calls."""

import asyncio
import sys
import time
from array import array
from bisect import bisect_left

from callboard.host import Actor, Host, HostSettings, MemoryStore, PostgresStore, method, persistent, run
from harness.cluster.processes import HOST

COMPUTE_MS = 2
WAIT_MS = 100
COMPUTE_AFTER_WAIT_MS = 20
_runs_s = array("d")
"""When each method ran, on the monotonic clock that all processes of a machine share."""


def _compute(cpu_ms: int) -> None:
    _runs_s.append(time.monotonic())
    until_s = time.thread_time() + cpu_ms / 1000
    while time.thread_time() < until_s:
        pass


class Worker(Actor):
    """Has one method for each bottleneck."""

    count = persistent(int)

    @method
    async def cpu(self) -> None:
        """Burn `COMPUTE_MS` of CPU time."""
        _compute(COMPUTE_MS)

    @method
    async def paced(self) -> None:
        """Wait, and then burn CPU time. The host can limit that only by spacing out the starts."""
        await asyncio.sleep(WAIT_MS / 1000)
        _compute(COMPUTE_AFTER_WAIT_MS)

    @method
    async def store(self) -> None:
        """Make a change that needs a store write."""
        _runs_s.append(time.monotonic())
        self.count += 1

    @method
    async def light(self) -> None:
        """Serve the light caller, which needs both the CPU and the store."""
        self.count += 1

    @method
    async def count_runs(self, since_s: float, until_s: float) -> int:
        """Return how many `cpu`, `paced` and `store` calls this host ran in the interval."""
        return bisect_left(_runs_s, until_s) - bisect_left(_runs_s, since_s)


def create_host(cluster: str, metrics: str, dsn: str) -> Host:
    """Return a host with default limits. Without `dsn` it keeps state in memory."""
    store = PostgresStore(dsn, connections_max=2) if dsn else MemoryStore()
    settings = HostSettings(metrics=metrics)
    return Host(listen=f"{HOST}:0", cluster=cluster, actors=[Worker], store=store, settings=settings)


async def serve() -> None:
    """Serve until the process is killed."""
    async with create_host(*sys.argv[1:]):
        await asyncio.Event().wait()


if __name__ == "__main__":
    run(serve())
