"""The seeded mix of faults behind `ActorTestCluster.faults`.

Two lanes run side by side, each with one fault at a time: one hits processes, and the other links. Every fault is a
context manager that heals on exit.
"""
# ruff: noqa: SLF001 - this module is a part of `ActorTestCluster`

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from random import Random
from typing import Protocol

from attrs import Factory, define, frozen

from callboard.host.common.errors import StoreUnavailableError
from callboard.host.host import Host
from callboard.server.replica import Replica
from callboard.testing.network import Network
from callboard.testing.simulated_cluster import SimulatedCluster
from callboard.testing.store_link import TIMEOUT_MS
from callboard.testing.virtual_time import get_virtual_loop, settle

CLIENT = "client"
"""Network node from which the test calls actors."""
CALL_LATENCY_MS = (2.0, 20.0)
"""Between the client and the hosts. Without it, a block of calls would take no time, and end before the next fault."""
PAUSE_MS_MAX = 2_000
"""Between two faults of a lane."""
STORE_FAULT_MS_MAX = 4 * TIMEOUT_MS

type Injection = AbstractAsyncContextManager[None]


@frozen
class Fault:
    """A fault that `ActorTestCluster.faults` has injected. `str` gives a line for a report.

    Attributes:
        kind: What happened, such as "kill" or "lost store responses".
        target: A host, a replica, or "all hosts".
        at_ms: When it began, counted from the start of the block.
        duration_ms: How long it lasted, unless the block ended first.
    """

    kind: str
    target: str
    at_ms: int
    duration_ms: int

    def __str__(self) -> str:
        return f"{self.at_ms / 1000:5.1f} s  {self.kind}: {self.target}, for {self.duration_ms / 1000:.1f} s"


class _Cluster(Protocol):
    """The parts of `ActorTestCluster` that the mix uses."""

    hosts: dict[str, Host]
    replicas: dict[str, Replica]
    network: Network
    _latency_ms: tuple[float, float]

    @property
    def _simulated(self) -> SimulatedCluster: ...
    async def kill(self, name: str) -> None: ...
    async def stop(self, name: str) -> None: ...
    async def add_host(self, name: str) -> str: ...
    async def start_replica(self, name: str) -> None: ...
    async def isolate(self, name: str) -> None: ...
    async def until(self, condition: Callable[[], bool], what: str) -> None: ...
    def settled(self) -> bool: ...


