"""Simulated clients that commit sidecar batches to the replicated log and read the membership.

They run in the leader's process and use its proposer. They retry commands whose reply was lost, abandon some that may
still commit, and occasionally use a stale epoch.
"""

import asyncio
from random import Random

from attrs import define, field

from callboard.consensus.interface import ProposalError, ReadFailed
from callboard.core.state.commands import CommitBatch, CreateNamespace, RaiseGeneration, Removal
from callboard.core.state.records import ReplicatedState
from callboard.core.state.sidecar_records import SidecarRecord
from callboard.core.state.tracing import TraceSink, describe_sidecar_table
from callboard.server.proposer import ProposalLimits, Proposer
from callboard.testing.simulated_cluster import ReplicaProcess
from harness.traces.simulation import TracedWorld

NAMESPACE = "default"
HOSTS = ("h1", "h2", "h3")
CLIENTS = 3
LIMITS = ProposalLimits(attempt_timeout_ms=300, attempts_max=3, pause_ms=5)
ABANDON_AFTER_S = 0.004
"""Timeout for abandoned commands. It is close to the commit latency, so that the two race."""


@define(eq=False)
class _Client:
    process: ReplicaProcess
    random: Random
    trace: TraceSink
    mean_s: float
    reads: int = field(init=False, default=0)

    @property
    def state(self) -> ReplicatedState:
        return self.process.replica.state_machine.state

    async def work(self) -> None:
        """Run sessions in a loop while this replica is the leader."""
        while True:
            await self._think()
            if not hasattr(self.process, "replica") or self.process.replica.leader_epoch is None:
                continue
            engine = self.process.replica.engine
            proposer = Proposer(engine, observe_latency_s=lambda _: None, limits=LIMITS, trace=self.trace)
            try:
                await proposer.open()
                await proposer.propose_unprotected(CreateNamespace(NAMESPACE))
                while self.random.random() < 0.9:
                    await self._run_random_operation(proposer)
                    await self._think()
            except ProposalError, ReadFailed:
                pass

    async def _think(self) -> None:
        await asyncio.sleep(self.random.uniform(0, 2 * self.mean_s))

    async def _run_random_operation(self, proposer: Proposer) -> None:
        what = self.random.random()
        if what < 0.3:
            await self._read()
        elif what < 0.33:
            await proposer.propose_unprotected(RaiseGeneration(self.state.generation + 1))
        else:
            try:
                async with asyncio.timeout(ABANDON_AFTER_S if self.random.random() < 0.2 else None):
                    await proposer.propose(self._make_batch())
            except TimeoutError:
                pass

    def _make_batch(self) -> CommitBatch:
        random, members = self.random, self.state.namespaces[NAMESPACE].members
        name, other = random.sample(HOSTS, 2)
        present = members.get(other)
        number = present.incarnation if present is not None and random.random() < 0.8 else 1
        kind = random.choice(("join", "leave", "both"))
        joins = (SidecarRecord(name, "app", ("T",), random.randrange(1 << 16)),) if kind != "leave" else ()
        leaves = (Removal(other, number),) if kind != "join" else ()
        return CommitBatch(self.state.epoch - (random.random() < 0.1), NAMESPACE, joins, leaves)

    async def _read(self) -> None:
        """Read the members linearizably, as `callboard members` does."""
        read = self.random.getrandbits(64)
        self.trace("ReadCall", {"read": read})
        await self.process.replica.engine.read_barrier(timeout_ms=500)
        has = describe_sidecar_table(self.state.namespaces[NAMESPACE])
        self.trace("ReadReply", {"read": read, "applied_index": self.state.applied_index, **has})


async def run_clients(world: TracedWorld, process: ReplicaProcess, mean_ms: float = 40, count: int = CLIENTS) -> None:
    """Run `count` clients for the lifetime of a replica process."""
    async with asyncio.TaskGroup() as group:
        for number in range(count):
            random = world.random(f"client {number} of {process.name} at {world.now_ns()}")
            group.create_task(_Client(process, random, world.sink("client"), mean_ms / 1000).work())
