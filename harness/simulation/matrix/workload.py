"""A busy application on virtual time, for the fault matrix and the overload tests.

`keep_busy` and `call_mix` need only hosts that serve `Application`. `Workload` adds what the matrix needs: a checked
write to each slot once a second, and a turn in each slot that outlasts the run.
"""

import asyncio
import itertools
import math
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from random import Random
from statistics import fmean

from attrs import define, evolve, frozen

from callboard.core.state.slot_records import slot_of
from callboard.host import Actor, CallError, CallSettings, method, persistent
from callboard.host.client.client import Client
from callboard.testing.virtual_time import Process, Processor, compute, current_process
from harness.checkers.history import Outcome
from harness.simulation.environment.hosts import HostProcess
from harness.simulation.environment.world import World
from harness.simulation.workloads.actors import Ledger, RecordedTurn
from harness.simulation.workloads.callers import Caller

PROMPT_S = 2.0
"""Service is normal if calls take at most this much longer than their own work. One blocking call takes a third."""
DEFAULT_TIMEOUT_MS = CallSettings().timeout_ms
LONG_TURN_S = 3000


class Application(Actor):
    """Has a method for each way in which applications use their host."""

    calls = persistent(int)

    @method
    async def compute(self, duration_ms: int) -> None:
        """Hold the event loop, as computation or a synchronous library does."""
        compute(duration_ms)

    @method
    async def wait(self, duration_ms: int) -> None:
        """Wait for another service, then write."""
        await asyncio.sleep(duration_ms / 1000)
        self.calls += 1

    @method(interleave=True)
    async def poll(self, duration_ms: int) -> None:
        """Wait without holding the actor."""
        await asyncio.sleep(duration_ms / 1000)

    @method
    async def fan_out(self, duration_ms: int) -> None:
        """Call two other actors."""
        others = (self.context.actor(Application, f"{self.context.actor_id}-{number}") for number in (1, 2))
        await asyncio.gather(*(each.compute(duration_ms) for each in others))


@frozen
class CallerClass:
    """Callers of one method, which take its `actors` in turn and do not wait for earlier replies."""

    name: str
    method: str
    duration_ms: int
    calls_per_s: float
    actors: int
    timeout_ms: int = DEFAULT_TIMEOUT_MS


MIX = (
    CallerClass("short", "compute", 2, calls_per_s=2, actors=12, timeout_ms=3000),
    CallerClass("long", "wait", 8000, calls_per_s=0.5, actors=12, timeout_ms=30_000),
    CallerClass("nested", "fan_out", 5, calls_per_s=1, actors=6),
    CallerClass("polling", "poll", 3000, calls_per_s=1, actors=2, timeout_ms=20_000),
    CallerClass("hot", "compute", 50, calls_per_s=4, actors=1),
    CallerClass("blocking", "compute", 700, calls_per_s=0.2, actors=1),
)
WRITE = CallerClass("write", "append", 0, calls_per_s=16, actors=16)


class Worker(Actor):
    """Has a turn that outlasts the run, so that every lost lease shows as a cancellation."""

    @method
    async def work(self) -> None:
        """Wait, and record the cancellation."""
        process = current_process()
        assert isinstance(process, HostProcess)
        with RecordedTurn(self, "work"):
            try:
                await asyncio.sleep(LONG_TURN_S)
            except asyncio.CancelledError:
                process.note("cancelled")
                raise


@define
class Call:
    """One call. `succeeded_s` is infinite unless it was acknowledged."""

    caller: CallerClass
    actor_id: str
    started_s: float
    succeeded_s: float = math.inf

    @property
    def delay_s(self) -> float:
        """The latency, without the method's own duration."""
        return self.succeeded_s - self.started_s - self.caller.duration_ms / 1000

    def is_served(self, delay_max_s: float) -> bool:
        """Return whether the call succeeded within this delay."""
        return self.succeeded_s < math.inf and self.delay_s <= delay_max_s


def keep_busy(process: Process, random: Random) -> asyncio.Task[None]:
    """Give a host its own CPU, and use a quarter of it outside of turns, as a web application does."""

    async def work() -> None:
        while True:
            await asyncio.sleep(random.uniform(0, 0.6))
            compute(random.uniform(0, 200))

    process.processor = Processor(0)
    return process.start(work())


