"""Simulated clients that call actors in a loop and record each operation."""

import asyncio
import re
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import aclosing
from functools import partial
from random import Random
from typing import Any, cast

from attrs import define, field

from callboard.host import ActorKey, CallError, CallOptions
from callboard.host.client.client import Client
from callboard.host.client.invoker import CLOSED
from callboard.host.common.results import AHEAD_MAX
from harness.checkers.history import Outcome
from harness.simulation.environment.perturbations import Perturbation
from harness.simulation.environment.world import World
from harness.simulation.monitors.retries import Waste
from harness.simulation.workloads.actors import RELAYS, Alarm, Ledger, Notebook, Tickets, Turnstile, ticket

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
    _process: int = field(init=False)

    def __attrs_post_init__(self) -> None:
        self._process = self.world.recorder.new_process()
        self.patient |= self.world.plan.quiet is not None

    async def call_while(self, wanted: Callable[[], bool]) -> None:
        """Make random calls, separated by think time, while `wanted()` is true."""
        work: dict[Callable[[str], Awaitable[object]], int] = {self.append: 42, self.read: 8, self._write: 14}
        work |= {self._pass_on: 10, self._remind: 8, self._tick: 4, self._issue: 8, self._watch: 6, self._enter: 5}
        while wanted():
            await self.world.callers_continue.wait()
            await asyncio.sleep(self.random.randint(*self.world.plan.think_ms) / 1000)
            if wanted():
                (call,) = self.random.choices(list(work), list(work.values()))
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
                await self._call_concurrently(
                    self.record_operation("write", key, None, write),
                    lambda other: other.record_operation("look", key, None, notebook.look),
                )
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

    # -- reminders and timers ------------------------------------------------------------------------------------------

    async def _remind(self, actor_id: str) -> None:
        """Set a reminder. If it is due soon, replace or cancel it at about the time of its delivery."""
        random, alarm, key = self.random, self.client.actor(Alarm, actor_id), f"Alarm/{actor_id}"
        name, due_ms = f"n{self.world.recorder.new_process()}", random.choice([20, 20, 500, 3000])
        outcome, _ = await self.record_operation("remind", key, name, partial(alarm.remind, name, due_ms))
        if outcome is Outcome.OK and due_ms == 20:
            await asyncio.sleep(random.randrange(10, 35) / 1000)
            if random.random() < 0.7:
                await self.record_operation("remind", key, name, partial(alarm.replace, name, random.choice([0, 50])))
            else:
                await self.record_operation("forget", key, name, partial(alarm.forget, name))

    async def _tick(self, actor_id: str) -> None:
        alarm = self.client.actor(Alarm, actor_id)
        if self.random.random() < 0.5:
            await self.record_operation("tick", f"Alarm/{actor_id}", None, partial(alarm.tick, 30, 400))
        else:
            await self.record_operation("beat", f"Alarm/{actor_id}", None, alarm.beat)

    # -- tickets -------------------------------------------------------------------------------------------------------

    async def _issue(self, actor_id: str) -> None:
        """Read a stream of new tickets. Half of the time another caller looks at the actor's tickets meanwhile."""
        random, tickets = self.random, self.client.actor(Tickets, actor_id)
        issue = partial(tickets.issue, random.randint(1, 3), random.choice([0, 3]), random.random() < 0.2)
        reading = self._read("issue", actor_id, issue)
        await (
            self._call_concurrently(reading, lambda other: other._watch(actor_id))  # noqa: SLF001
            if random.random() < 0.5
            else reading
        )

    async def _watch(self, actor_id: str) -> None:
        tickets = self.client.actor(Tickets, actor_id)
        if self.random.random() < 0.4:
            _, newest = await self.record_operation("newest", f"Tickets/{actor_id}", None, tickets.newest)
            self._check_seen_is_stored(actor_id, newest or "")
        else:
            count, pause_ms = (AHEAD_MAX + 4, 0) if self.random.random() < 0.1 else (4, 2)
            await self._read("watch", actor_id, partial(tickets.watch, count, pause_ms))

    async def _read(self, function: str, actor_id: str, stream: Callable[[str], AsyncIterator[str]]) -> None:
        """Read streamed tickets as one operation. The reader may be slow after one of them, and may leave after one."""
        slow_after, leaves_after = self.random.randrange(3), self.random.randrange(8)
        slow_ms = self.random.randrange(self.world.plan.long_ms if self._is_long() else 20)

        async def read(token: str) -> int:
            count = 0
            async with aclosing(cast("AsyncGenerator[str]", stream(token))) as results:
                async for result in results:
                    self._check_seen_is_stored(actor_id, result)
                    if function == "issue" and result != (expected := ticket(token, count)):
                        text = f"operation {token} repeats or skips a streamed result: {result}, not {expected}"
                        self.world.report_violation("DefiniteOrUnknown", text)
                    if count == leaves_after < 2:
                        break
                    if count == slow_after:
                        await asyncio.sleep(slow_ms / 1000)
                    count += 1
            return count

        await self.record_operation(function, f"Tickets/{actor_id}", None, read, Perturbation.READER)

    async def _enter(self, actor_id: str) -> None:
        """Make several calls together, so that they queue up and share a commit, and then one that commits alone."""
        turnstile = self.client.actor(Turnstile, actor_id)

        async def enter(ending: str) -> None:
            caller = Caller(self.world, self.client, self.random, self.patient)
            call = partial(turnstile.enter_alone if self.random.random() < 0.25 else turnstile.enter, ending)
            _, newest = await caller.record_operation("enter", f"Turnstile/{actor_id}", None, call)
            self._check_seen_is_stored(actor_id, newest or "", "Turnstile")

        async with asyncio.TaskGroup() as calls:
            for ending in self.random.choices(["writes", "reads", "raises"], [4, 1, 1], k=4):
                calls.create_task(enter(ending))
        await enter("writes")

    def _check_seen_is_stored(self, actor_id: str, seen: str, actor_type: str = "Tickets") -> None:
        """Check `SeenIsStored` at the moment the caller receives a ticket."""
        key, store = ActorKey(self.world.plan.namespace, actor_type, actor_id), self.world.store
        store.seen[seen] = key
        if not store.has(key, seen):
            store.seen_too_soon.append((seen, key))

    # -- for all calls -------------------------------------------------------------------------------------------------

    async def _call_concurrently(
        self, own: Coroutine[Any, Any, Any], other: Callable[[Caller], Coroutine[Any, Any, Any]]
    ) -> None:
        """Run `own` concurrently with a call from a second caller in this process."""
        async with asyncio.TaskGroup() as calls:
            calls.create_task(own)
            calls.create_task(other(Caller(self.world, self.client, self.random)))

    async def record_operation(
        self,
        function: str,
        key: str,
        argument: Any,
        call: Callable[[str], Awaitable[Any]],
        cancelled_as: Perturbation = Perturbation.CALLER,
    ) -> tuple[Outcome, Any]:
        """Run `call` with the operation's unique token, then record and return its outcome and result."""
        world, recorder = self.world, self.world.recorder
        number = recorder.invoke(self._process, function, key, argument)
        gives_up = not self.patient and self.random.randrange(100) < GIVES_UP_PERCENT
        try:
            async with asyncio.timeout(self.random.random() if gives_up else None):
                with world.perturbations.cancellable(cancelled_as):
                    result = await call(str(number))
        except (CallError, TimeoutError) as error:
            outcome = Outcome.FAIL if isinstance(error, CallError) and error.definite else Outcome.INFO
            text = f"{type(error).__name__}: {error}"[:200]
            recorder.complete(number, outcome, error=text)
            if not PLANNED_ERRORS.search(text):
                world.quiet.record_waste(
                    Waste.CUT_SHORT if function == "watch" else Waste.FAILED, f"{function}: {text}"
                )
            if outcome is Outcome.INFO:
                self._process = recorder.new_process()
            return outcome, None
        recorder.complete(number, Outcome.OK, result)
        return Outcome.OK, result
