"""The steps of `ClusterMachine` that change members and inject faults."""

import asyncio
import itertools
from collections.abc import Sequence

from callboard.testing.simulated_cluster import STORE
from callboard.testing.virtual_time import Process
from harness.faults.callers import Caller
from harness.faults.samples import ACTOR_TYPE
from harness.simulation.environment.hosts import HostProcess
from harness.simulation.environment.sidecars import TYPE_SETS, SidecarProcess
from harness.simulation.faults.injector import NORMAL_MS
from harness.simulation.plan import PlannedFault
from harness.simulation.workloads.operators import Operator, change
from tests.properties.cluster.calls import CALLS_MS, Calls
from tests.properties.cluster.roles import is_in_round
from tests.properties.cluster.simulation import POLL_S, RAFT

READERS, READER_GAP_S = 3, 0.03
ROUND_POLL_S = 0.0002
"""Shorter than a message takes, so that a fault can strike in each phase of a round."""
STRIKE_LATENCY_MS = (80, 80)
LAG_MS = 160
"""Longer than the heartbeat for which a leader holds back new entries after it has asked a follower to take over."""


class Cluster(Calls):
    """A simulation with all steps, which the rules of `ClusterMachine` describe."""

    # Members

    async def leave(self, member: str) -> None:
        match await self._aim(member):
            case [HostProcess() as host]:
                self.world.stop_host(host)
            case [SidecarProcess() as sidecar]:
                await self.world.sidecars.stop(sidecar)
                self.world.kill_sidecar(sidecar)

    async def crash(self, member: str) -> None:
        match await self._aim(member):
            case [HostProcess() as host]:
                self.world.hosts.pop(host.name, None)
                self.world.kill_host(host)
            case [SidecarProcess() as sidecar]:
                self.world.kill_sidecar(sidecar)

    async def restart_host(self, host: str, how: str) -> None:
        match await self._aim(host):
            case [HostProcess() as process] if how == "leave":
                self.world.stop_host(process, for_good=False)
            case [HostProcess() as process]:
                self.world.kill_host(process)
                self.world.start_host(process.name)

    async def replace_routers(self, for_ms: int) -> None:
        """The first router makes the calls, so it only loses its connections. The others crash."""
        if not self._watchers:  # an earlier step is still under way
            return
        world, network = self.world, self.world.network
        while self._watchers:
            self._tasks.remove(watcher := self._watchers.pop())
            watcher.cancel()
        while len(world.routers) > 1:
            world.kill(world.routers.pop())
        links = _list_links(world.routers, self._find("replicas"))
        for link in links:
            network.reset(*link)
        await asyncio.sleep(NORMAL_MS[1] / 1000)  # a cut would hold the resets back
        for link in links:
            network.cut(*link)
        await asyncio.sleep(for_ms / 1000)
        for link in links:
            if frozenset(link) not in self._cuts:
                network.heal(*link)
        self._open_watches()
        await self.join("router")

    async def change_types(self, sidecar: str) -> None:
        match await self._aim(sidecar):
            case [SidecarProcess() as process]:
                others = [each for each in TYPE_SETS if each != process.sidecar.protocol.spec.actor_types]
                self.world.sidecars.change_types(process, self._random.choice(others))

    async def remove(self, host: str) -> None:
        for each in await self._aim(host):
            await change(self.world, "RemoveHost", host=each.name)

    async def mark(self, host: str, what: str, value: int) -> None:
        for each in await self._aim(host):
            await Operator(self.world, self.world.random("operator")).mark(each.name, what, value)

    async def move(self, away_from: str) -> None:
        givers = await self._aim(away_from)
        takers = sorted(self._namespace.members.keys() - {each.name for each in givers})
        if takers and (actor_ids := self._find_actors(givers)):
            await change(self.world, "MoveActor", actor_type=ACTOR_TYPE, actor_id=actor_ids[0], host=takers[-1])

    async def lengthen_lease(self, lease_ms: int) -> None:
        await change(self.world, "ConfigureNamespace", lease_ms=lease_ms)

    async def read(self, at: str) -> None:
        for replica in await self._aim(at):
            await self._read(replica)

    async def _read(self, replica: Process) -> None:
        (leader,) = self._find("leader")

        async def write_then_read(after_s: float) -> None:
            caller = Caller(self.world.recorder)
            await asyncio.sleep(after_s)
            await self._workload.change(caller, leader.name)
            await self._workload.read(caller, replica.name)

        await asyncio.gather(*(write_then_read(number * READER_GAP_S) for number in range(READERS)))

    # Agents

    async def disturb_machine(self, machine: int, fault: str, for_ms: int) -> None:
        self._agent_faults.begin(PlannedFault(0, fault, machine, self._random.randrange(1 << 16), for_ms))

    # Faults

    async def _aim_at_links(self, role: str, other_role: str) -> list[tuple[str, str]]:
        targets = await self._aim(role)
        self.has_faults = True
        return _list_links(targets, self._find(other_role))

    async def restart(self, replica: str, down_ms: int) -> None:
        await self._restart(await self._aim(replica), down_ms)

    async def _restart(self, replicas: Sequence[Process], down_ms: int) -> None:
        names = [each.name for each in replicas if each.alive]
        for name in names:
            self._raft.disks[name].power_lost = True
            self.world.kill_replica(name)
        await asyncio.sleep(down_ms / 1000)
        for name in names:
            self.world.start_replica(name)

    async def lose_power_in_write(self, replica: str, after_writes: int) -> None:
        for each in await self._aim(replica):
            self.has_faults = True
            self._raft.disks[each.name].power_lost = True
            self._raft.disks[each.name].crash_after(after_writes)

    async def hand_over(self, to: str, *, lagging: bool) -> None:
        (leader,), (successor,) = self._find("leader"), await self._aim(to)
        if lagging:
            await self.slow_link(to, "leader", LAG_MS)

        async def stand_aside(replica: Process) -> None:
            if replica is leader:  # the leader must first learn that the other followers are ineligible
                await asyncio.sleep(2 * NORMAL_MS[1] / 1000)
            self._raft.set_eligible(replica.name, eligible=False)
            await asyncio.sleep(RAFT.election_max_ms / 1000)
            self._raft.set_eligible(replica.name, eligible=True)

        for replica in self._find("replicas"):
            if replica.alive and replica is not successor:
                self._tasks.append(replica.start(stand_aside(replica)))
        if lagging:
            await asyncio.sleep(RAFT.heartbeat_ms / 1000)
            await self._read(leader)

    async def pause(self, node: str, for_ms: int) -> None:
        for process in await self._aim(node):
            process.freeze()
            await asyncio.sleep(for_ms / 1000)
            process.thaw()

    async def partition(self, node: str, away_from: str) -> None:
        for link in await self._aim_at_links(node, away_from):
            self.world.network.cut(*link)
            self._cuts.add(frozenset(link))
        self._update_minority()

    async def slow_link(self, replica: str, to: str, latency_ms: int) -> None:
        for link in await self._aim_at_links(replica, to):
            self.world.network.set_latency(*link, (latency_ms, latency_ms))
            self._latencies_ms[frozenset(link)] = latency_ms, latency_ms

    async def lose_store(self, host: str) -> None:
        for each in await self._aim(host):
            self.has_faults = True
            self.world.network.cut(each.name, STORE)

    async def reconnect(self, client: str, to: str) -> None:
        network, kept = self.world.network, {each.name for each in await self._aim(to)}
        links = await self._aim_at_links(client, "replicas")
        for link in links:
            network.reset(*link)
        await asyncio.sleep(NORMAL_MS[1] / 1000)  # a cut would hold the resets back
        for link in links:
            if link[1] in kept:
                network.heal(*link)
            elif not self._faults_ended:
                network.cut(*link)

    async def on_table_change(self, fault: str, replica: str, for_ms: int) -> None:
        self._table_faults += 1
        self.has_faults, number = True, self._table_faults
        while number == self._table_faults:
            version = self._namespace.version
            await asyncio.sleep(POLL_S)
            if number == self._table_faults and self._namespace.version != version:
                await self._strike(fault, replica, for_ms)

    async def depose_in_round(self, fault: str, after_ms: float) -> None:
        await self.join("sidecar")
        until_s = self.world.now_s() + CALLS_MS / 1000  # other faults may prevent the round
        while not is_in_round(self.world):
            if self.world.now_s() > until_s or self._faults_ended:
                return
            await asyncio.sleep(ROUND_POLL_S)
        await asyncio.sleep(after_ms / 1000)
        if fault == "restart":
            await self.restart("leader", RAFT.election_max_ms)
        elif fault == "pause":
            await self.pause("leader", 2 * RAFT.election_max_ms)
        elif not self._faults_ended:
            await self.partition("leader", "everyone")

    async def _strike(self, fault: str, replica: str, for_ms: int) -> None:
        """Inject a fault that ends by itself, and read at its victim as it begins and as it ends."""
        network, (victim,) = self.world.network, await self._aim(replica)
        links = _list_links([victim], self._find("replicas"))
        self._steps.append(self._spawn(self._read(victim)))
        await asyncio.sleep(self._random.uniform(0, READER_GAP_S))
        if fault == "restart":
            await self._restart([victim], for_ms)
        else:
            for link in links:
                if fault == "partition":
                    network.cut(*link)
                else:
                    network.set_latency(*link, STRIKE_LATENCY_MS)
            self._update_minority()
            await asyncio.sleep(for_ms / 1000)
            for link in links:  # the faults of other steps last until `heal`
                network.set_latency(*link, self._latencies_ms.get(frozenset(link), NORMAL_MS))
                if frozenset(link) not in self._cuts:
                    network.heal(*link)
            self._update_minority()
        self._steps.append(self._spawn(self._read(victim)))

    async def heal(self) -> None:
        self._table_faults += 1
        self.has_faults = False
        self.world.network.heal_all()
        for link in _list_links(self._find("everyone"), self._find("replicas")):
            self.world.network.set_latency(*link, NORMAL_MS)
        for disk in self._raft.disks.values():
            disk.disarm()
        self._cuts.clear()
        self._latencies_ms.clear()
        self._update_minority()

    def _update_minority(self) -> None:
        network, replicas = self.world.network, self.world.replica_names
        for replica in replicas:
            reached = {replica}
            for _ in replicas:  # followers relay, so indirect paths count
                reached = {other for other in replicas for each in reached if network.reachable(each, other)}
            if 2 * len(reached) < len(replicas):
                self.minority.setdefault(replica, self.world.now_ns())
            elif replica in self.minority:
                self.world.recorder.note("minority", replicas=[replica], since_ns=self.minority.pop(replica))

    def heal_and_finish_steps(self) -> None:
        """Heal, stop the workload, and wait for the steps that are still running."""
        self._faults_ended = True
        self.run(self.heal())
        self.finish(self._agent_faults.heal())


def _list_links(ones: Sequence[Process], others: Sequence[Process]) -> list[tuple[str, str]]:
    return [(one.name, other.name) for one, other in itertools.product(ones, others) if one is not other]