async def call_mix(client: Client, random: Random, duration_s: float, mix: Iterable[CallerClass] = MIX) -> list[Call]:
    """Start calls for `duration_s`, and return them when all have ended. Times count from the start."""
    clock, calls = asyncio.get_running_loop().time, list[Call]()
    began_s = clock()

    async def send(call: Call) -> None:
        actor = client.actor(Application, call.actor_id, timeout_ms=call.caller.timeout_ms)
        with suppress(CallError):
            await getattr(actor, call.caller.method)(call.caller.duration_ms)
            call.succeeded_s = clock() - began_s

    async def generate(caller: CallerClass) -> None:
        at_s, numbers = 0.0, itertools.cycle(range(caller.actors))
        while (at_s := at_s + random.uniform(0.5, 1.5) / caller.calls_per_s) < duration_s:
            await asyncio.sleep(began_s + at_s - clock())
            calls.append(Call(caller, f"{caller.name}-{next(numbers)}", at_s))
            tasks.create_task(send(calls[-1]))

    async with asyncio.TaskGroup() as tasks:
        for caller in mix:
            tasks.create_task(generate(caller))
    return calls


def find_worst_class(calls: Iterable[Call]) -> tuple[float, str]:
    """Return the lowest share of successful calls of any class of caller, and the name of that class."""
    outcomes = defaultdict[str, list[bool]](list)
    for call in calls:
        outcomes[call.caller.name].append(call.is_served(math.inf))
    return min((fmean(each), name) for name, each in outcomes.items())


def find_recovery(calls: Iterable[Call], delay_max_s: float) -> float:
    """Return the time from which every call is served, or infinity if the last write to an actor is not.

    An actor recovers with the first success of its last slow or failed write, or of a later one. Other calls are too
    far apart for that, and count by their start.
    """
    recovered_s: dict[str, float] = {}
    served: dict[str, bool] = {}
    for call in sorted(calls, key=lambda call: call.started_s):
        actor = call.actor_id
        if call.caller is WRITE:
            served[actor] = call.is_served(delay_max_s)
            recovered_s[actor] = min(recovered_s.get(actor, 0), call.succeeded_s) if served[actor] else call.succeeded_s
        elif not call.is_served(delay_max_s):
            recovered_s[actor] = call.started_s
    return max(recovered_s.values()) if all(served.values()) else math.inf


class Workload:
    """Calls actors from all routers of a world."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._tasks: list[asyncio.Task[None]] = []
        self.calls: list[Call] = []

    def _list_ids(self, actor_type: type[Actor]) -> list[str]:
        """Return one actor id for each slot."""
        bits, by_slot, ids = self._world.plan.slot_bits, dict[int, str](), map(str, itertools.count())
        while len(by_slot) < 1 << bits:
            actor_id = next(ids)
            by_slot.setdefault(slot_of(actor_type.__name__, actor_id, bits), actor_id)
        return list(by_slot.values())

    def start_long_turns(self) -> None:
        """Keep one turn running in each slot."""
        process = self._world.routers[-1]
        self._tasks += [
            process.start(_repeat_long_turn(process.router.client, each)) for each in self._list_ids(Worker)
        ]

    async def run(self, until_s: float) -> None:
        """Make calls until this time of the world. Then record the stored lists for the checkers."""
        world, ids, calls = self._world, self._list_ids(Ledger), []
        random, rotation = world.random("probes"), itertools.cycle(ids)
        began_s, process = world.now_s(), world.routers[-1]
        mix = process.start(call_mix(process.router.client, world.random("mix"), until_s - began_s))
        while world.now_s() < until_s:
            process = random.choice(world.routers)
            self.calls.append(probe := Call(WRITE, next(rotation), world.now_s()))
            calls.append(process.start(self._write(Caller(world, process.router.client, random, patient=True), probe)))
            await asyncio.sleep(1 / WRITE.calls_per_s)
        await asyncio.gather(*calls)
        for call in await mix:
            self.calls.append(evolve(call, started_s=began_s + call.started_s, succeeded_s=began_s + call.succeeded_s))
        for each in ids:
            world.recorder.note("final", key=f"list/{each}", value=world.store.list_of(world.plan.namespace, each))

    async def _write(self, caller: Caller, probe: Call) -> None:
        ledger, value = caller.client.actor(Ledger, probe.actor_id), self._world.recorder.new_process()
        outcome, _ = await caller.record_operation(
            "append", f"list/{probe.actor_id}", value, lambda token: ledger.append(value, token, 0, "")
        )
        if outcome is Outcome.OK:
            probe.succeeded_s = self._world.now_s()


async def _repeat_long_turn(client: Client, actor_id: str) -> None:
    while True:
        with suppress(CallError):
            await client.actor(Worker, actor_id, timeout_ms=1000 * LONG_TURN_S).work()
        await asyncio.sleep(1)
