"""Four workers on one placement service, and the events that move their shards."""

import os
import signal
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import reduce
from operator import or_

from attrs import Factory, define

from harness.benchmarks.shards.timeline import SHARDS, Belief, Cost, iter_spans, measure_cost, parse_beliefs
from harness.cluster.agents import AgentProcess
from harness.cluster.hosts import child
from harness.cluster.processes import Process, wait_until
from harness.faults.links import Link, apply_to_links

QUIET_NS = 600_000_000
"""An event is over when no shard has moved for this long."""
SETTLE_DEADLINE_S = 90.0


@define(eq=False)
class Worker:
    """A worker's process, or its agent, and the link to its placement service."""

    process: Process
    link: Link
    absences: list[tuple[int, int]] = Factory(list)
    """The times in which it was frozen."""
    _beliefs: list[Belief] = Factory(list)
    _read_bytes: int = 0

    def read_beliefs(self) -> list[Belief]:
        """Return what all of its processes have logged."""
        with self.process.log_path.open("rb") as log:  # only what is new, to leave the CPU to the measured processes
            log.seek(self._read_bytes)
            lines = b"".join(log.read().rpartition(b"\n")[:2])
        self._read_bytes += len(lines)
        self._beliefs += parse_beliefs(lines.decode(errors="replace"))
        return self._beliefs

    def list_pids(self) -> list[int]:
        """Return the id of the worker's process, and then that of its agent, if it has one."""
        own = self.process.pid
        return [child(own), own] if isinstance(self.process, AgentProcess) else [own]

    def record_death(self) -> None:
        """End the process's last belief now."""
        with self.process.log_path.open("a") as log:
            log.write(f"\nserve {time.monotonic_ns()} 0 0\n")


@define(eq=False)
class Fleet:
    """The workers of one side. Each event begins and ends with all shards served."""

    workers: Sequence[Worker]

    async def settle(self, *absent: Worker) -> None:
        """Wait until the other workers serve all shards, each some, and no shard has moved for a while."""
        present, since_ns = [each for each in self.workers if each not in absent], time.monotonic_ns()
        masks: list[int] = []

        def is_quiet() -> bool:
            nonlocal masks, since_ns
            now_ns, latest = time.monotonic_ns(), [each.read_beliefs()[-1:] for each in present]
            current = [last[0].mask if last and last[0].until_ns > now_ns else 0 for last in latest]
            if current != masks or not all(current) or reduce(or_, current) != (1 << SHARDS) - 1:
                masks, since_ns = current, now_ns
            return now_ns - since_ns > QUIET_NS

        await wait_until(is_quiet, deadline_s=SETTLE_DEADLINE_S, what=f"{present[0].process.name} and its peers serve")

    async def measure(self, event: Callable[[], Awaitable[None]]) -> Cost:
        """Run an event, and return its cost."""
        first_ns = time.monotonic_ns()
        await event()
        last_ns = time.monotonic_ns()
        spans = (iter_spans(each.process.name, each.read_beliefs(), each.absences) for each in self.workers)
        return measure_cost((span for each in spans for span in each), first_ns, last_ns)

    async def join(self, worker: Worker) -> None:
        """Start a worker that has stopped."""
        await worker.process.start_again()
        await self.settle()

    async def stop(self, worker: Worker) -> None:
        """Stop a worker with SIGTERM."""
        await worker.process.stop()
        await self.settle(worker)

    async def restart_all(self) -> None:
        """Stop and start each worker in turn."""
        for worker in self.workers:
            await self.stop(worker)
            await self.join(worker)

    async def crash(self, worker: Worker) -> None:
        """Kill a worker's process, but not its agent."""
        os.kill(worker.list_pids()[0], signal.SIGKILL)
        worker.process.wanted = False
        worker.record_death()
        await self.settle(worker)

    async def freeze(self, worker: Worker) -> None:
        """Freeze a worker and its agent until others have taken over, and wait until it has rejoined."""
        pids = worker.list_pids()
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        frozen_ns = time.monotonic_ns()
        try:
            await self.settle(worker)
        finally:
            worker.absences.append((frozen_ns, time.monotonic_ns()))
            for pid in pids:
                os.kill(pid, signal.SIGCONT)
        await self.settle()

    async def cut_off(self, worker: Worker) -> None:
        """Drop all data between a worker and its placement service until others have taken over."""
        await apply_to_links([worker.link], Link.silence)
        await self.settle(worker)
