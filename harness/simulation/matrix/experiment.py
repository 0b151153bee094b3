"""Runs one cell with one seed, under the simulator's safety checkers."""

import asyncio
import math
from collections import Counter, defaultdict
from contextlib import nullcontext

from callboard.consensus.pysyncobj_engine.options import CoreSettings
from callboard.host import HostSettings
from callboard.testing.store_link import StoreFaults
from callboard.testing.virtual_time import advance
from harness.seeded_bugs import BUGS, inject_bug
from harness.simulation import plan
from harness.simulation.environment.hosts import HostProcess
from harness.simulation.matrix.cells import Cell, Group, ResourceFault
from harness.simulation.matrix.nemesis import Nemesis, resolve_target
from harness.simulation.matrix.network import PortNetwork
from harness.simulation.matrix.results import HOSTS, Measurement
from harness.simulation.matrix.workload import (
    DEFAULT_TIMEOUT_MS,
    PROMPT_S,
    Application,
    Call,
    Worker,
    Workload,
    find_recovery,
    find_worst_class,
    keep_busy,
)
from harness.simulation.run import Printer, Run
from harness.simulation.workloads.actors import Ledger
from harness.simulation.workloads.standard import StandardWorld

WATCH_S = 25
"""How long a run continues after the time by which all actors must be served."""
STABLE_S = 10
"""Service must last this long to count as a recovery: at least one period of a flapping fault."""
SAMPLE_S = 0.1
STORE_TIMEOUT_MS = 5000
"""The default of `PostgresStore`."""


def run_cell(
    cell: Cell, seed: int, *, bug: str = "", watch_s: int = WATCH_S, say: Printer | None = None
) -> Measurement:
    """Return the measurement from one run of a cell.

    Args:
        cell: The experiment.
        seed: Determines the whole run.
        bug: The name of a seeded bug to inject.
        watch_s: See `WATCH_S`.
        say: Receives every event as a line of text.
    """
    run = _CellRun(cell, seed, watch_s, say)
    with inject_bug(BUGS[bug]) if bug else nullcontext():
        result = run.execute()
    if result.violated:
        run.measurement.errors.append(f"{result.violated}: {result.text}")
    if result.undecided:
        run.measurement.errors.append("linearizability is undecided")
    run.measurement.cpu_s = result.cpu_s
    return run.measurement


class _DefaultWorld(StandardWorld):
    network_type = PortNetwork
    actor_types = (Application, Ledger, Worker)
    owned_functions = ()
    host_settings = HostSettings()

    async def _run_host(self, process: HostProcess) -> None:
        work = keep_busy(process, self.random(f"work of {process.name}"))
        await super()._run_host(process)
        work.cancel()
        await asyncio.wait([work])


