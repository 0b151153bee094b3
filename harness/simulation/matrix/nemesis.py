"""Injects one fault into one process, and counts its effects."""

import asyncio
import errno
from typing import cast

from harness.simulation.environment.disk import no_fault
from harness.simulation.environment.embedded import EmbeddedGroup
from harness.simulation.environment.world import World
from harness.simulation.faults.injector import NORMAL_MS
from harness.simulation.matrix.cells import ResourceFault
from harness.simulation.matrix.network import Link, PortNetwork, to_port

FLAP_DOWN_S, FLAP_UP_S = (3.0, 6.0), (2.0, 4.0)
"""A flapping resource is down for longer than the election timeout, but shorter than the failure timeout."""
BETWEEN_STALLS_S = (0.1, 0.4)
DELAY_FACTORS = (0.6, 1.5)
"""A run multiplies its cell's delay by a factor from this range, so that the cells leave no gaps between them."""
JITTER = 0.1


def resolve_target(world: World, target: str) -> list[str]:
    """Return the names of the processes that have this role now."""
    followers = [name for name in world.replica_names if name != world.log.leader]
    dialed = [each.host._membership.runner.connection.address.partition(":")[0] for each in world.hosts.values()]  # noqa: SLF001
    return {
        "leader": [name for name in world.replica_names if name not in followers],
        "follower": [max(followers, key=dialed.count)],
        "followers": followers,
        "host": [world.random("target").choice(list(world.hosts))],
        "caller": [world.routers[0].name],
        "all-replicas": world.replica_names,
        "all-hosts": list(world.hosts),
    }[target]


class Nemesis:
    """Breaks one resource of the process `name`."""

    def __init__(self, world: World, fault: ResourceFault, name: str) -> None:
        self._world, self._fault, self._name = world, fault, name
        self._network = cast("PortNetwork", world.network)
        self._random = world.random(f"{fault} at {name}")
        typical_ms = int(fault.mode.removeprefix("slow-")) if fault.mode.startswith("slow-") else 0
        self._delay_ms = round(typical_ms * world.random(str(fault)).uniform(*DELAY_FACTORS))

    async def run(self, until_s: float) -> int:
        """Keep the fault active until this time of the world, then heal it.

        Returns:
            How many messages, connections, disk writes, store accesses or running processes the fault affected.
        """
        world, fault, effects = self._world, self._fault, 0
        injectors = {"disk": self._break_disk, "cpu": self._break_cpu, "store": self._break_store}
        inject = injectors.get(fault.resource, self._break_links)
        if fault.mode == "flapping":
            down_s, up_s = FLAP_DOWN_S, FLAP_UP_S
        elif fault.resource == "cpu" and self._delay_ms:
            down_s, up_s = _add_jitter(self._delay_ms / 1000), BETWEEN_STALLS_S
        else:
            return await inject(fault.mode, until_s - world.now_s())
        while (left_s := until_s - world.now_s()) > 0:
            world.recorder.note("down", process=self._name)
            effects += await inject("black-hole", min(left_s, self._random.uniform(*down_s)))
            world.recorder.note("up", process=self._name)
            await asyncio.sleep(self._random.uniform(*up_s))
        return effects

    def _list_links(self) -> list[Link]:
        """Return the links of the resource, with the faulty end first."""
        world, name = self._world, self._name
        peers = [other for other in world.replica_names if other != name]
        return {
            "peers": [(name, other) for other in peers],
            "port": [(to_port(name), other) for other in world.nodes() if other != name],
            "replicas": [(name, to_port(other)) for other in peers],
            "hosts": [(name, to_port(other)) for other in world.hosts],
        }[self._fault.resource]

    async def _break_links(self, mode: str, for_s: float) -> int:
        network, outbound = self._network, self._list_links()
        inbound = [(other, own) for own, other in outbound]
        links = {"drop-in": inbound, "drop-out": outbound}.get(mode, inbound + outbound)
        affected = network.sent if self._delay_ms else network.stopped
        before = sum(affected[link] for link in links)
        for link in links:
            if mode == "refused":
                network.refused.add(link)
                affected[link] += network.reset(*link)
            elif self._delay_ms:
                network.set_latency(*link, _add_jitter(self._delay_ms))
            else:
                network.cut(*link, one_way=True)
        await asyncio.sleep(for_s)
        for link in links:
            network.refused.discard(link)
            network.set_latency(*link, NORMAL_MS)
            network.heal(*link)
        return sum(affected[link] for link in links) - before

    async def _break_store(self, mode: str, for_s: float) -> int:
        heal = self._world.break_store(
            [self._name],
            rejects=mode == "refused",
            away=mode in {"black-hole", "drop-out"},
            latency_ms=self._delay_ms,
            loses_replies_percent=100 if mode == "drop-in" else 0,
        )
        await asyncio.sleep(for_s)
        return heal()

    async def _break_disk(self, mode: str, for_s: float) -> int:
        group, syncs = cast("EmbeddedGroup", self._world.log), 0

        def intercept(operation: str, _file: str) -> int | None:
            nonlocal syncs
            syncs += operation == "sync"
            return errno.EIO if operation == "sync" and mode == "refused" else None

        group.disks[self._name].fault = intercept
        sync_ms = self._network.sync_ms[self._name] = 1000 * for_s if mode == "black-hole" else self._delay_ms
        group.slow_down(self._name, sync_ms)
        await asyncio.sleep(for_s)
        group.disks[self._name].fault = no_fault
        group.slow_down(self._name, 0)
        return syncs

    async def _break_cpu(self, mode: str, for_s: float) -> int:
        world, name = self._world, self._name
        process = world.replicas.get(name) or world.hosts[name]
        was_running = process.alive and not process.frozen
        if mode != "refused":
            process.freeze()
            await asyncio.sleep(for_s)
            process.thaw()
        elif name in world.replicas:
            world.kill_replica(name)
            await asyncio.sleep(for_s)
            world.start_replica(name)
        else:
            world.kill_host(world.hosts[name])
            await asyncio.sleep(for_s)
            world.start_host(name)
        return int(was_running)


def _add_jitter(value: float) -> tuple[float, float]:
    return value * (1 - JITTER), value * (1 + JITTER)
