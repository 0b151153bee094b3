"""The steps of `ClusterMachine` that call actors."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from functools import partial
from typing import Any

from callboard.host import ActorFailedError
from harness.faults.callers import Caller
from harness.faults.samples import SAMPLED_IDS
from harness.simulation.environment.store import StoreClient
from harness.simulation.workloads.callers import Caller as ActorCaller
from harness.simulation.workloads.operators import Operator
from tests.properties.cluster.journal import CALL_GAP_MS, PAUSE_MS, TURN_STEP_MS, Journal, pause_between_steps
from tests.properties.cluster.simulation import Simulation

CALLS_MS = 3000
BUSY_TURN_MS = 4000
"""Longer than a lease or an election, so that a retained actor meets the next fault."""
BURST_CALLS = 3
BURST_GAP_MS = 1
"""About as long as a commit, so that a turn reads the state while that is being saved."""
CALL_TIMEOUT_MS = 4000
"""Longer than a failover, so that a wrong retry would reach the next owner."""


class Calls(Simulation):
    """A simulation with callers. The rules of `ClusterMachine` describe the steps."""

    async def call(self, host: str, turn_ms: int = 0, store_fault: str = "", *, interleave: bool = False) -> None:
        actor_id, *_ = self._find_actors(await self._aim(host)) or self._called[-1:] or SAMPLED_IDS
        self._called.append(actor_id)
        async with asyncio.TaskGroup() as calls:
            calls.create_task(self._append(actor_id, turn_ms, store_fault))
            for _ in range(max(turn_ms, CALLS_MS) // CALL_GAP_MS):
                await asyncio.sleep(CALL_GAP_MS / 1000)
                for _ in range(BURST_CALLS if Journal.pipeline_turns else 1):
                    calls.create_task(self._append(actor_id))
                for number in range(BURST_CALLS * interleave):
                    calls.create_task(self._read_interleaved(actor_id, number * BURST_GAP_MS))

    async def _append(self, actor_id: str, turn_ms: int = 0, store_fault: str = "") -> None:
        async def append(journal: Journal, value: int, token: str) -> None:
            await journal.append(value, turn_ms, store_fault, token)

        await self._record_append(actor_id, turn_ms, append)

    async def _read_interleaved(self, actor_id: str, turn_ms: int) -> None:
        world, process = self.world, self.world.routers[0]
        journal = process.router.client.actor(Journal, actor_id, timeout_ms=turn_ms + CALL_TIMEOUT_MS)

        async def read(token: str) -> None:
            # Check now: if a value is only in memory, its commit would hide that.
            if missing := set(await journal.read_interleaved(turn_ms, token)) - set(self.read_list(actor_id)):
                world.report_violation("SeenIsStored", f"read value {min(missing)} of list/{actor_id} is not stored")

        caller = ActorCaller(world, process.router.client, world.random("caller"), patient=True)
        await asyncio.shield(process.start(caller.record_operation("watch", f"list/{actor_id}", "interleaved", read)))

    async def _record_append(
        self, actor_id: str, turn_ms: int, append: Callable[[Journal, int, str], Awaitable[None]]
    ) -> None:
        world, process = self.world, self.world.routers[0]
        self._started["append"] += 1
        client, value = process.router.client, self._started["append"]
        journal = client.actor(Journal, actor_id, timeout_ms=turn_ms + CALL_TIMEOUT_MS)
        caller = ActorCaller(world, client, world.random("caller"), patient=True)
        call = caller.record_operation("append", f"list/{actor_id}", value, partial(append, journal, value))
        await asyncio.shield(process.start(call))  # the run's end kills the process, whose tasks cannot be cancelled

    async def read_actor(self, host: str, how: str, pause_ms: int) -> None:
        actor_id, *_ = self._find_actors(await self._aim(host)) or SAMPLED_IDS
        world, process = self.world, self.world.routers[0]
        journal = process.router.client.actor(Journal, actor_id, timeout_ms=pause_ms + CALL_TIMEOUT_MS)

        def check(has_lease: bool) -> None:
            if self.is_exclusive and not has_lease:
                world.report_violation("TurnsInsideGrants", f"list/{actor_id}.{how} has a result without a lease")

        async def read(token: str) -> None:
            if how == "read":
                check(await journal.read(pause_ms, token))
            elif how == "fail":
                try:
                    await journal.fail(pause_ms, token)
                except ActorFailedError as error:
                    check(error.text != "False")
            else:
                async with aclosing(getattr(journal, how)(pause_ms, token)) as results:
                    async for has_lease in results:
                        check(has_lease)

        caller = ActorCaller(world, process.router.client, world.random("caller"), patient=True)
        await asyncio.shield(process.start(caller.record_operation("watch", f"list/{actor_id}", how, read)))

    async def pause_after_store_access(self, host: str, operation: str, skipped: int) -> None:
        original, counts = getattr(StoreClient, operation), itertools.count()
        targets = await self._aim(host)

        async def access(client: StoreClient, *arguments: Any, **named: Any) -> Any:
            result = await original(client, *arguments, **named)
            if client.process in targets and next(counts) == skipped and not self._faults_ended:
                await pause_between_steps(PAUSE_MS)
            return result

        self._patches.setattr(StoreClient, operation, access)
        await self.call(host, TURN_STEP_MS)

    async def pause_in_activation(self) -> None:
        self._started["actor"] += 1
        self.world.pausing.add(actor_id := f"new-{self._started['actor']}")
        try:
            await self._append(actor_id)
        finally:
            self.world.pausing.discard(actor_id)
        self._kept_busy.add(actor_id)  # it is called again after the recovery

    async def keep_hosts_busy(self) -> None:
        """Until the faults end, keep one long call in flight for each host, so that handoffs retain actors."""
        calls: dict[str, asyncio.Task[None]] = {}
        while not self._faults_ended:
            for host in self.world.living_hosts():
                is_idle = host.name not in calls or calls[host.name].done()
                if is_idle and (actor_ids := self._find_actors([host])):
                    actor_id = actor_ids[-1]  # `call` takes the first, and should not queue behind this turn
                    self._kept_busy.add(actor_id)
                    calls[host.name] = self._spawn(self._append(actor_id, BUSY_TURN_MS))
            await asyncio.sleep(CALL_GAP_MS / 1000)
        await asyncio.gather(*calls.values())

    def read_final_state(self) -> None:
        """Read the members and all marks, so that a lost write shows in the history. Call each actor again."""
        for actor_id in sorted({*self._called, *self._kept_busy}):
            self.run(self._append(actor_id))
        for replica in self.world.replica_names:
            self.run(self._workload.read(Caller(self.world.recorder), replica))
        self.run(Operator(self.world, self.world.random("operator")).read_all())
        self._finish_steps()
