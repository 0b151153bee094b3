"""Clusters of the embedded engine without servers: real engines on virtual time, simulated TCP and simulated disks."""

import asyncio
from collections.abc import Iterable, Sequence
from functools import partial
from random import Random
from types import TracebackType
from typing import Any, Self

from callboard.consensus.interface import Engine, EngineStartError
from callboard.consensus.pysyncobj_engine import codec, replace
from callboard.consensus.pysyncobj_engine.core import CoreView
from callboard.consensus.pysyncobj_engine.engine import PysyncobjEngine
from callboard.consensus.pysyncobj_engine.options import CoreSettings
from callboard.testing.links import Links
from harness.simulation.environment.embedded import EmbeddedGroup
from harness.simulation.environment.tcp import Tcp
from harness.simulation.goals import DiskGoal
from tests.support.consensus.conformance import LIMITS, eventually
from tests.support.consensus.processes import ProcessCluster
from tests.support.consensus.state_machine import ListMachine

SETTINGS = CoreSettings(election_min_ms=400, election_max_ms=800, heartbeat_ms=100, fallback_ms=1000, keep_entries=5)


class CountingLinks(Links):
    """Links that can be cut after a number of messages."""

    def __init__(self, random: Random) -> None:
        super().__init__(random, latency_ms=(1, 1))
        self._left: dict[tuple[str, str], int] = {}

    def cut_after(self, count: int, sender: str, receiver: str) -> None:
        """Deliver `count` more messages from sender to receiver, then none until `heal_all`."""
        self._left[sender, receiver] = count

    def heal_all(self) -> None:
        """See `Links`."""
        self._left.clear()
        super().heal_all()

    def reachable(self, sender: str, receiver: str) -> bool:
        """See `Links`. Each call counts as one message."""
        left = self._left.get((sender, receiver))
        if left == 0 or not super().reachable(sender, receiver):
            return False
        if left is not None:
            self._left[sender, receiver] = left - 1
        return True


class EngineCluster(ProcessCluster):
    """Replicas with the embedded engine. A replica that crashes during a write restarts automatically.

    `async with` starts and stops all replicas. Raft's properties are checked at each sync and message, and a violation
    ends the body of `async with` immediately.

    `options` are passed to `PysyncobjOptions`, and must not include names or addresses.
    """

    def __init__(self, replica_ids: Iterable[str] = ("r1", "r2", "r3"), *, seed: int = 1, **options: Any) -> None:
        self._seed = seed
        self.links: CountingLinks = CountingLinks(self.random("links"))
        super().__init__(replica_ids, self.links)
        self.replica_names = self.replica_ids
        self.tcp = Tcp(self.links)
        self.group = EmbeddedGroup(self, self.tcp, **{"settings": SETTINGS, "limits": LIMITS, **options})

    async def __aenter__(self) -> Self:
        self._body = asyncio.current_task()
        await self.start_all()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._body = None
        if self.violations or error is not None:
            for process in self.replicas.values():
                process.kill()
        if self.violations:
            raise self.violations[0]
        if error is None:
            await self.close()

    # -- for the group -------------------------------------------------------------------------------------------------

    def random(self, what: str) -> Random:
        """See `Owner`."""
        return Random(f"{self._seed} {what}")

    def record_goal(self, situation: DiskGoal) -> None:
        """See `Owner`."""

    def kill_replica(self, name: str) -> None:
        """See `ProcessCluster`."""
        super().kill_replica(name)
        self.tcp.fail(name)
        self.group.on_crash(name)

    def start_replica(self, name: str) -> None:
        """See `ProcessCluster`."""
        self.loop.create_task(self._start_again(name))

    async def _start_again(self, name: str) -> None:
        if name not in self.engines:
            try:
                await self.start(name)
            except EngineStartError as error:
                if not self.group.disks[name].failed:
                    self.report_violation("EngineFailed", f"{name} does not start on a healthy disk: {error}")

    # -- for tests -----------------------------------------------------------------------------------------------------

    def build(self, replica_id: str, state_machine: ListMachine) -> Engine:
        """See `Cluster`."""
        return self.group.build_engine(replica_id, state_machine)

    async def lose_power(self, replica_id: str) -> None:
        """Kill a replica and discard its unsynced writes."""
        self.group.disks[replica_id].power_lost = True
        self.kill_replica(replica_id)

    async def replace_disk(self, lost: str, survivors: Sequence[str], *, live: bool = False) -> None:
        """Replace a replica's lost disk as described in `callboard replica --help`, and leave the replica stopped.

        With `live`, the survivors accept the replacement without a restart.
        """
        self.group.lose_disk(lost)
        if live:
            first = self.engine(survivors[0])
            line = first.propose_replacement(lost).ticket
            self.replicas[survivors[0]].call(first.accept_replacement, line)
            for name in survivors[1:]:  # the others get the ticket from the first, as after an interruption
                self.replicas[name].call(self.engine(name).accept_replacement, first.propose_replacement(lost).present)
            self.group.operate(lost, partial(replace.create_directory, ticket=replace.decode_ticket(line)))
            return
        ticket = None
        for name in survivors:
            running = name in self.engines
            if running:
                await self.stop(name)
            ticket = ticket or self.group.operate(name, partial(replace.make_ticket, replica_id=lost))
            self.group.operate(name, partial(replace.accept, ticket=ticket))
            if running:
                await self.start(name)
        assert ticket is not None
        self.group.operate(lost, partial(replace.create_directory, ticket=ticket))

    async def compact(self, replica_id: str) -> None:
        """See `Cluster`."""
        before = self.view(replica_id).snapshot_index
        self.engine(replica_id).compact_now()
        await eventually(partial(self._has_other_snapshot, replica_id, before), "a snapshot is written")

    def _has_other_snapshot(self, replica_id: str, index: int) -> bool:
        return self.view(replica_id).snapshot_index != index

    async def close(self) -> None:
        """See `Cluster`."""
        await super().close()
        if self.violations:
            raise self.violations[0]
        assert not self.failures, f"engines failed: {self.failures}"

    def engine(self, replica_id: str) -> PysyncobjEngine:
        """Return the engine with its real type."""
        engine = self.engines[replica_id]
        assert isinstance(engine, PysyncobjEngine)
        return engine

    def view(self, replica_id: str) -> CoreView:
        """Return a replica's internal Raft state. The group must have formed."""
        view = self.engine(replica_id).inspect()
        assert view is not None
        return view

    def inject_message(self, replica_id: str, peer_id: str, message: codec.Message) -> None:
        """Deliver a forged message from a peer to a replica."""
        self.replicas[replica_id].call(self.engine(replica_id).on_message, peer_id, codec.encode(message))
