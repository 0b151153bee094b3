"""Simulates recovery from CPU starvation, with three replicas and many hosts.

The replicas share one CPU, on which every event loop callback takes time. It slows down temporarily, as with a noisy
neighbor. Replicas use the embedded engine, so a slow leader triggers elections.
"""

import asyncio
from collections.abc import Callable, Sequence
from random import Random

from attrs import define, field, frozen

from callboard.core.state.slot_records import HandoffSettings, HostRecord
from callboard.core.state.versions import Policy
from callboard.host.placement.driver import HostRunner
from callboard.server.replica import Replica
from callboard.server.settings import HostServiceSettings
from callboard.system import System
from callboard.testing.virtual_time import Process, Processor, VirtualLoop, advance
from harness.checkers.violation import PropertyViolation
from harness.cluster.no_actors import NoActors
from harness.simulation.environment.embedded import EmbeddedGroup
from harness.simulation.environment.replicas import PORT, make_replica
from harness.simulation.environment.transport import CountingNetwork
from harness.simulation.goals import DiskGoal

REPLICAS = ("r1", "r2", "r3")
NAMESPACE = "shop"
CALLBACK_MS = 0.75
"""At this cost per callback, 400 hosts nearly saturate the CPU."""
SLOWDOWN = 10
BEFORE_S, SLOW_S, RECOVERY_S = 20, 20, 20


@define(eq=False)
class StarvedCluster:
    """A cluster whose replicas share one CPU. Must be created in a running `VirtualLoop`."""

    handoff: HandoffSettings = field(factory=HandoffSettings)
    loop: VirtualLoop = field(init=False)
    processor: Processor = field(init=False)
    network: CountingNetwork = field(init=False)
    group: EmbeddedGroup = field(init=False)
    replicas: dict[str, Process] = field(init=False, factory=dict)
    servers: dict[str, Replica] = field(init=False, factory=dict)
    hosts: list[HostRunner] = field(init=False, factory=list)
    processes: list[Process] = field(init=False, factory=list)

    def __attrs_post_init__(self) -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        self.loop = loop
        self.processor = Processor(CALLBACK_MS)
        self.network = CountingNetwork(self.random("network"), lambda *_: None)
        self.group = EmbeddedGroup(self, self.network.tcp)

    # -- embedded.Owner interface --

    @property
    def replica_names(self) -> Sequence[str]:
        """The names of all replicas."""
        return REPLICAS

    def random(self, what: str) -> Random:
        """Return a seeded random generator for the given purpose."""
        return Random(what)

    def record_goal(self, situation: DiskGoal) -> None:
        """Do nothing: this simulation has no coverage goals."""

    def report_violation(self, name: str, text: str) -> None:
        """End the run."""
        raise PropertyViolation(name, text)

    def kill_replica(self, name: str) -> None:
        """Do nothing: this simulation injects no crashes."""

    def start_replica(self, name: str) -> None:
        """Start a replica on the shared processor."""
        process = self.replicas[name] = Process(name)
        self.processes.append(process)
        process.processor = self.processor
        system = System(self.network.transport(name), self.loop, self.random(name), cpu_s=float)
        self.servers[name] = make_replica(
            name,
            REPLICAS,
            system,
            lambda state_machine: self.group.build_engine(name, state_machine),
            host_service=HostServiceSettings(handoff=self.handoff),
        )
        process.start(self.servers[name].start())

    # -- hosts -------------------------------------------------------------------------------------------------------

    async def start(self, hosts: int) -> None:
        """Start replicas, then hosts."""
        for name in REPLICAS:
            self.start_replica(name)
        await self.wait_until(lambda: any(server.leads() for server in self.servers.values()))
        joining = []
        for number in range(hosts):
            name, slots = f"h{number}", NoActors()
            record = HostRecord(name, f"{name}:7301", ("Cart",), process="-")
            slots.runner = HostRunner(
                cluster=[f"{each}:{PORT}" for each in REPLICAS],
                namespace=NAMESPACE,
                policy=Policy.EXCLUSIVE,
                record=record,
                apply_effect=slots.apply_effect,
                system=System(self.network.transport(name), self.loop, self.random(name), process_id=int),
            )
            self.hosts.append(slots.runner)
            process = Process(name)
            self.processes.append(process)
            joining.append(process.start(slots.runner.start()))
        await self.wait_until(lambda: all(each.done() for each in joining))

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        """Let time pass until the condition holds, for two minutes at most."""
        async with asyncio.timeout(120):
            while not condition():
                await advance(50)

    def measure_served_percent(self) -> int:
        """Return the share of slots that some host holds under a lease."""
        served = sum(run.count for host in self.hosts for run in host.protocol.live_runs())
        return 100 * served >> HostServiceSettings().slot_bits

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
        for process in cluster.processes:
            process.kill()
