"""Executes a simulation plan and checks the recorded history."""

import asyncio
import gc
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Any, override

from attrs import evolve, field, frozen

from callboard.core.state.records import ReplicatedState
from callboard.core.state.versions import Policy
from callboard.host.runtime.reminders.steady_clock import CLOCK_CHECK_MS, JUMP_DELAY_MS
from callboard.host.stores.base import is_message
from callboard.testing.shared_log import SharedLog
from harness.checkers.history import Outcome, Phase
from harness.checkers.violation import PropertyViolation
from harness.simulation.checkers.convergence import settle
from harness.simulation.checkers.history import UNDECIDED, find_violations
from harness.simulation.checkers.leaks import check_nothing_left
from harness.simulation.checkers.quiet import check_no_retries
from harness.simulation.checkers.shards import settle_shards
from harness.simulation.environment.hosts import HostProcess
from harness.simulation.environment.logs import capture_logs
from harness.simulation.environment.perturbations import PerturbedLoop
from harness.simulation.environment.world import CALLS, REMINDERS
from harness.simulation.faults.agents import AgentInjector
from harness.simulation.faults.disk import DiskInjector
from harness.simulation.faults.injector import Injector
from harness.simulation.monitors.log import LogChecker
from harness.simulation.monitors.retries import Waste
from harness.simulation.monitors.rounds import check_rounds
from harness.simulation.plan import Plan
from harness.simulation.workloads.callers import PLANNED_ERRORS, Caller
from harness.simulation.workloads.operators import Operator
from harness.simulation.workloads.owned_keys import check_keys_run
from harness.simulation.workloads.standard import StandardWorld
from harness.workloads.base import CLOCK_SET
from harness.workloads.catalog import select_workloads

START_S = 2.0
"""Warm-up time before the fault phase."""
END_S = 60.0
"""Time allowed for a graceful shutdown."""
HEALED_S = 900.0
"""A run that lasts this long after its fault phase is considered hung."""
Printer = Callable[[str], None]


@frozen
class Result:
    """The result of one run. `violated` is the name of the property that broke, empty if none did."""

    seed: int
    violated: str = ""
    text: str = ""
    calls: dict[str, int] = field(factory=dict)
    faults: dict[str, int] = field(factory=dict)
    effective: dict[str, int] = field(factory=dict)
    """Faults that had an effect."""
    perturbations: dict[str, int] = field(factory=dict)
    effective_perturbations: dict[str, int] = field(factory=dict)
    quiet: str = ""
    """The kind of the run, if it is a quiet one."""
    retries: int = 0
    """How often clients retried a call."""
    rare: dict[str, int] = field(factory=dict)
    undecided: bool = False
    """Whether a search for a linearization gave up, so that the run may hide a violation."""
    settled_ms: int = 0
    workloads: dict[str, int] = field(factory=dict)
    """The counts of all workloads."""
    owner_changes: int = 0
    """Number of slot moves."""
    leader_changes: int = 0
    simulated_s: float = 0.0
    cpu_s: float = 0.0
    digest: str = ""


ERRORS = frozenset({"error", "critical", "exception"})
NEWLINE = "\n"


def run_plan(plan: Plan, *, say: Printer | None = None) -> Result:
    """Run a plan. A broken property is part of the result; other exceptions are bugs of the simulator."""
    return (AgentRun if plan.agents else Run)(plan, say).execute()


@contextmanager
def disable_gc() -> Iterator[None]:
    """Disable automatic garbage collection and exclude existing objects from it.

    Otherwise finalizer timing would depend on what the process did before, which would break determinism.
    """
    gc.disable()
    gc.freeze()
    try:
        yield
    finally:
        gc.collect()
        gc.unfreeze()
        gc.enable()


