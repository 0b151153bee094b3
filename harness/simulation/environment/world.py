"""One simulated cluster: replicas, hosts, routers and sidecars as processes of one event loop."""

import asyncio
import signal
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from random import Random
from typing import Any, ClassVar, cast

from attrs import define, field

from callboard.consensus.interface import ApplyResult, Engine, ProposalError, ReadFailed
from callboard.core.hosts.host_events import Granted
from callboard.core.state.commands import ConfirmEpoch, decode_request
from callboard.core.state.records import CommandResult, ReplicatedState
from callboard.core.state.slot_records import HostMember, HostNamespace, Tombstone
from callboard.core.state.table_view import TableView
from callboard.core.state.versions import Policy
from callboard.host import Actor, Client, HostRefusedError, HostSettings, Router, StoreError
from callboard.host.client.settings import CallSettings
from callboard.host.common.limits import ReminderSettings, RuntimeLimits
from callboard.server.replica import Replica
from callboard.server.settings import HostServiceSettings
from callboard.server.state_machine import ReplicatedStateMachine
from callboard.system import System
from callboard.testing.shared_log import SharedLog
from callboard.testing.store_link import StoreFaults
from callboard.testing.virtual_time import START_S, Process, call_outside, current_process
from harness.checkers.history import Recorder
from harness.checkers.violation import PropertyViolation
from harness.dapr.heartbeat import HeartbeatSidecar
from harness.dapr.modern import ModernSidecar
from harness.simulation.environment.embedded import EmbeddedGroup
from harness.simulation.environment.hosts import HostProcess, SimulatedHost
from harness.simulation.environment.perturbations import Perturbation, Perturbations, PerturbedLoop
from harness.simulation.environment.replicas import PORT, make_replica
from harness.simulation.environment.sidecars import SERVICE, TYPE_SETS, SidecarProcess, Sidecars
from harness.simulation.environment.store import SharedStore, StoreClient
from harness.simulation.environment.transport import CountingNetwork, PerturbedTransport
from harness.simulation.goals import DiskGoal, Goal
from harness.simulation.monitors.log import LogChecker
from harness.simulation.monitors.retries import MOVE, START, TABLE_MS, RetryMonitor, Waste
from harness.simulation.plan import RESTART_MS, Plan
from harness.workloads.catalog import list_actors

NEW_REPLICAS = ("m1", "m2", "m3")
"""The replica group that a cluster move targets."""
STORE = "store"
"""The node of the state store."""
CALLS = CallSettings(timeout_ms=4000)
IDLE_CHECK_MS = 1000
"""`RuntimeLimits.idle_check_ms` for simulated hosts."""
CLOCK_STEP_S = 0.002
"""Rounding tolerance for a time computed from two millisecond clock readings."""
REMINDERS = ReminderSettings(scan_ms=3000, retry_ms=200, retry_max_ms=2000)
MISDIRECTED = {Goal.EARLY_CALL, Goal.LATE_CALL, Goal.LEASE_CHECK_FAILED, Goal.LEASE_OVER, Goal.STALE_FENCE}
TURN = "coro=<TurnExecutor._run_turn()"
"""Identifies a turn's task in its repr."""


class ReplicaProcess(Process):
    """A replica process, from start to exit."""

    replica: Replica
    program: asyncio.Task[None]


class SimulatedRouter(Router):
    """A router that checks each table that it installs."""

    world: World
    name: str
    version = 0

    def _on_table_installed(self, view: TableView, leave_ms: int) -> None:
        super()._on_table_installed(view, leave_ms)
        self.world.check_table(self.name, self.version, view)
        self.version = view.version


