"""The running cluster that nemeses act on."""

import asyncio
import random
import signal
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial

from attrs import define, field

from harness.checkers.history import Recorder
from harness.cluster.processes import Process, ProcessError, wait_until
from harness.faults.cluster import FaultCluster
from harness.faults.workload_host import LEAVE_TIMED_OUT
from harness.workloads.probes import Prober

LEADER_S = 8.0


@define(eq=False)
class World:
    """A running cluster, as faults see it."""

    cluster: FaultCluster
    recorder: Recorder
    random: random.Random
    busy: set[str] = field(factory=set)
    """Processes reserved by an active fault."""
    begun: set[tuple[str, str]] = field(factory=set)
    """The (kind, lane) of every fault that has hit a target so far."""
    healed_ns: int = 0
    """When the last fault began to heal."""
    prober: Prober | None = None
    """Probes the schedule's service, while that runs."""

    def __attrs_post_init__(self) -> None:
        for process in self.cluster.processes():
            process.listener = partial(self._note, process.name)

    async def stop(self, process: Process, *, is_last: bool = False) -> int:
        """Stop a process with SIGTERM, recording a crash or an unexplained leave timeout as an unexpected exit.

        Args:
            process: The process to stop.
            is_last: Whether this is the final shutdown, in which all hosts leave together and may time out.

        Returns:
            The exit code.
        """
        ran, code = process.alive, await process.stop()
        is_excused = code == LEAVE_TIMED_OUT and (is_last or self._may_hinder_leaves())
        if ran and code not in {0, -signal.SIGTERM} and not is_excused:
            self.recorder.note("process", name=process.name, what="exited", code=code, expected=False)
        return code

    def _may_hinder_leaves(self) -> bool:
        """Return whether a leave may time out because there is only one host or another fault has started.

        Healed faults count too, since an election or lease can outlast its fault.
        """
        return len(self.begun) > 1 or len(self.cluster.hosts) == 1

    def _note(self, name: str, what: str) -> None:
        self.recorder.note("process", name=name, what=what)

    async def pick(self, target: str, names: Iterable[str]) -> list[str]:
        """Resolve a target (all, one, majority, follower, or comma-separated names) against `names`."""
        among = list(names)
        match target:
            case "all":
                return among
            case "one" | "majority":
                return self.random.sample(among, min(len(among), 1 if target == "one" else len(among) // 2 + 1))
            case "follower":
                leader = await self.leader()
                return await self.pick("one", (name for name in among if name != leader))
        return target.split(",")

    async def leader(self) -> str:
        """Return the leader's name, or an empty string if there is none within `LEADER_S`."""
        try:
            return (await self.cluster.group.leader(deadline_s=LEADER_S)).name
        except TimeoutError:
            return ""

    @asynccontextmanager
    async def reserve[P: Process](self, target: str, among: Mapping[str, P]) -> AsyncIterator[list[P]]:
        """Reserve running processes that no other fault is using.

        On exit, restarts any that are down and waits until all restarted ones are ready.

        Yields:
            The processes that `target` selects.
        """
        free = [name for name, process in among.items() if process.alive and name not in self.busy]
        chosen = [name for name in await self.pick(target, free) if name in free]
        self.busy.update(chosen)
        started_ns = {name: among[name].started_ns for name in chosen}
        try:
            yield [among[name] for name in chosen]
        finally:
            for name in chosen:
                await among[name].start_again()
            await self._wait_ready(among[name] for name in chosen if among[name].started_ns != started_ns[name])
            self.busy.difference_update(chosen)

    async def _wait_ready(self, processes: Iterable[Process]) -> None:
        """Wait up to `settle_s` for readiness, unless cancelled. The checkers report any process that fails."""
        if (task := asyncio.current_task()) and task.cancelling():
            return
        with suppress(TimeoutError, ProcessError):
            for process in processes:
                ready = partial(self.cluster.ready, process)
                await wait_until(ready, deadline_s=self.cluster.schedule.settle_s, what=f"{process.name} is ready")


def join_names(processes: Iterable[Process]) -> str:
    """Return the process names, separated by commas."""
    return ",".join(process.name for process in processes)
