"""The simulator's cluster: a `SimulatedCluster` with sidecars, agents, perturbations, supervised hosts and monitors."""

import asyncio
import signal
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from random import Random
from typing import Any, ClassVar, cast, override

from attrs import define, evolve, field

from callboard.consensus.interface import ApplyResult, Engine, ProposalError, ReadFailed
from callboard.core.state.commands import ConfirmEpoch, decode_request
from callboard.core.state.records import CommandResult, ReplicatedState
from callboard.core.state.slot_records import HostMember, HostNamespace, Tombstone
from callboard.core.state.table_view import TableView
from callboard.core.state.versions import Policy
from callboard.host import Actor, Client, HostRefusedError, HostSettings, Router, StoreError
from callboard.host.client.settings import CallSettings
from callboard.host.common.limits import ReminderSettings, RuntimeLimits
from callboard.server.settings import HostServiceSettings
from callboard.server.state_machine import ReplicatedStateMachine
from callboard.system import System
from callboard.testing.shared_log import SharedLog
from callboard.testing.simulated_cluster import NodeProcess, ReplicaProcess, SimulatedCluster, join_addresses
from callboard.testing.virtual_time import START_S, Process, call_outside, current_process
from harness.checkers.history import Recorder
from harness.checkers.violation import PropertyViolation
from harness.dapr.heartbeat import HeartbeatSidecar
from harness.dapr.modern import ModernSidecar
from harness.simulation.environment.agents import Agents
from harness.simulation.environment.embedded import EmbeddedGroup
from harness.simulation.environment.hosts import HostProcess, SimulatedHost
from harness.simulation.environment.perturbations import Perturbation, Perturbations, PerturbedLoop
from harness.simulation.environment.sidecars import SERVICE, TYPE_SETS, SidecarProcess, Sidecars
from harness.simulation.environment.store import SharedStore, StoreClient
from harness.simulation.environment.transport import CountingNetwork, PerturbedTransport
from harness.simulation.goals import AgentGoal, DiskGoal, Goal
from harness.simulation.monitors.log import LogChecker
from harness.simulation.monitors.retries import MOVE, START, TABLE_MS, RetryMonitor, Waste
from harness.simulation.monitors.shards import ShardMonitor
from harness.simulation.plan import RESTART_MS, Plan
from harness.workloads.catalog import list_actors

NEW_REPLICAS = ("m1", "m2", "m3")
"""The replica group that a cluster move targets."""
CALLS = CallSettings(timeout_ms=4000)
IDLE_CHECK_MS = 1000
"""`RuntimeLimits.idle_check_ms` for simulated hosts."""
REMINDERS = ReminderSettings(scan_ms=3000, retry_ms=200, retry_max_ms=2000)
MISDIRECTED = {Goal.EARLY_CALL, Goal.LATE_CALL, Goal.LEASE_CHECK_FAILED, Goal.LEASE_OVER, Goal.STALE_FENCE}
TURN = "coro=<TurnExecutor._run_turn()"
"""Identifies a turn's task in its repr."""


class SimulatedRouter(Router):
    """A router that checks each table that it installs."""

    world: World
    name: str
    version = 0

    def _on_table_installed(self, view: TableView, leave_ms: int) -> None:
        super()._on_table_installed(view, leave_ms)
        self.world.check_table(self.name, self.version, view)
        self.version = view.version


class RouterProcess(NodeProcess):
    """A process that only calls actors."""

    router: SimulatedRouter


@define(eq=False)
class CheckedStateMachine:
    """The state machine of one replica, whose every step is checked."""

    world: World
    process: ReplicaProcess
    state_machine: ReplicatedStateMachine

    def apply(self, index: int, command: bytes) -> object:
        """See `StateMachine`."""
        before = self.state_machine.state
        result = self.state_machine.apply(index, command)
        call_outside(self.world.on_applied, self.process, command, before, self.state_machine.state, result)
        return result

    def snapshot(self) -> bytes:
        """See `StateMachine`. Checks every snapshot, because few are ever restored."""
        content, restored = self.state_machine.snapshot(), ReplicatedStateMachine()
        try:
            restored.restore(content)
            problem = "" if restored.state == self.state_machine.state else "differs from its state"
        except ValueError as error:
            problem = f"cannot be restored: {error}"
        if problem:
            self.world.report_violation("ReplicaAgreement", f"a snapshot of {self.process.name} {problem}")
        return content

    def restore(self, snapshot: bytes) -> None:
        """See `StateMachine`."""
        before = self.state_machine.state
        self.state_machine.restore(snapshot)
        call_outside(self.world.on_restored, self.process, before, self.state_machine.state)


