"""Actors and generators for the load shapes in test_shapes.py."""

import asyncio
import itertools
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from functools import partial
from typing import Any, ClassVar

from callboard.host import Actor, CallError, Commit, MemoryStore, method, persistent
from callboard.testing import ActorTestCluster
from callboard.testing.virtual_time import compute

MakeCall = Callable[[], Awaitable[object]]


def now() -> float:
    return asyncio.get_running_loop().time()


async def run_steps(wait_ms: int, cpu_ms: int, steps: int = 1) -> None:
    """Wait, unless `wait_ms` is 0, and then compute, `steps` times."""
    for _ in range(steps):
        if wait_ms:
            await asyncio.sleep(wait_ms / 1000)
        if cpu_ms:
            compute(cpu_ms)


class Worker(Actor):
    @method
    async def work(self, wait_ms: int, cpu_ms: int, steps: int = 1, children: int = 0) -> None:
        work = partial(run_steps, wait_ms, cpu_ms, steps)
        await (asyncio.gather(*(work() for _ in range(children))) if children else work())

    @method
    async def stream(self, wait_ms: int, cpu_ms: int, steps: int) -> AsyncIterator[None]:
        for _ in range(steps):
            yield None
            await run_steps(wait_ms, cpu_ms)

    @method(interleave=True)
    async def work_in_timer(self, wait_ms: int, cpu_ms: int) -> None:
        done = asyncio.Event()

        async def work() -> None:
            await run_steps(wait_ms, cpu_ms)
            done.set()

        self.context.start_timer("work", work, due_ms=100)
        await done.wait()


class Saver(Actor):
    count = persistent(int)

    @method
    async def work(self, wait_ms: int, cpu_ms: int) -> None:
        await run_steps(wait_ms, cpu_ms)
        self.count += 1


class Loader(Actor):
    """Its id begins with the time that `on_activate` waits, and the time that it then computes."""

    async def on_activate(self) -> None:
        wait_ms, cpu_ms, _ = self.context.actor_id.split()
        await run_steps(int(wait_ms), int(cpu_ms))

    @method
    async def ping(self) -> None:
        pass


class Fetcher(Actor):
    """Queries a dependency, which hangs while `is_up` is not set."""

    is_up: ClassVar[asyncio.Event]

    @method
    async def fetch(self, cpu_ms: int) -> None:
        await asyncio.sleep(0.1)
        await self.is_up.wait()
        compute(cpu_ms)


class Room(Actor):
    async def on_activate(self) -> None:
        self.posted = asyncio.Event()

    @method(interleave=True)
    async def subscribe(self, history_ms: int) -> AsyncIterator[None]:
        await run_steps(5, history_ms)
        while True:
            posted = self.posted
            yield None
            await posted.wait()
            compute(1)

    @method
    async def post(self) -> None:
        self.posted.set()
        self.posted = asyncio.Event()


class Neighbor(Worker):
    """Gets light traffic beside each shape."""


WORKERS: list[type[Worker]] = [type(f"Worker{number}", (Worker,), {}) for number in range(12)]
"""Separate actor types, so that each has its own flow and pace."""
ACTORS: list[type[Actor]] = [Worker, Saver, Loader, Fetcher, Room, Neighbor, *WORKERS]


class SlowStore(MemoryStore):
    """Commits one actor at a time, in `commit_ms`."""

    def __init__(self) -> None:
        super().__init__()
        self.commit_ms = 0
        self._connection = asyncio.Lock()

    async def commit(self, commit: Commit) -> int:
        async with self._connection:
            await asyncio.sleep(self.commit_ms / 1000)
        return await super().commit(commit)


