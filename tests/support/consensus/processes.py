"""Clusters of simulated replica processes, and random walks that inject faults into them."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import contextmanager
from random import Random
from typing import Any

from attrs import define

from callboard.consensus.interface import (
    ApplyResult,
    Engine,
    EngineFailed,
    EngineStartError,
    LeadershipObserver,
    NotApplied,
    OutcomeUnknown,
)
from callboard.testing.links import Links
from callboard.testing.virtual_time import Process, current_process, get_virtual_loop
from harness.checkers.violation import PropertyViolation
from tests.support.consensus.conformance import TIMEOUT_MS, Ability, Cluster, capture_outcome
from tests.support.consensus.state_machine import ListMachine

Outcome = ApplyResult | NotApplied | OutcomeUnknown


@define
class ProcessBoundMachine(ListMachine):
    """A state machine that asserts that only its replica's process applies commands."""

    process: Process | None = None

    def apply(self, index: int, command: bytes) -> object:
        """See `ListMachine`."""
        assert current_process() is self.process
        return ListMachine.apply(self, index, command)


class ProcessCluster(Cluster):
    """Replicas that each run in a simulated process, connected by `links`."""

    abilities = frozenset(Ability)

    def __init__(self, replica_ids: Iterable[str], links: Links) -> None:
        super().__init__(tuple(replica_ids))
        self.links = links
        self.replicas: dict[str, Process] = {}
        self.loop: Any = get_virtual_loop("a cluster of processes")
        self.failures: dict[str, EngineFailed] = {}
        """The error of each engine that failed. A test removes the errors that it expects."""
        self.on_failed: Callable[[str, EngineFailed], None] = self.failures.__setitem__
        self.violations: list[PropertyViolation] = []
        self._body: asyncio.Task[Any] | None = None
        """The task that a violation interrupts."""

    def report_violation(self, name: str, text: str) -> None:
        """Record a violation from any task or callback."""
        self.violations.append(PropertyViolation(name, text))
        if self._body is not None:
            self._body.cancel()

    @contextmanager
    def end_at_violation(self) -> Iterator[None]:
        """Interrupt the block at the first violation, and raise that."""
        self._body = asyncio.current_task()
        try:
            yield
        finally:
            self._body = None
            if self.violations:
                raise self.violations[0] from None

    def make_state_machine(self, replica_id: str) -> ListMachine:
        """Return the state machine for a replica's new process."""
        return ProcessBoundMachine(process=self.replicas[replica_id])

    async def start(self, replica_id: str, *observers: LeadershipObserver) -> Engine:
        """See `Cluster`."""
        process = self.replicas[replica_id] = Process(replica_id)
        state_machine = self.state_machines[replica_id] = self.make_state_machine(replica_id)
        engine = self.engines[replica_id] = process.call(self.build, replica_id, state_machine)
        for observer in observers:
            engine.observe_leadership(observer)
        try:
            await self._run(process, engine.start())
        except EngineStartError:
            if process.alive:
                self.kill_replica(replica_id)
            raise
        if process.alive:
            process.start(self._watch(replica_id, engine))
        return engine

    async def _run(self, process: Process, work: Coroutine[Any, Any, None]) -> None:
        """Return when the work is done, or when the process has died."""
        working, died = process.start(work), asyncio.Event()
        process.at_exit(died.set)
        await asyncio.wait([working, self.loop.create_task(died.wait())], return_when=asyncio.FIRST_COMPLETED)
        if working.done():
            working.result()

    async def _watch(self, replica_id: str, engine: Engine) -> None:
        self.on_failed(replica_id, await engine.wait_failed())

    def start_replica(self, name: str) -> None:
        """Start a stopped replica in the background."""
        self.loop.create_task(self.start(name))

    def kill_replica(self, name: str) -> None:
        """Kill a replica's process, like SIGKILL."""
        self.engines.pop(name, None)
        self.replicas[name].kill()

    async def stop(self, replica_id: str) -> None:
        """See `Cluster`."""
        await self._run(self.replicas[replica_id], self.engines[replica_id].stop())
        self.kill_replica(replica_id)

    async def kill(self, replica_id: str) -> None:
        """See `Cluster`."""
        self.kill_replica(replica_id)

    async def isolate(self, replica_id: str) -> None:
        """See `Cluster`."""
        for other in self.others(replica_id):
            self.links.cut(replica_id, other)

    async def heal(self) -> None:
        """See `Cluster`."""
        self.links.heal_all()

    def others(self, *names: str) -> list[str]:
        """Return the ids of all replicas except `names`."""
        return [name for name in self.replica_ids if name not in names]

    def propose(self, replica_id: str, commands: Sequence[bytes]) -> list[Awaitable[Outcome]]:
        """Propose commands in this order, without waiting for results."""
        engine = self.engines[replica_id]
        return [
            asyncio.ensure_future(capture_outcome(engine.propose(each, timeout_ms=TIMEOUT_MS))) for each in commands
        ]


class Walk:
    """Injects random faults into a cluster. Subclasses add to `disturbances`."""

    def __init__(self, cluster: ProcessCluster, random: Random) -> None:
        self.cluster = cluster
        self.random = random
        self.disturbances: list[Callable[[], None]] = [self._cut, self._kill, self._freeze]

    async def run(self, steps: int = 40) -> None:
        """Inject a random sequence of faults, then repair the cluster."""
        chosen = self.random.sample(self.disturbances, self.random.randrange(2, len(self.disturbances)))
        for _ in range(steps):
            self.random.choice([*chosen, self.heal, self._start])()
            await asyncio.sleep(self.random.choice([0.001, 0.01, 0.1, 0.3, 1]))
        await self.repair()

    async def repair(self) -> None:
        """Heal all links, and resume or restart every replica."""
        await self.cluster.heal()
        for process in self.cluster.replicas.values():
            process.thaw()
        await asyncio.sleep(1)  # replicas that crashed during a write restart automatically
        await self.cluster.start_all()

    def heal(self) -> None:
        """Heal all links."""
        self.cluster.links.heal_all()

    def pick_replica(self) -> str:
        """Return the id of a random replica."""
        return self.random.choice(self.cluster.replica_ids)

    def _cut(self) -> None:
        sender, receiver = self.random.sample(self.cluster.replica_ids, 2)
        self.cluster.links.cut(sender, receiver, one_way=self.random.random() < 0.5)

    def _kill(self) -> None:
        name = self.pick_replica()
        if name in self.cluster.engines:
            self.kill(name)

    def kill(self, name: str) -> None:
        """Kill a replica."""
        self.cluster.kill_replica(name)

    def _start(self) -> None:
        for name in self.cluster.others(*self.cluster.engines):
            self.cluster.start_replica(name)

    def _freeze(self) -> None:
        process = self.cluster.replicas[self.pick_replica()]
        process.freeze()
        self.cluster.loop.call_later(self.random.choice([0.1, 1, 3]), process.thaw)