@define(eq=False, slots=False)  # without slots, harness/traces/runs.py can make `propose` reject commands
class ObservedEngine:
    """Wraps an engine to perturb its responses and record the times of successful quorum checks."""

    world: World
    engine: Engine

    def __getattr__(self, name: str) -> Any:
        return getattr(self.engine, name)

    async def propose(self, command: bytes, *, timeout_ms: int) -> ApplyResult:
        """See `Engine`."""
        proposed_s = call_outside(self.world.loop.time)
        applied = await self._reply(self.engine.propose(command, timeout_ms=timeout_ms))
        reply = applied.result
        if (
            isinstance(reply, CommandResult)
            and reply.succeeded
            and isinstance(decode_request(command).command, ConfirmEpoch)
        ):
            self.world.confirmed_s = max(self.world.confirmed_s, proposed_s)
        return applied

    async def read_barrier(self, *, timeout_ms: int) -> int:
        """See `Engine`."""
        return await self._reply(self.engine.read_barrier(timeout_ms=timeout_ms))

    async def _reply[Result](self, access: Awaitable[Result]) -> Result:
        try:
            return await self.world.perturbations.maybe_delay(Perturbation.LOG, access)
        except (ProposalError, ReadFailed) as error:
            self.world.quiet.record_waste(Waste.PROPOSAL, f"{self.engine.replica_id}: {error}")
            raise