class Load:
    """Makes calls, each to a new actor. Only those of `burst` and `offer` are counted."""

    def __init__(self, cluster: ActorTestCluster, seed: int) -> None:
        self.cluster = cluster
        self.random = random.Random(seed)
        self.served_s: list[float] = []
        """When each successful call ended."""
        self.errors: list[CallError] = []
        self._numbers = itertools.count()

    def actor[ActorT: Actor](self, kind: type[ActorT], prefix: str = "", timeout_ms: int = 10_000) -> ActorT:
        return self.cluster.client.actor(kind, f"{prefix} {next(self._numbers)}", timeout_ms=timeout_ms)

    async def work(self, wait_ms: int, cpu_ms: int) -> None:
        await self.actor(Worker).work(wait_ms, cpu_ms)

    async def activate(self, wait_ms: int, cpu_ms: int) -> None:
        await self.actor(Loader, f"{wait_ms} {cpu_ms}").ping()

    async def work_in_timer(self, wait_ms: int, cpu_ms: int) -> None:
        await self.actor(Worker).work_in_timer(wait_ms, cpu_ms)

    async def listen(self, room: str, *, history_ms: int = 0, messages: int = 0, stays_s: int = 0) -> None:
        """Subscribe, and leave by disconnecting, which cancels the turn."""
        stream: Any = self.cluster.client.actor(Room, room).subscribe(history_ms)
        async with aclosing(stream):
            for _ in range(1 + messages):
                await anext(stream)
            await asyncio.sleep(stays_s)

    async def burst(self, count: int, make: MakeCall) -> None:
        await asyncio.gather(*(self._count(make()) for _ in range(count)))

    async def offer(self, rate: float, seconds: float, make: MakeCall, is_over: Callable[[], bool] = bool) -> None:
        """Make Poisson arrivals at `rate` calls per second, and wait for their outcomes."""
        due_s = now()
        ends_s = due_s + seconds
        async with asyncio.TaskGroup() as tasks:
            while due_s < ends_s and not is_over():
                await asyncio.sleep(due_s - now())
                tasks.create_task(self._count(make()))
                due_s += self.random.expovariate(rate)

    def count_served(self, until_s: float) -> int:
        return sum(each <= until_s for each in self.served_s)

    async def _count(self, call: Awaitable[object]) -> None:
        try:
            await call
        except CallError as error:
            self.errors.append(error)
        else:
            self.served_s.append(now())


async def beside_large_calls(
    load: Load, *, cpu_ms: int, steps: int = 1, children: int = 0, after_s: int = 2, times: int = 1, seconds: int = 8
) -> None:
    """Make small calls at a tenth of the capacity, and a few large ones to the same method."""

    async def call_large() -> None:
        for _ in range(times):
            if after_s:
                await asyncio.sleep(after_s + 1.4 * load.random.random())  # any phase of the lease
            await load.actor(Worker, timeout_ms=60_000).work(1, cpu_ms, steps, children)

    await asyncio.gather(call_large(), load.offer(100, seconds, partial(load.work, 20, 1)))


async def mixed(load: Load, *, rate: float, share: float, cpu_ms: int) -> None:
    """Make cheap calls, of which `share` compute for `cpu_ms` instead."""
    await load.offer(rate, 30, lambda: load.work(20, cpu_ms if load.random.random() < share else 1))


async def slow_then_cheap(
    load: Load,
    call: Callable[[Load, int, int], Awaitable[None]] = Load.work,
    *,
    slow: int = 20,
    cpu_ms: int = 500,
    cheap: int = 300,
    wait_ms: int = 20,
) -> None:
    """Make slow calls at half the capacity and, after an idle time, a burst of calls that only wait."""
    for _ in range(slow):
        await call(load, 20, cpu_ms)
        await asyncio.sleep(cpu_ms / 1000)
    await asyncio.sleep(30)
    await load.burst(cheap, partial(call, load, wait_ms, 0))


async def slow_then_cheap_beside_a_poll(load: Load) -> None:
    await asyncio.gather(load.actor(Worker, timeout_ms=90_000).work(65_000, 0), slow_then_cheap(load))


async def batch_then_steady(load: Load) -> None:
    for _ in range(40):
        await load.work(20, 500)
    await load.offer(50, 20, partial(load.work, 20, 1))


async def two_batches_then_burst(load: Load) -> None:
    for kind in 20 * WORKERS[:2]:
        await load.actor(kind).work(20, 500)
    await load.burst(300, lambda: load.actor(load.random.choice(WORKERS[:2])).work(20, 0))


