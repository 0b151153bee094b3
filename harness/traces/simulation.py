"""Runs small simulator plans, and records process traces and environment events.

True time advances in whole milliseconds and clock rates are whole percentages, so every clock reading is exact.
"""

import asyncio
import math
from collections.abc import Callable, Coroutine
from functools import partial
from random import Random
from typing import Any

from attrs import define, evolve, field, frozen

from callboard.core.state.slot_records import slot_of
from callboard.core.state.tracing import Fields, TraceSink
from callboard.system import System
from callboard.testing.simulated_cluster import ReplicaProcess
from callboard.testing.virtual_time import START_S, current_process
from harness.checkers.history import Recorder
from harness.simulation.environment.embedded import EmbeddedGroup
from harness.simulation.environment.hosts import HostProcess
from harness.simulation.environment.logs import capture_logs
from harness.simulation.environment.perturbations import PerturbedLoop
from harness.simulation.environment.sidecars import SidecarProcess
from harness.simulation.faults.disk import DiskInjector
from harness.simulation.faults.injector import Injector
from harness.simulation.plan import Plan
from harness.simulation.workloads.standard import StandardWorld
from harness.traces.model_sidecar import ModelSidecar
from harness.traces.tracelines import Record, deduplicate_entries

CLOCK_PARTS = 100
"""Clock ticks per millisecond."""
OVER_MS = 0.005
START_WAIT_S = 0.5
"""Delay between starting the processes and scheduling the faults."""
Program = Callable[["TracedWorld", ReplicaProcess], Coroutine[Any, Any, None]]
"""An additional task to run in each replica's process."""


class MillisecondLoop(PerturbedLoop):
    """Advances virtual time in whole milliseconds, so timers fire up to 1 ms late.

    A small offset keeps rounding errors from moving a clock into the previous millisecond.
    """

    def _advance_time(self) -> None:
        super()._advance_time()
        whole_ms = math.ceil(self._now_s * 1000 - OVER_MS - 0.001)
        self._now_s = max(self._now_s, (whole_ms + OVER_MS) / 1000)


@define(eq=False)
class _StoreNotes(Recorder):
    """Traces each state store access and the incarnation that made it."""

    emit: Callable[[str, Fields], None] = field(kw_only=True)
    slot_bits: int = field(kw_only=True)

    def note(self, kind: str, **fields: Any) -> None:
        """See `Recorder`."""
        super().note(kind, **fields)
        if kind == "store":
            actor_type, _, actor_id = fields["actor"].partition("/")
            where = {"actor_type": actor_type, "slot": slot_of(actor_type, actor_id, self.slot_bits), "actor": actor_id}
            who = {"incarnation": fields["incarnation"], "fence": fields["fence"]}
            self.emit("StoreAccepts" if fields["accepted"] else "StoreRejects", {**who, **where})


@define(eq=False)
class TracedWorld(StandardWorld):
    """A simulated cluster that records trace events. `at` counts milliseconds of true time since the start."""

    owned_functions = ()

    program: Program | None = None
    records: list[Record] = field(init=False, factory=list)
    program_tasks: list[asyncio.Task[None]] = field(init=False, factory=list)

    def __attrs_post_init__(self) -> None:
        super().__attrs_post_init__()
        self.recorder = _StoreNotes(self.now_ns, emit=partial(self._add, "store"), slot_bits=self.plan.slot_bits)
        if isinstance(self.log, EmbeddedGroup):
            self.log.trace = self.sink

    def sink(self, name: str) -> TraceSink:
        """Return a trace sink for the current process. It ignores events that checkers trigger from outside."""
        process = current_process()
        assert process is not None

        def write(event: str, fields: Fields) -> None:
            if current_process() is process:
                clocks: Fields = {"clock_ms": self.loop.time() * 1000, "clock_rate": process.clock_rate}
                if "serve_until_ms" in fields:
                    ends_s = process._to_true_time(int(str(fields["serve_until_ms"])) / 1000)  # noqa: SLF001
                    clocks["ends_at"] = math.ceil((ends_s - START_S) * 1000 - OVER_MS)
                self._add(name, event, {**fields, **clocks})

        return write

    def _add(self, name: str, event: str, fields: Fields) -> None:
        at = (self.now_ns() - round(START_S * 1e9)) // 1_000_000
        self.records.append({"at": at, "process": name, "event": event, **fields})

    def make_system(self, node: str, random: Random | None = None) -> System:
        """See `World`."""
        return evolve(super().make_system(node, random), trace=self.sink)

    def _clock_rate(self, name: str) -> float:
        """Return a random clock rate that is a whole number of ticks per millisecond."""
        most = self.plan.clock_error_ppm * CLOCK_PARTS // 1_000_000
        return 1 + self.random(f"clock of {name}").randint(-most, most) / CLOCK_PARTS

    def start_replica(self, name: str) -> None:
        """See `World`."""
        super().start_replica(name)
        if self.program is not None:
            process = self.replicas[name]
            self.program_tasks.append(process.start(self.program(self, process)))

    def start_sidecar(self, name: str) -> None:
        """See `World`. Every sidecar acknowledges all messages, as the specification assumes."""
        random = self.random(f"{name} {self.now_ns()}")
        process, protocol = self.sidecars.start(name, self.network.transport(name), random, ("T",), ModelSidecar)
        protocol.trace = process.call(self.sink, f"sidecar {name}")

    def kill_sidecar(self, process: SidecarProcess) -> None:
        """See `World`."""
        if process.alive:
            self._add(f"sidecar {process.name}", "Crash", {"host": process.sidecar.name})
        super().kill_sidecar(process)

    def kill_host(self, process: HostProcess) -> None:
        """See `World`."""
        if process.alive:
            self._add(f"host {process.name}", "Crash", {"incarnation": process.incarnation})
        super().kill_host(process)

    def start(self) -> None:
        """Start the cluster, omitting callers and operators if the plan has no hosts."""
        if self.plan.hosts:
            super().start()
            return
        for name in self.replica_names:
            self.start_replica(name)
        for number in range(self.plan.sidecars):
            self.start_sidecar(f"s{number}")


@frozen
class Recording:
    """The trace of one run. If the run violated a property, `violated` names it and the trace ends there."""

    records: list[Record]
    violated: str = ""


def record(plan: Plan, program: Program | None = None) -> Recording:
    """Run a plan's fault phase and return its recording."""
    with capture_logs(lambda *_: None, everything=False), asyncio.Runner(loop_factory=MillisecondLoop) as runner:
        return runner.run(_run(plan, program))


async def _run(plan: Plan, program: Program | None) -> Recording:
    world = TracedWorld(plan, program=program)
    world.loop.set_exception_handler(lambda _loop, context: world.report_violation("NoUnexpectedErrors", f"{context}"))
    world.start()
    await asyncio.sleep(START_WAIT_S)
    (DiskInjector(world) if plan.embedded else Injector(world)).schedule()
    await asyncio.wait([world.violation], timeout=plan.duration_ms / 1000)
    world.end()
    return Recording(
        deduplicate_entries(world.records), world.violation.result().name if world.violation.done() else ""
    )