class _CellRun(Run):
    world_type = _DefaultWorld

    def __init__(self, cell: Cell, seed: int, watch_s: int, say: Printer | None) -> None:
        changes = [
            plan.PlannedFault(5000 * at, kind, seed, other, 2000) for at, (kind, other) in enumerate(cell.changes)
        ]
        self._cell = cell.vary(seed)
        duration_ms = round(1000 * (self._cell.origin_s + cell.target_s + watch_s))
        super().__init__(plan.Plan(seed, changes, duration_ms, hosts=HOSTS, embedded=CoreSettings()), say)
        self.measurement = Measurement(cell, seed)
        self._faulty: set[str] = set()
        self._retained_s = 0.0
        """When a faulty host last kept a busy actor from the new owner of its slot."""

    async def _run_phases(self) -> None:
        world, cell, measurement = self.world, self._cell, self.measurement
        await self._start_cluster()
        workload, start_s = Workload(world), world.now_s() + world.random("phase").uniform(2, 3)
        end_s = start_s + self.plan.duration_ms / 1000
        if not cell.changes:  # a host that leaves waits for its turns
            workload.start_long_turns()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(workload.run(end_s))
            await asyncio.sleep(start_s - world.now_s())
            self.faults.schedule()
            for fault in cell.faults:  # the fault outlasts the last probe, so that healing cannot pass for recovery
                tasks.create_task(self._inject(fault, end_s + PROMPT_S))
            await self._observe(end_s)
        await asyncio.sleep(SAMPLE_S)  # lets restarted processes initialize
        self._judge(workload.calls, start_s + cell.origin_s, end_s)
        cancelled = world.recorder.history().iter_notes("cancelled")
        measurement.cancelled_turns = sum(note.fields["host"] not in self._faulty for note in cancelled)
        for change in self.faults.begun:
            self._record_effects(change.fault.kind, change.effects)

    def _judge(self, calls: list[Call], origin_s: float, end_s: float) -> None:
        measurement = self.measurement
        measurement.calls, measurement.worst_class = len(calls), find_worst_class(calls)
        measurement.failed_calls = sum(not call.is_served(math.inf) for call in calls)
        if self._cell.is_slow:
            calls = [call for call in calls if call.caller.timeout_ms >= DEFAULT_TIMEOUT_MS]
        recovered_s = max(find_recovery(calls, math.inf if self._cell.is_slow else PROMPT_S), self._retained_s)
        if recovered_s <= end_s - STABLE_S:
            measurement.served_s = max(0, recovered_s - origin_s)
            delays_s = defaultdict[str, list[float]](list)
            for call in calls:
                if call.started_s > max(recovered_s, origin_s):
                    delays_s[call.caller.name].append(call.delay_s)
            measurement.latency_s = max(sorted(each)[len(each) * 99 // 100] for each in delays_s.values())

    async def _start_cluster(self) -> None:
        world, random = self.world, self.world.random("start")
        world.calls_wanted = False  # turns off the simulator's random workload
        for name in world.replica_names:
            world.start_replica(name)
            await asyncio.sleep(random.uniform(0, 0.3))  # or their timers would be synchronized
        while world.leader() is None:
            await advance(1000 * SAMPLE_S)
        for number in range(1, HOSTS + 1):
            name = f"h{number}-{self.plan.seed}"  # the name decides which replica a host dials first
            world.store_faults[name] = StoreFaults(timeout_ms=STORE_TIMEOUT_MS)
            world.start_host(name)
        for name in ("c1", "c2"):
            world.start_router(name)
        while not all(host.may_serve() for host in world.lives):
            await advance(1000 * SAMPLE_S)

    async def _inject(self, fault: ResourceFault, end_s: float) -> None:
        world = self.world
        await asyncio.sleep(fault.at_s)
        names = resolve_target(world, fault.target)
        await asyncio.sleep(0)  # simultaneous faults all choose their targets first
        world.recorder.note("fault", what=str(fault), processes=names)
        world.excused.update(names)
        self._faulty.update(names)
        until_s = end_s if fault.for_s is None else world.now_s() + fault.for_s
        effects = await asyncio.gather(*(Nemesis(world, fault, name).run(until_s) for name in names))
        world.recorder.note("healed_fault", what=str(fault))
        self._record_effects(str(fault), sum(effects))

    def _record_effects(self, fault: str, effects: int) -> None:
        self.measurement.effects += effects
        if not effects:
            self.measurement.errors.append(f"{fault} had no effect")

    async def _observe(self, until_s: float) -> None:
        """Sample the replicated state, so that the counts do not depend on what the mechanisms report."""
        world, measurement = self.world, self.measurement
        moved_before, epoch, leader = world.checker.owner_changes, world.checker.state.epoch, world.leader()
        incarnations, drained = {host: host.incarnation for host in world.lives}, set[str]()
        while world.now_s() < until_s:
            await asyncio.sleep(SAMPLE_S)
            state, namespace = world.checker.state, world.namespace()
            assert namespace is not None
            if state.epoch != epoch:
                measurement.step_downs += leader is not None and leader.alive and not leader.replica.epochs.stopped
                epoch, leader = state.epoch, world.replicas[state.epoch_holder.partition("/")[0]]
            owners = namespace.tables[Ledger.__name__].owners
            slots = Counter(owners)
            for name, member in namespace.members.items():
                measurement.largest_share = max(measurement.largest_share, slots[member.incarnation] / len(owners))
                planned = member.host.leaving or (name in namespace.marks and namespace.marks[name].draining)
                if not slots[member.incarnation] and not planned:
                    drained.add(name)
            self._observe_faulty()
        members = {member.incarnation for member in namespace.members.values()} if namespace else set()
        evicted = {host.name for host, number in incarnations.items() if number not in members and not host.leaving}
        measurement.evictions = len(evicted if self._cell.group is Group.TEMPORARY else evicted - self._faulty)
        measurement.drains, measurement.moved_slots = len(drained), world.checker.owner_changes - moved_before

    def _observe_faulty(self) -> None:
        world, slots = self.world, range(1 << self.plan.slot_bits)
        for name, process in world.replicas.items():
            if process.alive and process.program.done() and process.replica.failure():
                world.kill_replica(name)  # `callboard serve` exits
        for host in world.living_hosts() if self._cell.group is Group.PERMANENT else ():
            if host.name in self._faulty and any(host.retained(Worker.__name__, slot) for slot in slots):
                self._retained_s = world.now_s()
