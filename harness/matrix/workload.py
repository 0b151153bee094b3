"""The calls that run in every cell: a periodic write to each slot, and a long turn in each slot."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import Iterable
from contextlib import suppress

from attrs import define

from callboard.core.state.slot_records import slot_of
from callboard.host import Actor, CallError, method
from callboard.host.client.client import Client
from callboard.testing.virtual_time import current_process
from harness.checkers.history import Outcome
from harness.simulation.actors import Ledger, RecordedTurn
from harness.simulation.callers import Caller
from harness.simulation.hosts import HostProcess
from harness.simulation.world import World

PROBE_INTERVAL_S = 1.0
PROMPT_S = 1.0
"""An actor whose call takes longer counts as unserved, even if the call succeeds."""
LONG_TURN_S = 3000


class Worker(Actor):
    """Has a turn that outlasts the run, so that every lost lease shows as a cancellation."""

    @method
    async def work(self) -> None:
        """Wait, and record the cancellation."""
        process = current_process()
        assert isinstance(process, HostProcess)
        with RecordedTurn(self, "work"):
            try:
                await asyncio.sleep(LONG_TURN_S)
            except asyncio.CancelledError:
                process.note("cancelled")
                raise


@define
class Probe:
    """One write. `succeeded_s` is infinite unless the write was acknowledged."""

    actor_id: str
    started_s: float
    succeeded_s: float = math.inf


def find_recovery(probes: Iterable[Probe]) -> float:
    """Return the time from which every actor stays served, or infinity if the last probe of one is slow or failed.

    An actor recovers with the first success of its last slow or failed probe, or of a later one.
    """
    recovered_s: dict[str, float] = {}
    prompt: dict[str, bool] = {}
    for probe in sorted(probes, key=lambda probe: probe.started_s):
        actor = probe.actor_id
        prompt[actor] = probe.succeeded_s - probe.started_s <= PROMPT_S
        recovered_s[actor] = min(recovered_s.get(actor, 0), probe.succeeded_s) if prompt[actor] else probe.succeeded_s
    return max(recovered_s.values()) if all(prompt.values()) else math.inf


class Workload:
    """Calls actors from all routers of a world."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._tasks: list[asyncio.Task[None]] = []
        self.probes: list[Probe] = []

    def _list_ids(self, actor_type: type[Actor]) -> list[str]:
        """Return one actor id for each slot."""
        bits, by_slot, ids = self._world.plan.slot_bits, dict[int, str](), map(str, itertools.count())
        while len(by_slot) < 1 << bits:
            actor_id = next(ids)
            by_slot.setdefault(slot_of(actor_type.__name__, actor_id, bits), actor_id)
        return list(by_slot.values())

    def start_long_turns(self) -> None:
        """Keep one turn running in each slot."""
        process = self._world.routers[-1]
        self._tasks += [process.start(_keep_busy(process.router.client, each)) for each in self._list_ids(Worker)]

    async def probe(self, until_s: float) -> None:
        """Write at a fixed rate, regardless of replies. Then record the stored lists for the checkers."""
        world, ids, calls = self._world, self._list_ids(Ledger), []
        random, rotation = world.random("probes"), itertools.cycle(ids)
        while world.now_s() < until_s:
            process = random.choice(world.routers)
            self.probes.append(probe := Probe(next(rotation), world.now_s()))
            calls.append(process.start(self._write(Caller(world, process.router.client, random, patient=True), probe)))
            await asyncio.sleep(PROBE_INTERVAL_S / len(ids))
        await asyncio.gather(*calls)
        for each in ids:
            world.recorder.note("final", key=f"list/{each}", value=world.store.list_of(world.plan.namespace, each))

    async def _write(self, caller: Caller, probe: Probe) -> None:
        ledger, value = caller.client.actor(Ledger, probe.actor_id), self._world.recorder.new_process()
        outcome, _ = await caller.record_operation(
            "append", f"list/{probe.actor_id}", value, lambda token: ledger.append(value, token, 0, "")
        )
        if outcome is Outcome.OK:
            probe.succeeded_s = self._world.now_s()


async def _keep_busy(client: Client, actor_id: str) -> None:
    while True:
        with suppress(CallError):
            await client.actor(Worker, actor_id, timeout_ms=1000 * LONG_TURN_S).work()
        await asyncio.sleep(PROBE_INTERVAL_S)
