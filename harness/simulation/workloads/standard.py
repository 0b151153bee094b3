"""Runs the workloads of a plan in a simulated cluster, beside the calls that every run makes."""

import asyncio
from collections.abc import Callable, Coroutine
from functools import cached_property
from itertools import count
from random import Random
from typing import Any, ClassVar, override

from attrs import define, field

from callboard.host import Actor, Client
from harness.checkers.history import Operation
from harness.simulation.environment.world import World
from harness.simulation.workloads.actors import KINDS, RecordedTurn
from harness.simulation.workloads.callers import Caller
from harness.simulation.workloads.operators import Operator
from harness.simulation.workloads.owned_keys import serve_tenant
from harness.workloads.base import Call, RecordedWorkload, Suite
from harness.workloads.catalog import select_workloads


@define(eq=False)
class SimulatedSuite(Suite):
    """Checks the turns of a workload against the grants, and perturbs its calls."""

    world: World = field(kw_only=True)

    @override
    def record_turn(self, actor: Actor, what: str, token: str = "") -> RecordedTurn:
        return RecordedTurn(actor, what, token=token)

    @override
    def draw_pause_ms(self, random: Random) -> int:
        plan = self.world.plan
        return random.randrange(
            plan.long_ms if self.world.long_turns and random.randrange(100) < plan.long_percent else 20
        )

    @override
    async def record_operation(
        self, caller: RecordedWorkload, function: str, key: str, argument: Any, call: Call
    ) -> Operation:
        return await Caller(self.world, caller.client, caller.random).record(function, key, argument, call)


class StandardWorld(World):
    """A cluster with callers, operators and owned keys."""

    actor_types: ClassVar[tuple[type[Actor], ...]] = KINDS
    owned_functions: ClassVar[tuple[type[Actor], ...]] = (serve_tenant,)

    @cached_property
    def workloads(self) -> list[RecordedWorkload]:
        """The workloads of the plan."""
        suite = SimulatedSuite(self.recorder, self.plan.actors, clock_error_ppm=self.plan.clock_error_ppm, world=self)
        workloads = [kind(suite) for kind in select_workloads(self.plan.workloads, self.plan.policy)]
        for workload in workloads:
            workload.store, workload.namespace = self.store, self.plan.namespace
        return workloads

    @cached_property
    def _numbers(self) -> count[int]:
        return count(1)

    async def call_actors(self, client: Client, random: Random, wanted: Callable[[], bool]) -> None:
        """See `World`."""

        async def repeat(caller: Caller | RecordedWorkload, think_factor: int) -> None:
            while wanted():
                await asyncio.sleep(think_factor * random.randint(*self.plan.think_ms) / 1000)
                await self.callers_continue.wait()
                if wanted():
                    await caller.step(next(self._numbers))

        async with asyncio.TaskGroup() as callers:
            callers.create_task(repeat(Caller(self, client, random), 1))
            for workload in self.workloads:
                callers.create_task(repeat(workload.for_caller(client, random), workload.think_factor))

    def operate(self, random: Random) -> Coroutine[Any, Any, None]:
        """See `World`."""
        return Operator(self, random).work()
