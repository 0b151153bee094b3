"""Simulated clients that call actors in a loop and record each operation."""

import asyncio
import re
from collections.abc import Awaitable, Callable
from functools import partial
from random import Random
from typing import Any

from attrs import define

from callboard.host import CallOptions
from callboard.host.client.client import Client
from callboard.host.client.invoker import CLOSED
from harness.checkers.history import Operation, Outcome
from harness.simulation.environment.perturbations import Perturbation
from harness.simulation.environment.world import World
from harness.simulation.monitors.retries import Waste
from harness.simulation.workloads.actors import RELAYS, Ledger, Notebook
from harness.workloads.base import STREAM, Call, record_call

CALL_TIMEOUTS_MS = (2, 5, 50, 500, 4000)
"""Timeouts for `Notebook` calls. The shortest ones race with the response."""
GIVES_UP_PERCENT = 3
"""Percentage of calls that get a random client-side timeout of up to a second."""
PLANNED_ERRORS = re.compile(rf"PlannedError|ReentrancyError|changes were undone|{CLOSED}")
"""Errors caused by the workload itself, or by the caller's process shutting down."""


@define(eq=False)
class Caller:
    """A client that makes one call at a time. If `patient` (always in quiet runs), it never abandons a call."""

    world: World
    client: Client
    random: Random
    patient: bool = False

    def __attrs_post_init__(self) -> None:
        self.patient |= self.world.plan.quiet is not None

    async def step(self, _number: int) -> None:
        """Make a random call."""
        calls: list[Callable[[str], Awaitable[object]]] = [self.append, self.read, self._write, self._pass_on]
        (call,) = self.random.choices(calls, [42, 8, 14, 10])
        await call(str(self.random.randrange(self.world.plan.actors)))

    def _is_long(self) -> bool:
        """Decide at random whether to request a long turn."""
        return self.world.long_turns and self.random.randrange(100) < self.world.plan.long_percent

    # -- lists ---------------------------------------------------------------------------------------------------------

    async def append(self, actor_id: str, *, padding: int = 0) -> Outcome:
        """Append a unique value, adding `padding` bytes to the request."""
        random, plan = self.random, self.world.plan
        hold_ms, ending = random.choice([0, 0, 1, 5, 20]), ""
        if self._is_long():
            hold_ms = random.randrange(20, max(21, plan.long_ms))
            ending = "resists" if random.randrange(100) < plan.resist_percent else ""
        elif random.randrange(100) < 5:
            ending = "raises"
        if padding:
            ending = " " * padding
        ledger, value = self.client.actor(Ledger, actor_id), self.world.recorder.new_process()
        call = lambda token: ledger.append(value, token, hold_ms, ending)  # noqa: E731
        return (await self.record_operation("append", f"list/{actor_id}", value, call))[0]

    async def read(self, actor_id: str) -> tuple[Outcome, Any]:
        """Read a list."""
        ledger = self.client.actor(Ledger, actor_id)
        return await self.record_operation("read", f"list/{actor_id}", None, ledger.read)

    # -- notebooks and relays ------------------------------------------------------------------------------------------

    async def _write(self, actor_id: str) -> None:
        random, key = self.random, f"Notebook/{actor_id}"
        options: CallOptions = {} if self.patient else {"timeout_ms": random.choice(CALL_TIMEOUTS_MS)}
        notebook = self.client.actor(Notebook, actor_id, **options)
        write = partial(notebook.write, saves=random.random() < 0.5)
        match random.randrange(5):
            case 0:
                await self.record_operation("leave_task", key, None, notebook.leave_task)
            case 1:
                async with asyncio.TaskGroup() as calls:
                    calls.create_task(self.record_operation("write", key, None, write))
                    calls.create_task(self.record_operation("look", key, None, notebook.look))
            case _:
                await self.record_operation("write", key, None, write)

    async def _pass_on(self, _actor_id: str) -> None:
        random = self.random
        path = [f"{random.choice(list(RELAYS))}/{random.randrange(self.world.plan.actors)}" for _ in range(4)]
        path = path[: random.randrange(1, 4)]
        if self.patient:  # chains that take actors in different orders may wait for each other until their deadlines
            path.sort()
        path += path[: random.randrange(2)]
        first, _, actor_id = path[0].partition("/")
        await self.record_operation(
            "pass_on", path[0], path, partial(self.client.actor(RELAYS[first], actor_id).pass_on, path[1:])
        )

    # -- for all calls -------------------------------------------------------------------------------------------------

    async def record_operation(self, function: str, key: str, argument: Any, call: Call) -> tuple[Outcome, Any]:
        """Run `call` with the operation's unique token, then record and return its outcome and result."""
        operation = await self.record(function, key, argument, call)
        return operation.outcome, operation.result

    async def record(self, function: str, key: str, argument: Any, call: Call) -> Operation:
        """Make a call that may be abandoned or cancelled, and return its entry in the history."""
        world, gives_up = self.world, not self.patient and self.random.randrange(100) < GIVES_UP_PERCENT

        async def perturbed(token: str) -> Any:
            async with asyncio.timeout(self.random.random() if gives_up else None):
                with world.perturbations.cancellable(
                    Perturbation.READER if argument == STREAM else Perturbation.CALLER
                ):
                    return await call(token)

        operation = await record_call(world.recorder, function, key, argument, perturbed)
        if operation.error and not PLANNED_ERRORS.search(operation.error):
            waste = Waste.CUT_SHORT if function == "watch" else Waste.FAILED
            world.quiet.record_waste(waste, f"{function}: {operation.error}")
        return operation