@define(eq=False)
class FaultMix:
    """Injects faults for as long as `run` is entered, and lists them in `injected`."""

    cluster: _Cluster
    seed: int
    injected: list[Fault] = Factory(list)
    _is_over: asyncio.Event = Factory(asyncio.Event)

    @asynccontextmanager
    async def run(self) -> AsyncIterator[list[Fault]]:
        """See `ActorTestCluster.faults`."""
        hosts = sorted(self.cluster.hosts)
        least_ms, most_ms = map(max, CALL_LATENCY_MS, self.cluster._latency_ms, strict=True)
        for name in hosts:
            self.cluster.network.set_latency(CLIENT, name, (least_ms, most_ms))
        lanes = [asyncio.ensure_future(self._run_lane(draw)) for draw in (self._draw_process, self._draw_link)]
        try:
            try:
                await asyncio.sleep(0)  # the first faults begin before the block does
                yield self.injected
            except Exception as error:
                await self._heal(lanes, hosts)
                error.add_note(describe_faults(self.seed, self.injected))
                raise
            await self._heal(lanes, hosts)
        finally:
            for lane in lanes:
                lane.cancel()
            await asyncio.wait(lanes)

    async def _heal(self, lanes: Sequence[asyncio.Future[None]], hosts: Sequence[str]) -> None:
        self._is_over.set()
        await asyncio.gather(*lanes)
        for name in hosts:
            self.cluster.network.set_latency(CLIENT, name, self.cluster._latency_ms)
        await self.cluster.until(self.cluster.settled, "every actor is served after the faults")

    async def _run_lane(self, draw: Callable[[Random], tuple[str, str, int, Injection]]) -> None:
        random, clock = Random(f"{self.seed} {draw.__name__}"), get_virtual_loop("a test cluster")  # noqa: S311 - simulation only
        begun_ms = clock.now_ms()
        while not self._is_over.is_set():
            if self.cluster.hosts and self.cluster.replicas:  # the other lane or the test may have ended the only one
                kind, target, duration_ms, injection = draw(random)
                self.injected.append(Fault(kind, target, clock.now_ms() - begun_ms, duration_ms))
                async with injection:
                    await self._wait(duration_ms)
            await self._wait(random.randint(1, PAUSE_MS_MAX))

    async def _wait(self, duration_ms: int) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(duration_ms / 1000):
                await self._is_over.wait()

    # -- processes -------------------------------------------------------------------------------------------------

    def _draw_process(self, random: Random) -> tuple[str, str, int, Injection]:
        cluster = self.cluster
        host = random.choice(sorted(cluster.hosts))
        elected = cluster._simulated.log.leader or ""
        leader = elected if elected in cluster.replicas else min(cluster.replicas)
        choices: list[tuple[str, str, Callable[[str], Injection]]] = [
            ("kill", host, self._restart_host),
            ("stop", host, partial(self._restart_host, is_graceful=True)),
            ("freeze", host, self._freeze),
            ("isolate", host, self._isolate),
            ("kill", leader, self._restart_replica),
            ("freeze", leader, self._freeze),
        ]
        kind, target, inject = random.choice(choices)
        failure_timeout_ms = cluster._simulated.host_service.handoff.failure_timeout_ms
        # Some faults end within the lease, and others after the actors have moved.
        return kind, target, random.randint(1, 3 * failure_timeout_ms // 2), inject(target)

    @asynccontextmanager
    async def _restart_host(self, name: str, *, is_graceful: bool = False) -> AsyncIterator[None]:
        await (self.cluster.stop if is_graceful else self.cluster.kill)(name)
        yield
        while not self._is_over.is_set():
            with suppress(StoreUnavailableError):  # a host cannot start without its store, so a supervisor tries again
                await self.cluster.add_host(name)
                return
            await self._wait(TIMEOUT_MS)
        await settle()  # the other lane heals first
        await self.cluster.add_host(name)

    @asynccontextmanager
    async def _restart_replica(self, name: str) -> AsyncIterator[None]:
        await self.cluster.kill(name)
        yield
        await self.cluster.start_replica(name)

    @asynccontextmanager
    async def _freeze(self, name: str) -> AsyncIterator[None]:
        process = self.cluster._simulated.processes[name]
        process.freeze()
        yield
        process.thaw()

    @asynccontextmanager
    async def _isolate(self, name: str) -> AsyncIterator[None]:
        await self.cluster.isolate(name)
        yield
        for replica in self.cluster.replicas:
            self.cluster.network.heal(name, replica)

    # -- links -----------------------------------------------------------------------------------------------------

    def _draw_link(self, random: Random) -> tuple[str, str, int, Injection]:
        hosts = sorted(self.cluster.hosts)
        target = random.choice([random.choice(hosts), "all hosts"])
        hit = [target] if target in hosts else sorted(self.cluster._simulated.store_faults)  # also hosts that are down
        delay_ms = random.randint(1, 2 * TIMEOUT_MS)  # on either side of the timeout
        choices: dict[str, Callable[[], Injection]] = {
            "store outage": partial(self._break_store, hit, random.choice(["away", "rejects"]), True),
            "lost store responses": partial(self._break_store, hit, "loses_replies_percent", random.choice([40, 100])),
            "late store responses": partial(self._break_store, hit, "late_ms", delay_ms),
            "slow store": partial(self._break_store, hit, "latency_ms", delay_ms),
            "lost replies": partial(self._lose_replies, hit),
        }
        kind = random.choice(list(choices))
        return kind, target, random.randint(1, STORE_FAULT_MS_MAX), choices[kind]()

    @asynccontextmanager
    async def _break_store(self, hosts: Sequence[str], name: str, value: int) -> AsyncIterator[None]:
        heal = self.cluster._simulated.break_store(hosts, **{name: value})
        yield
        heal()

    @asynccontextmanager
    async def _lose_replies(self, hosts: Sequence[str]) -> AsyncIterator[None]:
        """Let calls run, hold back their replies, and then break the connections."""
        network = self.cluster.network
        for host in hosts:
            network.cut(host, CLIENT, one_way=True)
        yield
        for host in hosts:
            network.lose_responses(CLIENT, host)
            network.heal(host, CLIENT)


def describe_faults(seed: int, faults: Sequence[Fault]) -> str:
    """Return a note for an exception, with one line for each fault."""
    return "\n".join([f"The faults of seed {seed}:", *map(str, faults)])
