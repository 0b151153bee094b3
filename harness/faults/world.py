"""The running cluster that nemeses act on."""

from __future__ import annotations

import asyncio
import random
import signal
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import TypeVar

from attrs import define, field

from harness.checkers.history import Recorder
from harness.cluster.processes import Process, ProcessError, wait_until
from harness.faults.cluster import FaultCluster
from harness.faults.workload_host import LEAVE_TIMED_OUT

LEADER_S = 8.0
P = TypeVar("P", bound=Process)


@define(eq=False)
class World:
    """A running cluster, as faults see it."""

    cluster: FaultCluster
    recorder: Recorder
    random: random.Random
    busy: set[str] = field(factory=set)
    """Processes that some fault is doing something to."""
    begun: set[tuple[str, str]] = field(factory=set)
    """The kinds and lanes of the faults that have hit somebody so far."""
    healed_ns: int = 0
    """When the last fault began to heal."""

    def __attrs_post_init__(self) -> None:
        for process in self.cluster.processes():
            process.listener = partial(self._note, process.name)

    async def stop(self, process: Process, *, is_last: bool = False) -> int:
        """End a process by SIGTERM, and return its exit code. The history notes an unexpected exit if the process
        crashes, or if a host's leave times out without an excuse. `is_last` excuses it: all hosts leave together."""
        ran, code = process.alive, await process.stop()
        is_excused = code == LEAVE_TIMED_OUT and (is_last or self._may_hinder_leaves())
        if ran and code not in {0, -signal.SIGTERM} and not is_excused:
            self.recorder.note("process", name=process.name, what="exited", code=code, expected=False)
        return code

    def _may_hinder_leaves(self) -> bool:
        """Whether the cluster has only one host, or other faults than restarts in one lane have begun.
        Those faults may be over: an election or a lease outlasts its fault."""
        return len(self.begun) > 1 or len(self.cluster.hosts) == 1

    def _note(self, name: str, what: str) -> None:
        self.recorder.note("process", name=name, what=what)

    async def pick(self, target: str, names: Iterable[str]) -> list[str]:
        """Choose out of `names` by a target: all, one, majority or follower. Other targets are names with commas."""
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
        """Return the leading replica; an empty text if no replica leads within some seconds."""
        try:
            return (await self.cluster.group.leader(deadline_s=LEADER_S)).name
        except TimeoutError:
            return ""

    @asynccontextmanager
    async def reserve(self, target: str, among: Mapping[str, P]) -> AsyncIterator[list[P]]:
        """Choose processes that run and that no other fault has, for as long as the body runs. Those that do not run
        are started again after it, and the fault lasts until each process that it has started is ready."""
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
        """Wait up to `settle_s` until processes are ready, unless the run ends early. The checkers report a process
        that has ended, or that is still not ready after the heal."""
        if (task := asyncio.current_task()) and task.cancelling():
            return
        with suppress(TimeoutError, ProcessError):
            for process in processes:
                ready = partial(self.cluster.ready, process)
                await wait_until(ready, deadline_s=self.cluster.schedule.settle_s, what=f"{process.name} is ready")


def join_names(processes: Iterable[Process]) -> str:
    """Return names with commas."""
    return ",".join(process.name for process in processes)