class Run:
    """One run of a plan under all checkers. `say` receives every event as a line of text."""

    world_type: type[StandardWorld] = StandardWorld

    def __init__(self, plan: Plan, say: Printer | None) -> None:
        self.plan = plan
        self.say = say
        self.world: StandardWorld
        self.faults: Injector
        self.settled_ms = 0
        self.undecided = False

    def on_log(self, process: str, level: str, line: str) -> None:
        """Check a log line for unexpected warnings and errors."""
        if self.say is not None:
            self._print(f"{level}: {line if level in ERRORS else line.partition(NEWLINE)[0]}", process)
        if level == "warning" and not PLANNED_ERRORS.search(line):
            self.world.quiet.record_waste(Waste.WARNED, f"{process}: {line}")
        taken = (
            self.world.restores or self.world.store_taken
        ) and "has lost the state store to another cluster" in line
        out = "this host stopped" in line  # the world knows whose name was taken, and starts the others again
        cut_off = process in self.world.lost and "not committed within" in line  # a leader that never hears of another
        if level in ERRORS and not (self.world.excused[process] or taken or out or cut_off):
            self.world.report_violation("NoUnexpectedErrors", f"{process} logs: {line}")

    def _print(self, text: str, process: str = "") -> None:
        assert self.say is not None
        self.say(f"{self.world.now_s():9.4f} {process:4} {text}")

    async def main(self) -> PropertyViolation | None:
        """Run until the end or the first violation."""
        self.world = self.world_type(self.plan)
        self.faults = self._create_injector()
        if self.say is not None:
            self.world.recorder.listener = self._print
        self.world.loop.set_exception_handler(self._on_loop_error)
        course = asyncio.ensure_future(self._run_phases())
        ends: tuple[asyncio.Future[Any], ...] = (course, self.world.violation)
        longest_s = self.plan.duration_ms / 1000 + HEALED_S
        try:
            await asyncio.wait(ends, timeout=longest_s, return_when=asyncio.FIRST_COMPLETED)
        finally:  # also on Ctrl-C: live processes would keep the event loop from closing
            self.world.end()
        if self.world.violation.done():
            return self.world.violation.result()
        if not course.done():
            return PropertyViolation("Convergence", f"the run has not ended after {longest_s:g} s")
        try:
            course.result()
        except PropertyViolation as violation:
            return violation
        return self.check_history()

    def _create_injector(self) -> Injector:
        return DiskInjector(self.world) if self.plan.embedded else Injector(self.world)

    def _on_loop_error(self, _loop: object, context: dict[str, Any]) -> None:
        self.world.report_violation("NoUnexpectedErrors", f"{context['message']}: {context.get('exception')!r}")

    async def _run_phases(self) -> None:
        world = self.world
        world.start()
        await asyncio.sleep(START_S)
        if any(fault.kind == "set_clock" for fault in self.plan.faults):
            world.recorder.note(CLOCK_SET)
        world.recorder.phase = Phase.DURING
        self.faults.schedule()
        if self.plan.quiet:
            await check_no_retries(world, self.plan.duration_ms)
        else:
            await asyncio.sleep(self.plan.duration_ms / 1000)
        await self.faults.heal()
        world.recorder.note("healed")
        self.settled_ms = await settle(world)
        if self.plan.policy is Policy.EXCLUSIVE:
            await check_keys_run(world)
        there = {} if self.plan.quiet else await self._join_more_hosts()
        await self._read_all()
        await self._deliver_reminders()
        for workload in world.workloads:
            router = world.routers[0]
            await router.start(workload.for_caller(router.router.client, world.random("finish")).finish())
        await check_nothing_left(world)
        gc.collect()  # asyncio reports unretrieved exceptions of tasks in reference cycles only when they are collected
        for host, incarnation in there.items():
            if host.incarnation != incarnation and host.name not in world.hosts_with_lost_link:
                text = f"{host.name} lost incarnation {incarnation} after recovery, without any fault"
                raise PropertyViolation("Convergence", text)
        await self._end()

    async def _read_all(self) -> None:
        """Stop the workload, then read every list and mark. Each list read must succeed on the first try."""
        self.world.calls_wanted = False
        await asyncio.sleep((CALLS.timeout_ms + self.plan.long_ms) / 1000 + 1)
        await asyncio.gather(*self.world.operators)
        router, recorder = self.world.routers[0], self.world.recorder
        reader = Caller(self.world, router.router.client, self.world.random("reader"), patient=True)
        for number in range(self.plan.actors):
            outcome, value = await router.start(reader.read(str(number)))
            if outcome is not Outcome.OK:
                raise PropertyViolation("EventuallyServed", f"list {number} cannot be read after everything settled")
            if self.plan.policy is Policy.EVENTUAL:
                # The one activation that is left may have loaded the list before the last write of another.
                value = self.world.store.list_of(self.plan.namespace, str(number))
            recorder.note("final", key=f"list/{number}", value=value)
        await Operator(self.world, self.world.random("last operator")).read_all()

    async def _deliver_reminders(self) -> None:
        """Check `RemindersFire` and `MessagesArrive` by waiting for all due reminders and messages to be delivered."""
        world = self.world
        drift_ms = 2 * (world.loop.time() - START_S) * self.plan.clock_error_ppm / 1000
        bound_ms = REMINDERS.scan_ms + CLOCK_CHECK_MS + REMINDERS.retry_max_ms + drift_ms + 1000
        bound_ms += (
            min(JUMP_DELAY_MS, (world.loop.time() - START_S) * 1000) + CLOCK_CHECK_MS
        )  # in case a clock jump was corrected
        until_s = world.loop.time() + bound_ms / 1000
        since_ms = world.loop.wall_ms()
        message_crashes = 0  # a message also waits out the crashes of others in its line
        while due := [each for each in world.store.reminders() if each.due_at_ms <= since_ms]:
            message_crashes = max([message_crashes, *(each.unfinished for each in due if is_message(each.name))])
            crashes = message_crashes if is_message(due[0].name) else due[0].unfinished
            if world.loop.time() > until_s + REMINDERS.compute_crash_backoff_ms(crashes) / 1000:
                text = f"{due[0].name} of {due[0].key} was due at {due[0].due_at_ms}, and is over {bound_ms} ms late"
                raise PropertyViolation("MessagesArrive" if is_message(due[0].name) else "RemindersFire", text)
            await asyncio.sleep(0.1)

    async def _join_more_hosts(self) -> dict[HostProcess, int]:
        """Add two hosts under load. Only a table change exposes a leader that has lost track of a host's table.

        Returns:
            The incarnations of the existing hosts.
        """
        world = self.world
        world.long_turns = False
        world.callers_continue.clear()  # calls in this wait would take a fifth of a run's time, and show nothing
        await asyncio.sleep((CALLS.timeout_ms + self.plan.long_ms) / 1000)
        world.callers_continue.set()
        world.recorder.phase = Phase.AFTER
        there = {host: host.incarnation for host in world.living_hosts()}
        for number in (1, 2):
            world.start_host(f"late-{number}")
            await settle(world)
        return there

    async def _end(self) -> None:
        """Stop all hosts and replicas gracefully."""
        world = self.world
        hosts = world.living_hosts()
        for host in hosts:
            world.stop_host(host)
        until_s = world.loop.time() + END_S
        while any(host.alive for host in hosts):
            if world.loop.time() > until_s:
                names = [host.name for host in hosts if host.alive]
                raise PropertyViolation("EventuallyServed", f"{names} have not left within {END_S} s")
            await asyncio.sleep(0.1)
        for name in world.replica_names:
            if name not in world.lost:
                await world.stop_replica(name)

    def check_history(self) -> PropertyViolation | None:
        """Run the checkers over the whole history, and return the result."""
        states: dict[LogChecker, dict[str, ReplicatedState]] = {}
        for name, process in self.world.replicas.items():
            states.setdefault(self.world.get_log_checker(name), {})[name] = process.replica.state
        try:
            for checker, of_group in states.items():
                checker.compare_all(of_group)
            self.world.sidecars.check()
        except PropertyViolation as violation:
            return violation
        results = list(find_violations(self.world.recorder.history(), self.plan))
        found = [each for each in results if each.name != UNDECIDED]
        self.undecided = len(found) < len(results)
        found += islice(self._check_against_store_and_log(), 1)
        others = "".join(f"\nalso {each.name}: {each.text}" for each in found[1:])
        return PropertyViolation(found[0].name, found[0].text + others) if found else None

    def _check_against_store_and_log(self) -> Iterator[PropertyViolation]:
        """Yield a violation for each response that contradicts the store or the log."""
        world = self.world
        for key in world.store.conflicts:
            yield PropertyViolation("NoUnexpectedErrors", f"{key} has a version conflict with itself")
        for request_id in world.unchanged:
            if request_id in world.checker.succeeded:
                text = f"an operator was told that nothing was changed, but the log applied {request_id}"
                yield PropertyViolation("DefiniteOrUnknown", text)

    def execute(self) -> Result:
        """Run the plan in a new event loop."""
        begun_s = time.process_time()
        with disable_gc():
            return evolve(self._execute(), cpu_s=time.process_time() - begun_s)

    def _execute(self) -> Result:
        rounds = check_rounds(
            lambda *violated: self.world.report_violation(*violated),  # noqa: PLW0108
            lambda goal: self.world.record_goal(goal),  # noqa: PLW0108
        )
        logs = capture_logs(self.on_log, everything=self.say is not None)
        with logs, rounds, asyncio.Runner(loop_factory=PerturbedLoop) as runner:
            violation = runner.run(self.main())
        history = self.world.recorder.history()
        calls: dict[str, int] = {}
        for operation in history.operations:
            calls[operation.outcome.value] = calls.get(operation.outcome.value, 0) + 1
        faults, effective = self.faults.counts()
        seen = self.world.log.seen if isinstance(self.world.log, SharedLog) else {}
        return Result(
            seed=self.plan.seed,
            violated="" if violation is None else violation.name,
            text="" if violation is None else violation.text,
            calls=calls,
            faults=dict(sorted(faults.items())),
            effective=dict(sorted(effective.items())),
            perturbations={kind.value: count for kind, count in self.world.perturbations.made.items()},
            effective_perturbations={kind.value: count for kind, count in self.world.perturbations.effective.items()},
            quiet=str(self.plan.quiet or ""),
            retries=self.world.count_retries(),
            rare={goal.value: count for goal, count in sorted([*self.world.rare.items(), *seen.items()])},
            undecided=self.undecided,
            settled_ms=self.settled_ms,
            workloads={
                f"{kind.name}: {name}": count
                for kind in select_workloads(self.plan.workloads, self.plan.policy)
                for name, count in kind.count(history).items()
            },
            owner_changes=self.world.checker.owner_changes,
            leader_changes=max(0, self.world.checker.state.epoch - 1),
            simulated_s=self.world.now_s(),
            digest=self.world.recorder.digest(),
        )


class AgentRun(Run):
    """A run of agents and their services. `ShardMonitor` checks them throughout."""

    @override
    def _create_injector(self) -> Injector:
        return AgentInjector(self.world)

    @override
    async def _run_phases(self) -> None:
        world = self.world
        world.start()
        await asyncio.sleep(START_S + self.plan.handoff.wait_ms() / 1000)  # the first grant waits for one lease
        self.faults.schedule()
        await asyncio.sleep(self.plan.duration_ms / 1000)
        await self.faults.heal()
        world.recorder.note("healed")
        self.settled_ms = await settle_shards(world)
        for machine in world.agents.machines:
            await world.agents.stop_agent(machine)
        gc.collect()  # see `Run`
        await self._end()
