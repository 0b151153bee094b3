"""The workload of a simulated run: what its hosts serve, and who calls them."""

import asyncio
from collections.abc import Callable, Coroutine
from random import Random
from typing import Any, ClassVar

from callboard.host import Actor, Client
from harness.simulation.environment.world import World
from harness.simulation.workloads.actors import KINDS
from harness.simulation.workloads.callers import Caller
from harness.simulation.workloads.operators import Operator
from harness.simulation.workloads.owned_keys import serve_tenant


class StandardWorld(World):
    """A cluster that runs every workload of this package."""

    actor_types: ClassVar[tuple[type[Actor], ...]] = KINDS
    owned_functions: ClassVar[tuple[type[Actor], ...]] = (serve_tenant,)

    def call_actors(self, client: Client, random: Random, wanted: Callable[[], bool]) -> Coroutine[Any, Any, None]:
        """See `World`."""
        caller = Caller(self, client, random)

        async def call_and_append() -> None:
            async with asyncio.TaskGroup() as callers:
                callers.create_task(caller.call_while(wanted))
                callers.create_task(self.appends.call_while(wanted, client, random))

        return call_and_append() if self.plan.has_idempotent_calls else caller.call_while(wanted)

    def operate(self, random: Random) -> Coroutine[Any, Any, None]:
        """See `World`."""
        return Operator(self, random).work()
