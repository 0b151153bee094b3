"""Performs the steps of `ClusterMachine` on the simulator, and records what clients observe."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, Self

from callboard.consensus.pysyncobj_engine.options import CoreSettings
from callboard.core.hosts.host_events import HeldGrant
from callboard.core.state.slot_records import StoreOwnership, slot_of
from callboard.core.state.versions import Policy
from callboard.testing.virtual_time import Process, advance
from harness.checkers.placement import PLACEMENT
from harness.checkers.violation import PropertyViolation
from harness.dapr.heartbeat import HeartbeatSidecar
from harness.dapr.modern import ModernSidecar
from harness.dapr.protocol import SidecarProtocol
from harness.faults.callers import Caller
from harness.faults.membership import MembershipWorkload
from harness.faults.observers import watch_tables
from harness.faults.samples import ACTOR_TYPE, SAMPLE_PERIOD_S, SAMPLED_IDS, sample_client
from harness.faults.workload_host import NAMESPACE, Journal
from harness.simulation.embedded import EmbeddedGroup
from harness.simulation.faults import NORMAL_MS
from harness.simulation.hosts import HostProcess
from harness.simulation.logs import capture_logs
from harness.simulation.operators import OPERATOR, Operator, change
from harness.simulation.perturbations import PerturbedLoop
from harness.simulation.plan import QUICK, Plan
from harness.simulation.replicas import PORT
from harness.simulation.rounds import check_rounds
from harness.simulation.run import ERRORS, disable_gc
from harness.simulation.sidecars import SidecarProcess
from harness.simulation.world import World

RAFT = CoreSettings(
    election_min_ms=400, election_max_ms=800, heartbeat_ms=100, fallback_ms=1000, snapshot_entries=12, keep_entries=2
)
SIDECARS: dict[str, tuple[tuple[str, ...], type[SidecarProtocol]]] = {
    "sidecar": (("T1",), ModernSidecar),
    "sidecar without actors": ((), ModernSidecar),
    "sidecar of Dapr 1.16": (("T1", "T2"), HeartbeatSidecar),
}
"""The actor types and protocol of each kind of sidecar."""
READERS, READER_GAP_S = 3, 0.03


class _World(World):
    actor_types, owned_functions = (Journal,), ()


class Cluster:
    """A simulated cluster whose time passes only on request. Its coroutines are steps, to be passed to `run`.

    Attributes:
        minority: The replicas that have no path to a quorum, each with the time (ns) when it lost the last one.
        slots: The slot of each sampled actor id.
    """

    def __init__(self, runner: asyncio.Runner, world: World) -> None:
        assert isinstance(world.log, EmbeddedGroup)
        self.world = world
        self.watches = {f"watch-{name}": f"{name}:{PORT}" for name in world.replica_names}
        self.minority: dict[str, int] = {}
        self.slots = [slot_of(ACTOR_TYPE, each, world.plan.slot_bits) for each in SAMPLED_IDS]
        self._runner = runner
        self._raft = world.log
        self._tasks: list[asyncio.Task[None]] = []
        self._steps: list[asyncio.Task[None]] = []
        self._started: Counter[str] = Counter()
        self._faults_ended = False
        self._workload = MembershipWorkload(
            world.recorder,
            world.random("members"),
            {name: f"{name}:{PORT}" for name in world.replica_names},
            world.plan.policy,
            QUICK.failure_timeout_ms * (10**6 - world.plan.clock_error_ppm) // 10**6,  # the leader's clock may be fast
            world.network.transport(OPERATOR),
        )

    @classmethod
    @contextmanager
    def open(cls, policy: Policy, replicas: int, seed: int) -> Iterator[Self]:
        """Yield a cluster that has just started. Logged errors and unhandled exceptions count as violations."""
        plan = Plan(
            seed, replicas=replicas, namespace=NAMESPACE, policy=policy, sidecars=1, handoff=QUICK, embedded=RAFT
        )

        async def create_world() -> World:
            return _World(plan, calls_wanted=False)

        def on_log(process: str, level: str, line: str) -> None:
            if level in ERRORS:
                world.report_violation("NoUnexpectedErrors", f"{process} logs: {line}")

        with disable_gc(), capture_logs(on_log, everything=False), asyncio.Runner(loop_factory=PerturbedLoop) as runner:
            world = runner.run(create_world())
            world.loop.set_exception_handler(
                lambda _, context: on_log("asyncio", "error", f"{context['message']}: {context.get('exception')!r}")
            )
            try:
                with check_rounds(world.report_violation, world.record_goal):
                    cluster = cls(runner, world)
                    cluster.run(cluster._start())
                    yield cluster
            finally:
                world.end()

    async def _start(self) -> None:
        world = self.world
        for name in world.replica_names:
            world.start_replica(name)
        for kind in ("host", "host", "router", "sidecar"):
            await self.join(kind)
        for name, address in self.watches.items():
            self._spawn(watch_tables(address, name, world.recorder, world.network.transport(OPERATOR)))
        self._spawn(self._workload.run(lambda: not self._faults_ended, lambda replica: replica in self.minority))
        self._spawn(self._sample())

    async def _sample(self) -> None:
        """Record each process's table and the actor ids that it would serve, as the fault suite's processes do."""
        note = self.world.recorder.note
        while True:
            await asyncio.sleep(SAMPLE_PERIOD_S)
            for host in self.world.living_hosts():
                if (protocol := host.protocol) and not host.frozen:
                    now_ms = host.now_ms()
                    grants = (protocol.admit(ACTOR_TYPE, slot, now_ms) for slot in self.slots)
                    serves = [number for number, grant in enumerate(grants) if isinstance(grant, HeldGrant)]
                    note(PLACEMENT, process=host.name, serves=serves, **sample_client(host.host.client))
            for router in self.world.routers:
                note(PLACEMENT, process=router.name, serves=[], **sample_client(router.router.client))

    # Time

    def run(self, step: Coroutine[Any, Any, None], then_ms: int = 0) -> None:
        """Start a step in the background, and `wait`."""
        self._steps.append(self._spawn(step))
        self.wait(then_ms)

    def wait(self, ms: float) -> None:
        """Let virtual time pass.

        Raises:
            PropertyViolation: One of the simulator's own invariants broke, such as those of Raft.
        """
        world = self.world
        self._runner.run(advance(ms))
        if world.violation.done():
            raise world.violation.result()
        world.sidecars.check()
        for replica in world.replicas.values():
            if replica.program.done() and (error := replica.program.exception()):
                raise PropertyViolation("NoUnexpectedErrors", f"{replica.name} cannot start: {error}")
        for task in self._tasks:
            if task.done():
                task.result()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        self._tasks.append(self.world.loop.create_task(work))
        return self._tasks[-1]

    def _finish_steps(self) -> None:
        while not all(step.done() for step in self._steps):  # each step has a timeout
            self.wait(100)

    def end_faults(self) -> None:
        """Heal, stop the workload and finish all steps. Add a host if none is left to take slots."""
        self._faults_ended = True
        self.run(self.heal())
        self._finish_steps()
        namespace = self.world.namespace()
        assert namespace is not None
        if self.world.hosts.keys() <= {name for name, mark in namespace.marks.items() if mark.draining}:
            self.run(self.join("host"))

    def read_final_state(self) -> None:
        """Read the members and all marks, so that a lost write shows in the history."""
        for replica in self.world.replica_names:
            self.run(self._workload.read(Caller(self.world.recorder), replica))
        self.run(Operator(self.world, self.world.random("operator")).read_all())
        self._finish_steps()

    def read_ownership(self) -> StoreOwnership:
        """Return the state store's ownership record, without letting time pass."""
        return self.world.store._ownerships.get(NAMESPACE, StoreOwnership())

    # Roles

    def _find(self, role: str) -> list[Process]:
        """Return the processes that have a role now. A step does nothing if there are none."""
        world = self.world
        replicas = list(world.replicas.values())
        last_leader = world.checker.state.epoch_holder.partition("/")[0]
        leader = world.replicas[self._raft.leader or last_leader]
        groups: dict[str, list[Process]] = {
            "leader": [leader],
            "follower": [each for each in replicas if each is not leader],
            "replicas": [*replicas],
            "host": [*world.living_hosts()],
            "sidecar": [*world.sidecars.processes],
            "router": [*world.routers],
            "everyone": [*replicas, *world.living_hosts(), *world.sidecars.processes, *world.routers],
        }
        match role.split():
            case ["first", group]:
                return groups[group][:1]
            case ["last", group]:
                return groups[group][-1:]
        return groups[role]

    def _find_links(self, role: str, other_role: str) -> list[tuple[str, str]]:
        pairs = itertools.product(self._find(role), self._find(other_role))
        return [(one.name, other.name) for one, other in pairs if one is not other]

    # Steps, which the rules of ClusterMachine describe

    async def join(self, kind: str) -> None:
        world, group = self.world, kind.partition(" ")[0]
        self._started[group] += 1
        name = f"{group}-{self._started[group]}"
        if kind == "host":
            world.start_host(name)
        elif kind == "router":
            world.start_router(name)
        else:
            world.sidecars.start(name, world.network.transport(name), world.random(name), *SIDECARS[kind])

    async def leave(self, member: str) -> None:
        match self._find(member):
            case [HostProcess() as host]:
                self.world.stop_host(host)
            case [SidecarProcess() as sidecar]:
                await self.world.sidecars.stop(sidecar)
                self.world.kill_sidecar(sidecar)

    async def crash(self, member: str) -> None:
        match self._find(member):
            case [HostProcess() as host]:
                self.world.hosts.pop(host.name, None)
                self.world.kill_host(host)
            case [SidecarProcess() as sidecar]:
                self.world.kill_sidecar(sidecar)

    async def remove(self, host: str) -> None:
        for each in self._find(host):
            await change(self.world, "RemoveHost", host=each.name)

    async def mark(self, host: str, what: str, value: int) -> None:
        for each in self._find(host):
            await Operator(self.world, self.world.random("operator")).mark(each.name, what, value)

    async def move(self, away_from: str) -> None:
        namespace, givers = self.world.namespace(), {each.name for each in self._find(away_from)}
        if namespace is None or namespace.policy is not Policy.EXCLUSIVE:
            return
        owners = [namespace.find_member(namespace.tables[ACTOR_TYPE].owners[slot]) for slot in self.slots]
        actor_ids = [each for each, owner in zip(SAMPLED_IDS, owners, strict=True) if owner and owner.name in givers]
        if actor_ids and (takers := sorted(namespace.members.keys() - givers)):
            await change(self.world, "MoveActor", actor_type=ACTOR_TYPE, actor_id=actor_ids[0], host=takers[-1])

    async def lengthen_lease(self, lease_ms: int) -> None:
        await change(self.world, "ConfigureNamespace", lease_ms=lease_ms)

    async def read(self, at: str) -> None:
        (leader,), (replica,) = self._find("leader"), self._find(at)

        async def write_then_read(after_s: float) -> None:
            caller = Caller(self.world.recorder)
            await asyncio.sleep(after_s)
            await self._workload.change(caller, leader.name)
            await self._workload.read(caller, replica.name)

        await asyncio.gather(*(write_then_read(number * READER_GAP_S) for number in range(READERS)))

    async def restart(self, replica: str, down_ms: int) -> None:
        names = [each.name for each in self._find(replica) if each.alive]
        for name in names:
            self._raft.disks[name].power_lost = True
            self.world.kill_replica(name)
        await asyncio.sleep(down_ms / 1000)
        for name in names:
            self.world.start_replica(name)

    async def hand_over(self, to: str) -> None:
        (leader,), (successor,) = self._find("leader"), self._find(to)

        async def stand_aside(replica: Process) -> None:
            if replica is leader:  # it must first hear that the other followers are ineligible
                await asyncio.sleep(2 * NORMAL_MS[1] / 1000)
            self._raft.set_eligible(replica.name, eligible=False)
            await asyncio.sleep(RAFT.election_max_ms / 1000)
            self._raft.set_eligible(replica.name, eligible=True)

        for replica in self._find("replicas"):
            if replica.alive and replica is not successor:
                self._tasks.append(replica.start(stand_aside(replica)))

    async def pause(self, node: str, for_ms: int) -> None:
        for process in self._find(node):
            process.freeze()
            await asyncio.sleep(for_ms / 1000)
            process.thaw()

    async def partition(self, node: str, away_from: str) -> None:
        network, replicas = self.world.network, self.world.replica_names
        for link in self._find_links(node, away_from):
            network.cut(*link)
        for replica in replicas:
            reached = {replica}
            for _ in replicas:  # followers relay, so indirect paths count
                reached = {other for other in replicas for each in reached if network.reachable(each, other)}
            if 2 * len(reached) < len(replicas):
                self.minority.setdefault(replica, self.world.now_ns())

    async def slow_link(self, replica: str, to: str, latency_ms: int) -> None:
        for link in self._find_links(replica, to):
            self.world.network.set_latency(*link, (latency_ms, latency_ms))

    async def reconnect(self, client: str, to: str) -> None:
        network, links, kept = self.world.network, self._find_links(client, "replicas"), self._find_links(client, to)
        for link in links:
            network.reset(*link)
        await asyncio.sleep(NORMAL_MS[1] / 1000)  # a cut would hold the resets back
        for link in links:
            if link in kept:
                network.heal(*link)
            elif not self._faults_ended:
                network.cut(*link)

    async def heal(self) -> None:
        for replica, since_ns in self.minority.items():
            self.world.recorder.note("minority", replicas=[replica], since_ns=since_ns)
        self.minority.clear()
        for link in self._find_links("everyone", "replicas"):
            self.world.network.set_latency(*link, NORMAL_MS)
        self.world.network.heal_all()
