"""The demo's last event: three processes of the counter example share shards through agents, and one is killed."""

import asyncio
import os
import signal
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from itertools import pairwise
from pathlib import Path
from random import Random

from attrs import define, frozen

from harness.checkers.history import Recorder
from harness.checkers.processes import MS
from harness.checkers.shards import Ack, find_overlaps, group_tenures, list_acks
from harness.cluster.agents import COUNTER, COUNTER_SHARDS, AgentProcess
from harness.cluster.hosts import child
from harness.cluster.processes import DEADLINE_S, HOST, PortLease, Process, ProcessError, kill_all, wait_until
from harness.workloads.probes import Prober, UnservedError

NAMES = ("counter-1", "counter-2", "counter-3")
PERIOD_S = 0.05
STEADY_S = 1.0


@frozen
class Crash:
    """What the probes saw when a service was killed. The pause includes up to one period of the probes."""

    moved: int
    pause_ms: int
    overlaps: int
    probes: int


@define(eq=False)
class Counters:
    """Agents that each run the Python counter."""

    addresses: dict[Process, str]

    def start(self) -> None:
        """Start the agents. A new namespace grants its first shard only after one lease, so call this early."""
        for agent in self.addresses:
            agent.start()

    async def kill_one(self) -> Crash:
        """Kill the last service while all are probed, and wait until the others serve its shards.

        Returns:
            What the probes saw.

        Raises:
            ProcessError: The services did not serve before the crash.
            TimeoutError: The shards were not served again.
        """
        recorder, (*_, victim) = Recorder(), self.addresses
        prober = Prober(self.addresses, COUNTER_SHARDS, recorder, Random(1), PERIOD_S)
        async with prober.keep_probing():
            try:
                await prober.wait_served(DEADLINE_S)
            except UnservedError as error:
                raise ProcessError("\n".join([str(error), *(each.log_tail() for each in self.addresses)])) from None
            await asyncio.sleep(STEADY_S)
            os.kill(child(victim.pid), signal.SIGKILL)
            killed_ns, shards = time.monotonic_ns(), range(COUNTER_SHARDS)
            await wait_until(lambda: all(prober.has_served(each, killed_ns) for each in shards), what="all shards")
            await asyncio.sleep(STEADY_S)
        return measure_crash(list_acks(recorder.history()), victim.name)


def measure_crash(acks: Sequence[Ack], victim: str) -> Crash:
    """Count the shards that left `victim`, and find the longest time between two owners of one of them."""
    pauses_ms = [
        (later[0].received_ns - earlier[-1].received_ns) // MS
        for tenures in group_tenures(acks).values()
        for earlier, later in pairwise(tenures)
        if earlier[0].service == victim
    ]
    return Crash(len(pauses_ms), max(pauses_ms, default=0), len(find_overlaps(acks)), len(acks))


@asynccontextmanager
async def open_counters(directory: Path, cluster: str) -> AsyncIterator[Counters]:
    """Yield the unstarted agents of three counters, and kill them afterwards. A counter ends with its agent."""
    lease, command, addresses = PortLease(len(NAMES)), (sys.executable, str(COUNTER / "counter.py")), {}
    for name, port in zip(NAMES, lease.ports, strict=True):
        options = {"shards": COUNTER_SHARDS, "advertise": f"{HOST}:{port}"}
        agent: Process = AgentProcess(name, directory, options, {"CALLBOARD_ADDRESS": cluster}, command)
        addresses[agent] = f"{HOST}:{port}"
    try:
        yield Counters(addresses)
    finally:
        kill_all(addresses)
        lease.release()