class RouterProcess(Process):
    """A process that only calls actors."""

    router: SimulatedRouter
    program: asyncio.Task[None]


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
class World(ABC):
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
    store_faults: dict[str, StoreFaults] = field(init=False, factory=dict)
    """By node."""
    replicas: dict[str, ReplicaProcess] = field(init=False, factory=dict)
    """The latest process of each replica, by name."""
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
    others: list[Process] = field(init=False, factory=list)
    """Processes that belong to another cluster or namespace."""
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
    rare: Counter[Goal | DiskGoal] = field(init=False, factory=Counter)
    quiet: RetryMonitor = field(init=False)
    committed_s: dict[int, float] = field(init=False, factory=dict)
    """When each version of the hosts' table was committed."""
    key_fences: dict[str, int] = field(init=False, factory=dict)
    """The fencing token of each owned key's last start."""
    violation: asyncio.Future[PropertyViolation] = field(init=False)
    """Resolves with the first violation."""
    _most_run: bool = field(init=False, default=False)
    """Whether a majority of replicas is running."""
    _fences: dict[tuple[str, int], int] = field(init=False, factory=dict)
    """The highest fencing token granted, by actor type and slot."""
    _owners: dict[tuple[str, int], HostProcess] = field(init=False, factory=dict)
    """The latest grantee of each slot."""

    def __attrs_post_init__(self) -> None:
        loop = asyncio.get_running_loop()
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
            self.log = SharedLog(self.random("log"), self.replica_names, self.reachable, self.plan.log)
        else:
            self.log = EmbeddedGroup(self, self.network.tcp, settings=self.plan.embedded)
        self.checker = LogChecker(self.record_goal)
        self.sidecars = Sidecars(tuple(self.cluster.split(",")))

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

    def record_goal(self, situation: Goal | DiskGoal) -> None:
        """Count a coverage goal that the run has met."""
        self.rare[situation] += 1
        if situation in MISDIRECTED:
            self.quiet.record_waste(Waste.MISDIRECTED, situation)

    def count_retries(self) -> int:
        """Return the total number of call retries across all clients."""
        hosts = [life.host.client for life in self.lives if life.protocol is not None]
        return sum(client._invoker.stats.retried for client in (*hosts, *(each.router.client for each in self.routers)))  # noqa: SLF001

    def random(self, what: str) -> Random:
        """Return a separate seeded generator for `what`, so that unrelated changes do not shift its sequence."""
        return Random(f"{self.plan.seed} {what}")

    def now_ns(self) -> int:
        """Return the simulation time, unaffected by process clock drift."""
        return round(call_outside(self.loop.time) * 1_000_000_000)

    def now_s(self) -> float:
        """Return the simulated seconds since the run started."""
        return call_outside(self.loop.time) - START_S

    def _make_system(self, node: str, life: int) -> System:
        return System(
            PerturbedTransport(node, self.network, self.perturbations, self.quiet),
            self.loop,
            self.random(f"{node} {life}"),
            process_id=int,
            cpu_s=lambda: self.loop.computed_s,
            read_memory=tuple,
            abort_process=lambda: self.report_violation("NoUnexpectedErrors", f"{node} aborts its process"),
        )

    def _clock_rate(self, name: str) -> float:
        error = self.plan.clock_error_ppm / 1_000_000
        return 1 + self.random(f"clock of {name}").uniform(-error, error)

    # -- replicas ------------------------------------------------------------------------------------------------------

    @property
    def replica_names(self) -> list[str]:
        """The names of all replicas, which are their nodes too."""
        return [*self._first_replicas, *(NEW_REPLICAS if self.elsewhere else ())]

    @property
    def _first_replicas(self) -> list[str]:
        return [f"r{number}" for number in range(1, self.plan.replicas + 1)]

    @property
    def cluster(self) -> str:
        """The addresses of all replicas."""
        return ",".join(f"{name}:{PORT}" for name in self.replica_names)

    def reachable(self, sender: str, receiver: str) -> bool:
        """Return whether consensus messages currently get from `sender` to `receiver`."""
        frozen = self.replicas[sender].frozen or self.replicas[receiver].frozen
        return not frozen and self.network.reachable(sender, receiver)

    def start_replica(self, name: str) -> None:
        """Start a replica, unless it is running or permanently lost."""
        if name in self.lost or (name in self.replicas and self.replicas[name].alive):
            return
        process = self.replicas[name] = ReplicaProcess(name, clock_rate=self._clock_rate(name))
        process.program = process.start(self._serve(process))
        self._count_replicas()

    async def _serve(self, process: ReplicaProcess) -> None:
        plan, name = self.plan, process.name
        group = NEW_REPLICAS if name in NEW_REPLICAS else self._first_replicas
        process.replica = make_replica(
            name,
            group,
            self._make_system(name, self.now_ns()),
            lambda state_machine: self._make_engine(process, state_machine),
            sidecars=SERVICE,
            host_service=HostServiceSettings(policy=plan.policy, slot_bits=plan.slot_bits, handoff=plan.handoff),
            await_restore=self.restores > 0 or name in NEW_REPLICAS,
        )
        await process.replica.start()

    def _make_engine(self, process: ReplicaProcess, state_machine: ReplicatedStateMachine) -> Engine:
        engine = self.log_of(process.name).build_engine(process.name, CheckedStateMachine(self, process, state_machine))
        return cast("Engine", ObservedEngine(self, engine))

    def kill_replica(self, name: str) -> None:
        """Kill a replica, like SIGKILL."""
        self.replicas[name].kill()
        self.network.fail(name)
        self.log_of(name).on_crash(name)
        self._count_replicas()

    def _count_replicas(self) -> None:
        """Record when the running replicas gain or lose a majority."""
        group = [name for name in self.replica_names if self.log_of(name) is self.log]
        running = sum(name in self.replicas and self.replicas[name].alive for name in group)
        if (2 * running > len(group)) != self._most_run:
            self._most_run = not self._most_run
            self.recorder.note("most_replicas_run", holds=self._most_run)

    def lose_cluster(self) -> None:
        """Replace all replicas with empty ones that wait for a restore."""
        assert isinstance(self.log, SharedLog)
        for name in self.replica_names:
            self.kill_replica(name)
        self.restores += 1
        seen = self.log.seen
        self.log = SharedLog(self.random(f"log {self.restores}"), self.replica_names, self.reachable, self.plan.log)
        self.log.seen = seen
        self.checker.reset()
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
        log = SharedLog(self.random("log of the new group"), NEW_REPLICAS, self.reachable, self.plan.log)
        log.seen = self.log.seen
        self.elsewhere = dict.fromkeys(NEW_REPLICAS, (log, self.checker.for_successor()))
        for name in NEW_REPLICAS:
            self.start_replica(name)
        return ",".join(f"{name}:{PORT}" for name in NEW_REPLICAS)

    def _has_moved(self, replica: str) -> None:
        """Make this replica's group the active one."""
        assert isinstance(self.log, SharedLog)
        former, (self.log, self.checker) = (self.log, self.checker), self.elsewhere[replica]
        self.elsewhere = dict.fromkeys(self._first_replicas, former)

    def mark_key(self, host: str, what: str) -> str:
        """Return a mark's history key. A restore can undo marks, so the key includes the restore count."""
        return f"mark/{self.restores}/{host}/{what}"

    async def run_until_done[Result](
        self, process: Process, work: Coroutine[Any, Any, Result]
    ) -> asyncio.Task[Result] | None:
        """Run `work` in a process, and return its finished task. None if the process dies first."""
        task, died = process.start(work), asyncio.Event()
        process.at_exit(died.set)
        await asyncio.wait([task, self.loop.create_task(died.wait())], return_when=asyncio.FIRST_COMPLETED)
        return task if process.alive else None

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

    def leader(self) -> ReplicaProcess | None:
        """Return the serving leader, if any."""
        name = self.log.leader
        process = None if name is None else self.replicas[name]
        return process if process is not None and process.alive and process.replica.leads() else None

    def namespace(self) -> HostNamespace | None:
        """Return the latest committed state of the hosts' namespace."""
        return self.checker.state.host_namespaces.get(self.plan.namespace)

    # -- hosts ---------------------------------------------------------------------------------------------------------

    def living_hosts(self) -> list[HostProcess]:
        """Return the running hosts that are not lost. Two may temporarily share a name."""
        return [life for life in self.lives if life.alive and life.node not in self.lost]

    def start_host(self, name: str, *, elsewhere: bool = False) -> HostProcess:
        """Start a host on its previous node, or on a new one if that is taken or `elsewhere` is set."""
        taken = {life.node for life in self.lives if life.alive} | {each.name for each in self.others if each.alive}
        last = next((life.node for life in reversed(self.lives) if life.name == name), name)
        node = f"{name}.{len(self.lives)}" if elsewhere or last in taken else last
        process = HostProcess(name, clock_rate=self._clock_rate(node))
        process.node, process.world, process.running_keys = node, self, {}
        process.random, process.background = self.random(f"actors of {node} {len(self.lives)}"), set()
        self.hosts[name] = process
        self.quiet.exempt(START)
        self.lives.append(process)
        process.program = process.start(self._run_host(process))
        call_outside(process.program.add_done_callback, lambda _: self._on_host_ended(process))
        return process

    async def _run_host(self, process: HostProcess) -> None:
        """Join the cluster, call actors, and leave on SIGTERM."""
        node, system = process.node, self._make_system(process.node, len(self.lives))
        faults = self.store_faults.setdefault(node, StoreFaults())
        reachable = lambda: self.network.reachable(node, STORE)  # noqa: E731
        host = process.host = SimulatedHost(
            process,
            listen=f"{node}:7301",
            cluster=self.cluster,
            actors=[
                *self.actor_types,
                *(self.owned_functions if self.plan.policy is Policy.EXCLUSIVE else ()),
                *list_actors(self.plan.workloads, self.plan.policy),
            ],
            name=process.name,
            namespace=self.plan.namespace,
            policy=self.plan.policy,
            store=StoreClient(self.store, process, system.random, self.recorder, faults, reachable),
            settings=self.host_settings,
            system=system,
        )
        try:
            await host.start()
        except (HostRefusedError, StoreError) as error:
            process.note("refused", reason=str(error))
            return
        async with asyncio.TaskGroup() as callers:
            # A call that begins while its own process leaves may wait for the slots that this process gives away.
            wanted = lambda: self.calls_wanted and node not in self.lost and not process.leaving  # noqa: E731
            calling = callers.create_task(self.call_actors(host.client, system.random, wanted))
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
        """Restart a host whose program ended, as a supervisor would, if the host is still wanted."""

        def restart() -> None:
            if self.hosts.get(process.name) is process:
                self.start_host(process.name)

        self.loop.call_later(RESTART_MS / 1000, restart)

    def kill_host(self, process: HostProcess) -> None:
        """Kill a host, like SIGKILL."""
        process.kill()
        self.network.fail(process.node)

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

    def check_grant(self, process: HostProcess, effect: Granted) -> None:
        """Check `SingleActivation` and `FenceMonotonic`: no other host holds these slots, and their tokens rise."""
        if self.plan.policy is not Policy.EXCLUSIVE or effect.again:
            return
        for span in effect.spans:
            for slot in range(span.first, span.first + span.count):
                place = (span.actor_type, slot)
                if span.fence <= self._fences.get(place, 0):
                    text = f"{process.name} gets {place} under fence {span.fence} after {self._fences[place]}"
                    self.report_violation("FenceMonotonic", text)
                self._fences[place] = span.fence
                for other in self.lives:
                    if other is process or not other.alive:
                        continue
                    if other.holds(*place):
                        self.report_violation(
                            "SingleActivation", f"{process.name} and {other.name} both may serve {place}"
                        )
                    elif other is self._owners.get(place) and not other.leaving and other.lease_is_over():
                        self.record_goal(Goal.GRANTED_WHILE_RETAINED)
                self._owners[place] = process

    def check_lease(self, process: HostProcess, base_ms: int) -> None:
        """Check `GoneImpliesLeaseExpired`: a quorum confirmed the leader after the lease was requested.

        Otherwise the next leader might not wait for the lease. `base_ms` is the request time on the host's clock.
        """
        asked_s = self.loop.time() - (process.now_ms() - base_ms) / 1000 / process.clock_rate
        if asked_s - CLOCK_STEP_S > self.confirmed_s:
            early_ms = (asked_s - self.confirmed_s) * 1000
            text = f"{process.name} has a lease that begins {early_ms:.0f} ms after the last quorum check"
            self.report_violation("GoneImpliesLeaseExpired", text)

    def check_not_retained(self, process: HostProcess, actor_type: str, slot: int, actor_id: str | None) -> None:
        """Check `SingleActivation`: no previous owner still retains the admitted actor."""
        for other in self.lives:
            if other is not process and other.alive and actor_id in other.retained(actor_type, slot):
                self.report_violation(
                    "SingleActivation", f"{process.name} admits {actor_type}/{actor_id} while {other.name} retains it"
                )

    # -- routers -------------------------------------------------------------------------------------------------------

    def start_router(self, name: str) -> RouterProcess:
        """Start a process that calls actors."""
        process = RouterProcess(name, clock_rate=self._clock_rate(name))
        self.routers.append(process)
        process.program = process.start(self._route(process))  # keep a reference so that the task is not collected
        return process

    async def _route(self, process: RouterProcess) -> None:
        process.router = SimulatedRouter(
            cluster=self.cluster,
            namespace=self.plan.namespace,
            calls=self.host_settings.calls,
            system=self._make_system(process.name, 0),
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
        process.kill()
        self.network.fail(process.name)
        if process in self.sidecars.processes:
            self.sidecars.processes.remove(process)

    # -- everybody -----------------------------------------------------------------------------------------------------

    def nodes(self) -> list[str]:
        """Return the network nodes of all replicas, running hosts, routers and sidecars."""
        processes = (*self.routers, *self.sidecars.processes)
        hosts = (host.node for host in self.living_hosts())
        return [*self.replica_names, *hosts, *(each.name for each in processes)]

    def end(self) -> None:
        """End the run and kill all processes."""
        self.over = True
        for process in (*self.replicas.values(), *self.lives, *self.routers, *self.sidecars.processes, *self.others):
            process.kill()

    def start(self) -> None:
        """Start all processes of the plan."""
        for name in self.replica_names:
            self.start_replica(name)
        for number in range(1, self.plan.hosts + 1):
            self.start_host(f"h{number}")
        for number in range(self.plan.sidecars):
            self.start_sidecar(f"s{number}")
        for number in (1, 2):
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
