"""Simulates recovery from CPU starvation, with three replicas and many hosts.

The replicas share one CPU, on which every event loop callback takes time. It slows down temporarily, as with a noisy
neighbor. Replicas use the embedded engine, so a slow leader triggers elections.
"""

import asyncio
from collections.abc import Callable
from typing import Any, override

from attrs import frozen

from callboard.core.state.slot_records import HostRecord
from callboard.core.state.versions import Policy
from callboard.placement.driver import HostRunner
from callboard.server.settings import HostServiceSettings
from callboard.testing.simulated_cluster import HOST_PORT, NodeProcess, SimulatedCluster
from callboard.testing.virtual_time import Processor, advance
from harness.checkers.violation import PropertyViolation
from harness.cluster.no_actors import NoActors
from harness.simulation.environment.embedded import EmbeddedGroup
from harness.simulation.environment.transport import CountingNetwork
from harness.simulation.goals import DiskGoal

REPLICAS = ("r1", "r2", "r3")
NAMESPACE = "shop"
CALLBACK_MS = 0.75
"""At this cost per callback, 400 hosts nearly saturate the CPU."""
SLOWDOWN = 10
BEFORE_S, SLOW_S, RECOVERY_S = 20, 20, 20


class StarvedCluster(SimulatedCluster):
    """A cluster whose replicas share one CPU. Must be created on virtual time."""

    log: EmbeddedGroup

    def __init__(self, host_service: HostServiceSettings | None = None, seed: int = 0) -> None:
        super().__init__(seed, REPLICAS, host_service or HostServiceSettings())
        self.processor = Processor(CALLBACK_MS)
        self.network = network = CountingNetwork(self.random("network"), lambda *_: None)
        self.log = EmbeddedGroup(self, network.tcp)
        self.hosts: list[HostRunner] = []

    def record_goal(self, situation: DiskGoal) -> None:
        """Do nothing: this simulation has no coverage goals."""

    def report_violation(self, name: str, text: str) -> None:
        """End the run."""
        raise PropertyViolation(name, text)

    @override
    def start_replica(self, name: str) -> None:
        super().start_replica(name)
        self.replicas[name].processor = self.processor

    async def start(self, hosts: int) -> None:
        """Start replicas, then hosts."""
        for name in REPLICAS:
            self.start_replica(name)
        await self.wait_until(lambda: self.leader() is not None)
        joining = [self.add_host(NoActors()) for _ in range(hosts)]
        await self.wait_until(lambda: all(each.done() for each in joining))

    def add_host(self, slots: NoActors, **options: Any) -> asyncio.Task[None]:
        """Start a host without actors, and return the task that ends when it has joined."""
        name = f"h{len(self.hosts)}"
        slots.runner = HostRunner(
            cluster=self.addresses.split(","),
            namespace=NAMESPACE,
            policy=Policy.EXCLUSIVE,
            record=HostRecord(name, f"{name}:{HOST_PORT}", ("Cart",), process="-"),
            apply_effect=slots.apply_effect,
            system=self.make_system(name),
            **options,
        )
        self.hosts.append(slots.runner)
        return self.add_process(NodeProcess, name).start(slots.runner.start())

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        """Let time pass until the condition holds, for two minutes at most."""
        async with asyncio.timeout(120):
            while not condition():
                await advance(50)

    def measure_served_percent(self) -> int:
        """Return the share of slots that some host holds under a lease."""
        served = sum(run.count for host in self.hosts for run in host.protocol.live_runs())
        return 100 * served >> self.host_service.slot_bits

    async def watch_served_percent(self, duration_s: int) -> int:
        """Sample the share of served slots every second, and return the lowest."""
        lowest = 100
        for _ in range(duration_s):
            await asyncio.sleep(1)
            lowest = min(lowest, self.measure_served_percent())
        return lowest


@frozen
class Recovery:
    """The lowest share of served slots after `RECOVERY_S`, and the number of hosts that had to rejoin."""

    served_percent: int
    evictions: int


async def starve(hosts: int, callback_ms: float, watch_s: int) -> Recovery:
    """Slow the replicas down for `SLOW_S`, give them `RECOVERY_S`, and then watch them for `watch_s`."""
    cluster = StarvedCluster()
    try:
        cluster.processor.callback_ms = 0.01
        await cluster.start(hosts)
        await asyncio.sleep(10)  # the leader hands its hosts over to relays
        cluster.processor.callback_ms = callback_ms
        assert await cluster.watch_served_percent(BEFORE_S) == 100, "too many hosts even without a fault"
        cluster.processor.callback_ms = callback_ms * SLOWDOWN
        await asyncio.sleep(SLOW_S)
        assert cluster.measure_served_percent() < 100, "the fault had no effect"
        cluster.processor.callback_ms = callback_ms
        await asyncio.sleep(RECOVERY_S)
        served = await cluster.watch_served_percent(watch_s)
        return Recovery(served, sum(host.protocol.incarnation > hosts for host in cluster.hosts))
    finally:
        cluster.end()