async def subscriptions(load: Load) -> None:
    """One subscriber in 25 opens a room with a long history. Later, 300 others reconnect together."""
    for number in range(1000):
        await load.listen(str(number % 25), history_ms=0 if number % 25 else 100)
    await asyncio.sleep(30)
    await load.burst(300, lambda: load.listen(str(load.random.randrange(25)), stays_s=8))


async def chat(load: Load) -> None:
    """Each second, a message wakes 500 subscribers, while others keep subscribing."""

    async def post() -> None:
        for _ in range(6):
            await asyncio.sleep(1)
            await load.cluster.client.actor(Room, "hall").post()

    listening = load.burst(500, partial(load.listen, "hall", messages=5))
    await asyncio.gather(listening, post(), load.offer(10, 5, partial(load.listen, "other")))


async def steady(
    load: Load,
    *,
    factor: float,
    wait_ms: int = 100,
    cpu_ms: int = 50,
    steps: int = 1,
    children: int = 0,
    methods: int = 1,
    timeout_ms: int = 10_000,
    streams: bool = False,
) -> float:
    """Offer `factor` times the capacity, and return the goodput as a share of the capacity."""

    async def call() -> None:
        worker = load.actor(load.random.choice(WORKERS[:methods]), timeout_ms=timeout_ms)
        if streams:
            async for _ in worker.stream(wait_ms, cpu_ms, steps):
                pass
        else:
            await worker.work(wait_ms, cpu_ms, steps, children)

    capacity = 1000 / (cpu_ms * steps)
    seconds = 30 if cpu_ms < 20 else 60
    ends_s = now() + seconds + steps * wait_ms / 1000
    await load.offer(factor * capacity, seconds, call)
    return load.count_served(ends_s) / (capacity * seconds)


async def uneven(load: Load, *, cheap_wait_ms: int = 100, wait_ms: int = 100, saves: bool = False) -> float:
    """Offer twice the CPU's capacity, and return the goodput. One call in four computes, so most runs look cheap."""

    def call() -> Awaitable[None]:
        work = load.actor(Saver).work if saves else load.work
        return work(wait_ms, 100) if load.random.random() < 0.25 else work(cheap_wait_ms, 0)

    ends_s = now() + 30
    await load.offer(80, 30, call)
    return load.count_served(ends_s) / (40 * 30)


async def slow_cache_misses(load: Load) -> float:
    """At the start of a burst, the CPU is idle, and only cache hits have ended. The estimate is true nonetheless."""

    def call() -> Awaitable[None]:
        return load.work(2000, 100) if load.random.random() < 0.75 else load.work(1, 0)

    for _ in range(50):
        await call()
    await load.burst(300, call)
    return len(load.served_s) * 0.075 / 10


async def slow_store(load: Load) -> float:
    """The CPU idles while calls wait for the store. When the store recovers, the host needs its estimate again."""
    loop = asyncio.get_running_loop()
    loop.call_later(8, setattr, load.cluster.store, "commit_ms", 200)
    loop.call_later(20, setattr, load.cluster.store, "commit_ms", 0)
    return await uneven(load, saves=True)


async def stall(load: Load) -> float:
    """A dependency hangs during an overload. The CPU idles, but the calls that start meanwhile will compute later."""
    Fetcher.is_up = asyncio.Event()
    Fetcher.is_up.set()
    loop = asyncio.get_running_loop()
    loop.call_later(8, Fetcher.is_up.clear)
    loop.call_later(20, Fetcher.is_up.set)
    ends_s = now() + 30
    await load.offer(20, 30, lambda: load.actor(Fetcher).fetch(100))
    return load.count_served(ends_s) / (10 * 30)


async def busy_loop(load: Load) -> float:
    """Code outside of turns wants 80% of the CPU."""
    other: asyncio.Task[None] = load.cluster.processes["host-1"].call(asyncio.ensure_future, run_steps(20, 80, 300))
    goodput = await uneven(load)
    await other
    return goodput