@define(eq=False)
class World(SimulatedCluster, ABC):
    """Manages the processes of a run. Must be created in a running `PerturbedLoop`.

    A subclass supplies the workload: `actor_types`, `owned_functions`, `call_actors` and `operate`.
    """

    network_type: ClassVar[type[CountingNetwork]] = CountingNetwork
    actor_types: ClassVar[tuple[type[Actor], ...]]
    owned_functions: ClassVar[tuple[type[Actor], ...]]
    host_settings: ClassVar[HostSettings] = HostSettings(
        calls=CALLS, limits=RuntimeLimits(idle_check_ms=IDLE_CHECK_MS, reminders=REMINDERS)
    )

    plan: Plan
    loop: PerturbedLoop = field(init=False)
    perturbations: Perturbations = field(init=False)
    recorder: Recorder = field(init=False)
    network: CountingNetwork = field(init=False)
    log: SharedLog | EmbeddedGroup = field(init=False)
    """The engines of all replicas."""
    checker: LogChecker = field(init=False)
    elsewhere: dict[str, tuple[SharedLog, LogChecker]] = field(init=False, factory=dict)
    """During and after a cluster move: the inactive group's log and checker, by replica name."""
    store: SharedStore = field(init=False)
    hosts: dict[str, HostProcess] = field(init=False, factory=dict)
    """The latest process of each host, by name. It is restarted if it exits."""
    lives: list[HostProcess] = field(init=False, factory=list)
    """Every host process ever started."""
    routers: list[RouterProcess] = field(init=False, factory=list)
    operators: list[asyncio.Task[None]] = field(init=False, factory=list)
    excused: Counter[str] = field(init=False, factory=Counter)
    """Active disk faults per replica. A replica with any may log errors."""
    lost: set[str] = field(init=False, factory=set)
    """Permanently lost nodes, which are exempt from the recovery checks."""
    hosts_with_lost_link: set[str] = field(init=False, factory=set)
    """Hosts with a permanently broken link to one replica. They may be evicted if that replica leads."""
    changes: int = 0
    """Number of operator request ids issued."""
    unchanged: list[str] = field(init=False, factory=list)
    """Ids of operator requests that were reported as not executed."""
    restores: int = 0
    """How often a backup was restored into new replicas."""
    others: int = 0
    """How many processes of other clusters and namespaces have started."""
    store_taken: bool = False
    """Whether another cluster took the state store, now or earlier."""
    store_lost: bool = False
    """Whether the other cluster definitely owns the store now."""
    confirmed_s: float = field(init=False)
    """Loop time at which the latest successful quorum check was proposed."""
    over: bool = False
    """Whether the run has ended."""
    long_turns: bool = True
    """Whether callers request long turns."""
    calls_wanted: bool = True
    """Set to False to stop the callers."""
    callers_continue: asyncio.Event = field(init=False, factory=asyncio.Event)
    """Cleared to pause the callers."""
    sidecars: Sidecars = field(init=False)
    agents: Agents = field(init=False)
    rare: Counter[Goal | DiskGoal | AgentGoal] = field(init=False, factory=Counter)
    quiet: RetryMonitor = field(init=False)
    committed_s: dict[int, float] = field(init=False, factory=dict)
    """When each version of the hosts' table was committed."""
    key_fences: dict[str, int] = field(init=False, factory=dict)
    """The fencing token of each owned key's last start."""
    grants: dict[tuple[str, int], tuple[int, HostProcess]] = field(init=False, factory=dict)
    """The fencing token and the host of the latest grant, by actor type and slot."""
    violation: asyncio.Future[PropertyViolation] = field(init=False)
    """Resolves with the first violation."""
    _most_run: bool = field(init=False, default=False)
    """Whether a majority of replicas is running."""

    def __attrs_post_init__(self) -> None:
        plan, loop = self.plan, asyncio.get_running_loop()
        service = HostServiceSettings(policy=plan.policy, slot_bits=plan.slot_bits, handoff=plan.handoff)
        super().__init__(plan.seed, self._first_replicas, service)
        assert isinstance(loop, PerturbedLoop)
        self.loop = loop
        self.confirmed_s = loop.time()
        self.violation = loop.create_future()
        self.callers_continue.set()
        self.recorder = Recorder(self.now_ns)
        self.perturbations = loop.perturbations = Perturbations(self.random("perturbations"), self.plan.delay_ms)
        self.quiet = RetryMonitor(self.now_s, is_quiet_run=self.plan.quiet is not None)
        self.network = self.network_type(self.random("network"), self.quiet.record_waste)
        self.network.replica_names = [*self._first_replicas, *NEW_REPLICAS]
        self.store = SharedStore(f"store-{self.plan.seed}")
        if self.plan.embedded is None:
            self.log = self.make_shared_log(plan.log)
        else:
            self.log = EmbeddedGroup(self, self.network.tcp, settings=self.plan.embedded)
        self.checker = LogChecker(self.record_goal)
        self.sidecars = Sidecars(tuple(self.addresses.split(",")))
        self.agents = Agents(self, plan, ShardMonitor(self.report_violation, self.record_goal))

    # -- the workload --------------------------------------------------------------------------------------------------

    @abstractmethod
    def call_actors(self, client: Client, random: Random, wanted: Callable[[], bool]) -> Coroutine[Any, Any, None]:
        """Return the work of one caller in a host or router. It ends when `wanted()` is false."""

    @abstractmethod
    def operate(self, random: Random) -> Coroutine[Any, Any, None]:
        """Return the work of one operator. It ends when `calls_wanted` is false."""

    # -- for all parts of a run ----------------------------------------------------------------------------------------

    def report_violation(self, name: str, text: str) -> None:
        """End the run because a property does not hold."""
        if not self.violation.done():
            self.violation.set_result(PropertyViolation(name, text))

    def record_goal(self, situation: Goal | DiskGoal | AgentGoal) -> None:
        """Count a coverage goal that the run has met."""
        self.rare[situation] += 1
        if situation in MISDIRECTED:
            self.quiet.record_waste(Waste.MISDIRECTED, situation)

    def count_retries(self) -> int:
        """Return the total number of call retries across all clients."""
        hosts = [life.host.client for life in self.lives if life.protocol is not None]
        return sum(client._invoker.stats.retried for client in (*hosts, *(each.router.client for each in self.routers)))  # noqa: SLF001

    def now_s(self) -> float:
        """Return the simulated seconds since the run started."""
        return call_outside(self.loop.time) - START_S

    @override
    def make_system(self, node: str, random: Random | None = None) -> System:
        return evolve(
            super().make_system(node, random),
            transport=PerturbedTransport(node, self.network, self.perturbations, self.quiet),
            abort_process=lambda: self.report_violation("NoUnexpectedErrors", f"{node} aborts its process"),
        )

    @override
    def _clock_rate(self, name: str) -> float:
        error = self.plan.clock_error_ppm / 1_000_000
        return 1 + self.random(f"clock of {name}").uniform(-error, error)

    # -- replicas ------------------------------------------------------------------------------------------------------

    @property
    def _first_replicas(self) -> list[str]:
        return [f"r{number}" for number in range(1, self.plan.replicas + 1)]

    def start_replica(self, name: str) -> None:
        """Start a replica, unless it is running or permanently lost."""
        if name not in self.lost and name not in self.processes:
            super().start_replica(name)
            self._count_replicas()

    @override
    def _configure_replica(self, name: str) -> dict[str, Any]:
        peers = NEW_REPLICAS if name in NEW_REPLICAS else self._first_replicas
        return {"peers": peers, "sidecars": SERVICE, "await_restore": self.restores > 0 or name in NEW_REPLICAS}

    @override
    def _make_engine(self, process: ReplicaProcess, state_machine: ReplicatedStateMachine) -> Engine:
        engine = self.log_of(process.name).build_engine(process.name, CheckedStateMachine(self, process, state_machine))
        return cast("Engine", ObservedEngine(self, engine))

    @override
    def kill_replica(self, name: str) -> None:
        super().kill_replica(name)
        self._count_replicas()

    def _count_replicas(self) -> None:
        """Record when the running replicas gain or lose a majority."""
        group = [name for name in self.replica_names if self.log_of(name) is self.log]
        running = sum(name in self.processes for name in group)
        if (2 * running > len(group)) != self._most_run:
            self._most_run = not self._most_run
            self.recorder.note("most_replicas_run", holds=self._most_run)

    def lose_cluster(self, *, has_backup: bool = True) -> None:
        """Replace all replicas with empty ones, which wait for a restore or else form a new cluster."""
        assert isinstance(self.log, SharedLog)
        for name in self.replica_names:
            self.kill_replica(name)
        self.restores += has_backup
        seen = self.log.seen
        self.log = self.make_shared_log(self.plan.log, f"log {self.restores}")
        self.log.seen = seen
        self.checker.reset()
        if not has_backup:  # a new cluster repeats the versions of the old one
            self.checker.views.clear()
        for name in self.replica_names:
            self.start_replica(name)

    def log_of(self, replica: str) -> SharedLog | EmbeddedGroup:
        """Return the log of this replica's group."""
        return self.elsewhere[replica][0] if replica in self.elsewhere else self.log

    def get_log_checker(self, replica: str) -> LogChecker:
        """Return the log checker of this replica's group."""
        return self.elsewhere[replica][1] if replica in self.elsewhere else self.checker

    def start_new_group(self) -> str:
        """Start the target replicas of a cluster move, and return their addresses."""
        assert isinstance(self.log, SharedLog)
        log = self.make_shared_log(self.plan.log, "log of the new group", NEW_REPLICAS)
        log.seen = self.log.seen
        self.elsewhere = dict.fromkeys(NEW_REPLICAS, (log, self.checker.for_successor()))
        self.replica_names = [*self.replica_names, *NEW_REPLICAS]
        for name in NEW_REPLICAS:
            self.start_replica(name)
        return join_addresses(NEW_REPLICAS)

    def _has_moved(self, replica: str) -> None:
        """Make this replica's group the active one."""
        assert isinstance(self.log, SharedLog)
        former, (self.log, self.checker) = (self.log, self.checker), self.elsewhere[replica]
        self.elsewhere = dict.fromkeys(self._first_replicas, former)

    def mark_key(self, host: str, what: str) -> str:
        """Return a mark's history key. A restore can undo marks, so the key includes the restore count."""
        return f"mark/{self.restores}/{host}/{what}"

    async def stop_replica(self, name: str) -> bool:
        """Stop a replica gracefully. Return False if it died first."""
        process = self.replicas[name]

        async def stop() -> None:  # a process that was started in this instant has no `replica` before its first step
            await process.replica.stop()

        if await self.run_until_done(process, stop()) is None:
            return False
        self._check_tasks(process)
        self.kill_replica(name)
        return True

    def on_applied(
        self, process: ReplicaProcess, command: bytes, before: ReplicatedState, after: ReplicatedState, reply: object
    ) -> None:
        """Check an entry that a replica has applied."""
        checker = self.get_log_checker(process.name)
        if after.applied_index > checker.last:
            self._check_changes(before, after)
        try:
            checker.on_applied(process.name, command, before, after, reply)
        except PropertyViolation as violation:
            self.report_violation(violation.name, violation.text)
        if after.restored_from and process.name in NEW_REPLICAS and process.name in self.elsewhere:
            self._has_moved(process.name)

    def on_restored(self, process: ReplicaProcess, before: ReplicatedState, after: ReplicatedState) -> None:
        """Check a snapshot that a replica has installed."""
        if before.applied_index:
            self.record_goal(DiskGoal.SNAPSHOT)
        try:
            self.get_log_checker(process.name).on_restored(process.name, after)
        except PropertyViolation as violation:
            self.report_violation(violation.name, violation.text)

    def _check_changes(self, before: ReplicatedState, after: ReplicatedState) -> None:
        """Check `GoneImpliesLeaseExpired`: a host that the log declares gone can no longer serve."""
        if before.epoch != after.epoch:
            others = [each for each in self.replicas.values() if each.alive and each.name != after.epoch_holder]
            if any(each.replica.leads() for each in others):
                self.record_goal(Goal.TWO_LEADERS)
        was, now = before.host_namespaces.get(self.plan.namespace), after.host_namespaces.get(self.plan.namespace)
        if was is None or now is None or was is now:
            return
        if now.version != was.version:
            self.committed_s.setdefault(now.version.wire, self.now_s())
            self.quiet.exempt(MOVE)
        if self.plan.policy is not Policy.EXCLUSIVE:
            return
        if _takes_slots(was) != _takes_slots(now):
            self.recorder.note("a_host_takes_slots", holds=_takes_slots(now))
        removed = _processes(was.members.values()) - _processes(now.members.values())
        gone = _processes(was.tombstones.values()) - _processes(now.tombstones.values())
        for life in self.lives:
            token = life.token
            if not life.alive or token not in removed | gone:
                continue
            if token in gone and not life.leaving:
                self.record_goal(Goal.FORGOTTEN)
            if life.may_serve():
                self.record_goal(Goal.REMOVED_SERVING)
                if token in gone:
                    self.report_violation(
                        "GoneImpliesLeaseExpired", f"{life.name} is declared gone, but may serve its slots"
                    )

    def check_table(self, reader: str, before: int, view: TableView) -> None:
        """Check `TableMonotonic` and `TableAgreement` for a table that replaces version `before`."""
        self.recorder.note("table", host=reader, version=view.version)
        for version, committed_s in self.committed_s.items():
            if 0 < before < version <= view.version:  # also the versions that the reader skips
                late_ms = 1000 * (self.now_s() - committed_s)
                if late_ms > TABLE_MS:
                    self.quiet.record_waste(Waste.LATE_TABLE, f"{reader}: {late_ms:.0f} ms")
        committed = self.checker.views.get((self.plan.namespace, view.version))
        if view.version < before:
            self.report_violation("TableMonotonic", f"{reader} installs version {view.version} after {before}")
        elif view.version and (committed is None or view.digest != committed.digest):
            self.report_violation(
                "TableAgreement", f"{reader} has a table that differs from committed version {view.version}"
            )

    def namespace(self) -> HostNamespace | None:
        """Return the latest committed state of the hosts' namespace."""
        return self.checker.state.host_namespaces.get(self.plan.namespace)

    # -- hosts ---------------------------------------------------------------------------------------------------------

    def living_hosts(self) -> list[HostProcess]:
        """Return the running hosts that are not lost. Two may temporarily share a name."""
        return [life for life in self.lives if life.alive and life.node not in self.lost]

    def start_host(self, name: str, *, elsewhere: bool = False) -> HostProcess:
        """Start a host on its previous node, or on a new one if that is taken or `elsewhere` is set."""
        last = next((life.node for life in reversed(self.lives) if life.name == name), name)
        node = f"{name}.{len(self.lives)}" if elsewhere or last in self.processes else last
        process = self.add_process(HostProcess, name, node)
        process.world, process.running_keys = self, {}
        process.random, process.background = self.random(f"actors of {node} {len(self.lives)}"), set()
        self.hosts[name] = process
        self.quiet.exempt(START)
        self.lives.append(process)
        process.program = process.start(self._run_host(process))
        call_outside(process.program.add_done_callback, lambda _: self._on_host_ended(process))
        return process

    async def _run_host(self, process: HostProcess) -> None:
        """Join the cluster, call actors, and leave on SIGTERM."""
        node, random = process.node, self.random(f"{process.node} {len(self.lives)}")
        host = process.host = self.make_host(
            SimulatedHost,
            node,
            self.make_system(node, random),
            process=process,
            actors=[
                *self.actor_types,
                *(self.owned_functions if self.plan.policy is Policy.EXCLUSIVE else ()),
                *list_actors(self.plan.workloads, self.plan.policy),
            ],
            name=process.name,
            namespace=self.plan.namespace,
            policy=self.plan.policy,
            store=StoreClient(self.store, process, self.link_store(node, random)),
            settings=self.host_settings,
        )
        try:
            await host.start()
        except (HostRefusedError, StoreError) as error:
            process.note("refused", reason=str(error))
            return
        async with asyncio.TaskGroup() as callers:
            # A call that begins while its own process leaves may wait for the slots that this process gives away.
            wanted = lambda: self.calls_wanted and node not in self.lost and not process.leaving  # noqa: E731
            calling = callers.create_task(self.call_actors(host.client, random, wanted))
            process.waits_for_signals = True
            await _wait_for_signal_or_stop(host)
            process.leaving = True
            if not await host.leave():
                process.note("cut_turns_off")
            if not host._membership.runner.deregistration_confirmed:  # noqa: SLF001
                process.note("left_unheard")
            calling.cancel()

    def _on_host_ended(self, process: HostProcess) -> None:
        """Check that a host exited cleanly, and schedule its restart."""
        if self.over or not process.alive:
            return
        error = None if process.program.cancelled() else process.program.exception()
        if error is not None:
            self.report_violation("NoUnexpectedErrors", f"the program of {process.name} ended with {error!r}")
        self._check_tasks(process)
        self.kill_host(process)
        self._restart_soon(process)

    def _restart_soon(self, process: HostProcess) -> None:
        self.loop.call_later(RESTART_MS / 1000, self.restart_host, process)

    def restart_host(self, process: HostProcess) -> None:
        """Start the successor of a dead process, as a supervisor would, unless it has one or has left for good."""
        if self.hosts.get(process.name) is process:
            self.start_host(process.name)

    def kill_host(self, process: HostProcess) -> None:
        """Kill a host, like SIGKILL."""
        self.kill(process)

    def stop_host(self, process: HostProcess, *, for_good: bool = True) -> None:
        """Ask a host to leave."""
        if for_good and self.hosts.get(process.name) is process:
            del self.hosts[process.name]
        process.send_signal(signal.SIGTERM)
        if not process.alive:  # it has not joined yet, and does not wait for signals
            self.kill_host(process)
            self._restart_soon(process)

    def _check_tasks(self, process: Process) -> None:
        """Check that a stopped process leaked no tasks."""
        tasks = [task for task in asyncio.all_tasks(self.loop) if getattr(task, "process", None) is process]
        left = [task for task in tasks if TURN not in repr(task)]  # actors may resist when their turns are cancelled
        if left:
            self.report_violation(
                "NoUnexpectedErrors", f"{process.name} exits and leaves {len(left)} tasks behind: {left[0]}"
            )

    # -- routers -------------------------------------------------------------------------------------------------------

    def start_router(self, name: str) -> RouterProcess:
        """Start a process that calls actors."""
        process = self.add_process(RouterProcess, name)
        self.routers.append(process)
        process.program = process.start(self._route(process))  # keep a reference so that the task is not collected
        return process

    async def _route(self, process: RouterProcess) -> None:
        random, calls = self.random(f"{process.name} 0"), self.host_settings.calls
        process.router = self.make_router(
            SimulatedRouter, process.name, random, namespace=self.plan.namespace, calls=calls
        )
        process.router.world, process.router.name = self, process.name
        async with process.router as router, asyncio.TaskGroup() as callers:
            for number in range(self.plan.callers):
                random = self.random(f"{process.name} caller {number}")
                callers.create_task(self.call_actors(router.client, random, lambda: self.calls_wanted))
            await self.loop.create_future()

    # -- sidecars ------------------------------------------------------------------------------------------------------

    def start_sidecar(self, name: str) -> None:
        """Start a sidecar with random actor types and protocol version."""
        random = self.random(f"{name} {self.now_ns()}")
        types, kind = random.choice(TYPE_SETS), HeartbeatSidecar if random.random() < 0.3 else ModernSidecar
        self.sidecars.start(name, self.network.transport(name), random, types, kind)

    def kill_sidecar(self, process: SidecarProcess) -> None:
        """Kill a sidecar, like SIGKILL."""
        self.kill(process)
        if process in self.sidecars.processes:
            self.sidecars.processes.remove(process)

    # -- everybody -----------------------------------------------------------------------------------------------------

    def nodes(self) -> list[str]:
        """Return the network nodes of all replicas, running hosts, routers, sidecars and agents."""
        processes = (*self.routers, *self.sidecars.processes)
        hosts = (host.node for host in self.living_hosts())
        return [
            *self.replica_names,
            *hosts,
            *(each.name for each in processes),
            *(each.node for each in self.agents.machines),
        ]

    def end(self) -> None:
        """End the run and kill all processes."""
        self.over = True
        super().end()
        for process in self.sidecars.processes:
            process.kill()

    def start(self) -> None:
        """Start all processes of the plan."""
        for name in self.replica_names:
            self.start_replica(name)
        for number in range(1, self.plan.hosts + 1):
            self.start_host(f"h{number}")
        for number in range(self.plan.sidecars):
            self.start_sidecar(f"s{number}")
        for _ in range(self.plan.agents):
            self.agents.add_machine()
        for number in () if self.plan.agents else (1, 2):
            self.start_router(f"c{number}")
            self.operators.append(self.loop.create_task(self.operate(self.random(f"operator {number}"))))


def get_world() -> World:
    """Return the world of the host process in which the caller runs."""
    process = current_process()
    assert isinstance(process, HostProcess)
    assert isinstance(process.world, World)
    return process.world


async def _wait_for_signal_or_stop(host: SimulatedHost) -> None:
    """Emulate `Host.serve_until_signal` for one simulated process.

    The real method signals every host on the event loop, which all simulated processes share.
    """
    asked = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asked.set)
    waits = asyncio.ensure_future(asked.wait()), asyncio.ensure_future(host.stopped())
    await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    for each in waits:
        each.cancel()


def _takes_slots(namespace: HostNamespace) -> bool:
    """Return whether any member can take slots, that is, is not leaving, cordoned or draining."""
    rejected = {name for name, mark in namespace.marks.items() if mark.cordoned or mark.draining}
    return any(name not in rejected and not member.host.leaving for name, member in namespace.members.items())


def _processes(those: Iterable[HostMember | Tombstone]) -> set[str]:
    """Return the process tokens of members or tombstones."""
    return {each.process if isinstance(each, Tombstone) else each.host.process for each in those}
