"""Injects a plan's faults and counts their effects, since a fault without an effect proves nothing."""

import asyncio
import inspect
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from random import Random

from attrs import define, field

from callboard.core.state.slot_records import WEIGHT_DEFAULT
from callboard.core.state.versions import Policy
from callboard.host import Host, HostRefusedError, MemoryStore
from callboard.host.common.invocation import PAYLOAD_BYTES_MAX
from callboard.testing.shared_log import SharedLog
from callboard.testing.simulated_cluster import NodeProcess, ReplicaProcess, SimulatedCluster
from callboard.testing.virtual_time import Process
from callboard.transport import StatusError
from harness.checkers.history import Outcome
from harness.simulation.environment.hosts import HostProcess
from harness.simulation.environment.sidecars import TYPE_SETS, SidecarProcess
from harness.simulation.environment.world import World
from harness.simulation.faults.impostor import Victim, impersonate
from harness.simulation.faults.rival import take_address, take_store
from harness.simulation.goals import Goal
from harness.simulation.monitors.retries import ELECTION
from harness.simulation.plan import PlannedFault
from harness.simulation.workloads.actors import Ledger
from harness.simulation.workloads.callers import Caller
from harness.simulation.workloads.operators import Operator, back_up, change, move, restore

Pair = tuple[str, str]
Undo = Callable[[], object]
SLOW_MS = (60.0, 150.0)
SLOW_DISK_MS = 80
LIE_S = 2.0
"""How long an impostor waits for a response."""
STOP_S = 11.0
"""Time allowed for a sidecar to close its stream."""
NORMAL_MS = (0.1, 1.0)
ARGUMENTS_BYTES = 1000
"""Upper bound on the size of a large call's arguments, excluding padding."""


@define(eq=False)
class ActiveFault:
    """An injected fault. `effects` counts how often it changed something."""

    fault: PlannedFault
    effects: int = 0
    no_leader: bool = False
    """Whether a leader fault hit a random replica because there was no leader. It then counts as ineffective."""
    undo: Undo | None = None


@define(eq=False)
class Injector:
    """Fault injector with one method per fault kind. A method returns an undo callback if it needs one."""

    world: World
    begun: list[ActiveFault] = field(init=False, factory=list)
    _cuts: dict[ActiveFault, frozenset[Pair]] = field(init=False, factory=dict)
    _tasks: set[asyncio.Task[None]] = field(init=False, factory=set)
    _replica_lost: bool = field(init=False, default=False)
    """Whether a replica or its disk is already lost. The log only tolerates losing a minority."""

    def schedule(self) -> None:
        """Schedule the plan's faults and enable random cancellations."""
        self.world.perturbations.cancel_percent = self.world.plan.cancel_percent
        for fault in self.world.plan.faults:
            self.world.loop.call_later(fault.at_ms / 1000, self.begin, fault)

    def begin(self, fault: PlannedFault) -> None:
        """Inject a fault now. It ends after its duration."""
        if self.world.over:
            return
        running = ActiveFault(fault)
        self.begun.append(running)
        self.world.recorder.note("fault", what=fault.kind, target=fault.target, other=fault.other, for_ms=fault.for_ms)
        begun = getattr(self, fault.kind)(running)
        if inspect.iscoroutine(begun):
            task = self.world.loop.create_task(begun)
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        elif begun is not None:
            running.undo = begun
            self.world.loop.call_later(fault.for_ms / 1000, self._end, running)

    def _end(self, running: ActiveFault) -> None:
        undo, running.undo = running.undo, None
        if undo is not None and not self.world.over:
            self.world.recorder.note("healed_fault", what=running.fault.kind)
            undo()

    async def heal(self) -> None:
        """End all faults and cancellations."""
        self.world.perturbations.cancel_percent = 0
        for running in self.begun:
            self._end(running)
        if self._tasks:
            await asyncio.wait(self._tasks)

    def counts(self) -> tuple[Counter[str], Counter[str]]:
        """Return the number of injected faults and of effective faults, by kind."""
        had_effect = (running.fault.kind for running in self.begun if running.effects and not running.no_leader)
        return Counter(running.fault.kind for running in self.begun), Counter(had_effect)

    # -- target selection ----------------------------------------------------------------------------------------------

    def _pick_replica(self, fault: PlannedFault) -> ReplicaProcess:
        names = self.world.replica_names
        return self.world.replicas[names[fault.target % len(names)]]

    def _pick_leader(self, running: ActiveFault) -> ReplicaProcess:
        leader = self.world.leader()
        running.no_leader = leader is None
        return leader or self._pick_replica(running.fault)

    def _pick_host(self, fault: PlannedFault) -> HostProcess | None:
        hosts = [host for host in self.world.living_hosts() if not host.leaving]
        return hosts[fault.target % len(hosts)] if hosts else None

    # -- the network ---------------------------------------------------------------------------------------------------

    def _cut(self, running: ActiveFault, pairs: Iterable[Pair]) -> Undo:
        """Hold back messages for each (sender, receiver) pair."""
        network = self.world.network
        cut = frozenset((sender, receiver) for sender, receiver in pairs if sender != receiver)
        before = sum(network.stopped[pair] for pair in cut)
        self._cuts[running] = cut
        for sender, receiver in sorted(cut):
            network.cut(sender, receiver, one_way=True)

        def heal() -> None:
            running.effects += sum(network.stopped[pair] for pair in cut) - before
            del self._cuts[running]
            for sender, receiver in sorted(cut):
                network.heal(sender, receiver)
            for others in self._cuts.values():
                for sender, receiver in sorted(others):
                    network.cut(sender, receiver, one_way=True)

        return heal

    def _list_links(self, node: str, others: Iterable[str]) -> list[Pair]:
        return [pair for other in others for pair in ((node, other), (other, node))]

    def _pick_halves(self, fault: PlannedFault) -> tuple[list[str], list[str]]:
        nodes = self.world.nodes()
        chosen = {node for at, node in enumerate(nodes) if fault.other >> (at % 16) & 1}
        return [node for node in nodes if node in chosen], [node for node in nodes if node not in chosen]

    def isolate_replica(self, running: ActiveFault) -> Undo:
        """Partition a replica from all other nodes."""
        return self._cut(running, self._list_links(self._pick_replica(running.fault).name, self.world.nodes()))

    def isolate_leader(self, running: ActiveFault) -> Undo:
        """Partition the leader from all other nodes."""
        return self._cut(running, self._list_links(self._pick_leader(running).name, self.world.nodes()))

    def cut_peers(self, running: ActiveFault) -> Undo:
        """Partition the leader from the other replicas, but not from hosts."""
        return self._cut(running, self._list_links(self._pick_leader(running).name, self.world.replica_names))

    def halves(self, running: ActiveFault) -> Undo:
        """Partition all nodes into two random groups."""
        one, other = self._pick_halves(running.fault)
        return self._cut(running, [pair for node in one for pair in self._list_links(node, other)])

    def ring(self, running: ActiveFault) -> Undo:
        """Cut the link between two replicas, which both still reach the others."""
        names = self.world.replica_names
        first = running.fault.target % len(names)
        return self._cut(running, self._list_links(names[first], [names[(first + 1) % len(names)]]))

    def one_way(self, running: ActiveFault) -> Undo:
        """Drop all messages from one half of the processes to the other."""
        one, other = self._pick_halves(running.fault)
        return self._cut(running, [(sender, receiver) for sender in one for receiver in other])

    def deaf_leader(self, running: ActiveFault) -> Undo:
        """Block the leader's inbound traffic only."""
        leader = self._pick_leader(running).name
        return self._cut(running, [(node, leader) for node in self.world.nodes()])

    def cut_host(self, running: ActiveFault) -> Undo | None:
        """Partition a host from the replicas, but not from callers."""
        host = self._pick_host(running.fault)
        return None if host is None else self._cut(running, self._list_links(host.node, self.world.replica_names))

    def one_replica(self, running: ActiveFault) -> Undo | None:
        """Partition a host from all replicas but one."""
        host, kept = self._pick_host(running.fault), running.fault.other % self.world.plan.replicas
        if host is None:
            return None
        others = [name for at, name in enumerate(self.world.replica_names) if at != kept]
        return self._cut(running, self._list_links(host.node, others))

    def unreachable_host(self, running: ActiveFault) -> Undo | None:
        """Partition a host from every node except the replicas."""
        host = self._pick_host(running.fault)
        others = [node for node in self.world.nodes() if node not in self.world.replicas]
        return None if host is None else self._cut(running, self._list_links(host.node, others))

    def slow_node(self, running: ActiveFault) -> Undo:
        """Add latency to all of a node's links."""
        nodes, network = self.world.nodes(), self.world.network
        node = nodes[running.fault.target % len(nodes)]
        for other in nodes:
            network.set_latency(node, other, SLOW_MS)
        running.effects += 1

        def mend() -> None:
            for other in nodes:
                network.set_latency(node, other, NORMAL_MS)

        return mend

    def reset_node(self, running: ActiveFault) -> None:
        """Reset all of a node's connections."""
        nodes = self.world.nodes()
        self._reset(running, [nodes[running.fault.target % len(nodes)]])

    def reset_all(self, running: ActiveFault) -> None:
        """Reset every connection."""
        self._reset(running, self.world.nodes())

    def _reset(self, running: ActiveFault, nodes: Iterable[str]) -> None:
        for node in nodes:
            for other in self.world.nodes():
                running.effects += self.world.network.reset(node, other)

    # -- the store -----------------------------------------------------------------------------------------------------

    def _inject_store_fault(self, running: ActiveFault, **wrong: int) -> Undo | None:
        """Set the given `StoreFaults` attributes for one host or all hosts."""
        host = self._pick_host(running.fault)
        nodes = list(self.world.store_faults) if running.fault.other % 2 else [host.node] if host is not None else []
        heal = self.world.break_store(nodes, **wrong)

        def mend() -> None:
            running.effects += heal()

        return mend

    def slow_store(self, running: ActiveFault) -> Undo | None:
        """Delay store accesses, often beyond the drain timeout."""
        return self._inject_store_fault(running, slow_ms=100 + running.fault.other % 900)

    def store_away(self, running: ActiveFault) -> Undo | None:
        """Make the store unreachable."""
        return self._inject_store_fault(running, away=True)

    def store_rejects(self, running: ActiveFault) -> Undo | None:
        """Fail every store access with an error."""
        return self._inject_store_fault(running, rejects=True)

    def store_loses_replies(self, running: ActiveFault) -> Undo | None:
        """Apply store accesses but drop 40% of the replies."""
        return self._inject_store_fault(running, loses_replies_percent=40)

    # -- processes -----------------------------------------------------------------------------------------------------

    def _freeze(self, running: ActiveFault, process: Process | None) -> Undo | None:
        if process is None or not process.alive or process.frozen:
            return None
        process.freeze()

        def thaw() -> None:
            if process.alive:
                running.effects += 1
                process.thaw()

        return thaw

    def freeze_host(self, running: ActiveFault) -> Undo | None:
        """Pause a host, possibly for longer than its lease."""
        return self._freeze(running, self._pick_host(running.fault))

    def freeze_replica(self, running: ActiveFault) -> Undo | None:
        """Pause a replica."""
        return self._freeze(running, self._pick_replica(running.fault))

    def freeze_leader(self, running: ActiveFault) -> Undo | None:
        """Pause the leader."""
        return self._freeze(running, self._pick_leader(running))

    def kill_host(self, running: ActiveFault) -> Undo | None:
        """Kill a host, and later restart it with the same name and address."""
        host = self._pick_host(running.fault)
        if host is None:
            return None
        running.effects += 1
        self.world.kill_host(host)
        return partial(self.world.restart_host, host)

    async def reuse_address(self, running: ActiveFault) -> None:
        """Kill a host, and give its address to another cluster's host until it restarts."""
        host = self._pick_host(running.fault)
        if host is not None:
            self.world.kill_host(host)
            running.effects += await take_address(self.world, host, running.fault.for_ms)
            self.world.restart_host(host)

    def twin(self, running: ActiveFault) -> None:
        """Start a second process with the name of a running host."""
        host = self._pick_host(running.fault)
        if host is not None:
            running.effects += 1
            self.world.record_goal(Goal.TWIN)
            self.world.start_host(host.name, elsewhere=True)

    def replace_host(self, running: ActiveFault) -> Undo | None:
        """Partition a host from the replicas and start another process with its name."""
        host = self._pick_host(running.fault)
        if host is None:
            return None
        self.world.start_host(host.name, elsewhere=True)
        return self._cut(running, self._list_links(host.node, self.world.replica_names))

    def _kill_replica(self, running: ActiveFault, process: ReplicaProcess) -> Undo | None:
        if not process.alive:
            return None
        running.effects += 1
        self.world.kill_replica(process.name)
        return lambda: self.world.start_replica(process.name)

    def kill_replica(self, running: ActiveFault) -> Undo | None:
        """Kill a replica and restart it later."""
        return self._kill_replica(running, self._pick_replica(running.fault))

    def kill_leader(self, running: ActiveFault) -> Undo | None:
        """Kill the leader and restart it later."""
        return self._kill_replica(running, self._pick_leader(running))

    def kill_all(self, running: ActiveFault) -> Undo | None:
        """Kill all replicas and hosts simultaneously, and restart them later."""
        undone = [self._kill_replica(running, replica) for replica in self.world.replicas.values()]
        for host in self.world.living_hosts():
            self.world.kill_host(host)
            undone.append(partial(self.world.restart_host, host))
        return lambda: [undo() for undo in undone if undo is not None]

    async def stop_replica(self, running: ActiveFault) -> None:
        """Stop a replica gracefully and restart it."""
        leader = self.world.leader() if running.fault.other % 2 else None
        await self._restart_replica(running, leader or self._pick_replica(running.fault))

    async def _restart_replica(self, running: ActiveFault, replica: ReplicaProcess) -> None:
        if replica.alive and not replica.frozen and await self.world.stop_replica(replica.name):
            running.effects += 1
            await asyncio.sleep(running.fault.for_ms / 1000)
            self.world.start_replica(replica.name)

    async def rolling_restart(self, running: ActiveFault) -> None:
        """Gracefully restart all replicas or all hosts, one at a time."""
        if running.fault.other % 2:
            for replica in list(self.world.replicas.values()):
                await self._restart_replica(running, replica)
                await asyncio.sleep(1)
            return
        for host in list(self.world.hosts.values()):
            if host.alive and host.waits_for_signals and self.world.hosts.get(host.name) is host:
                running.effects += 1
                self.world.stop_host(host, for_good=False)
                await asyncio.sleep(1)

    def slow_disk(self, running: ActiveFault) -> Undo:
        """Slow down a replica's syncs."""
        name = self._pick_replica(running.fault).name
        self.world.log_of(name).slow_down(name, SLOW_DISK_MS)
        running.effects += 1
        return lambda: self.world.log_of(name).slow_down(name, 0)

    def elect(self, running: ActiveFault) -> None:
        """Trigger an election."""
        name = self._pick_replica(running.fault).name
        self.world.quiet.exempt(ELECTION)
        self.world.network.on_election()
        running.effects += self.world.log_of(name).elect(name)

    def set_clock(self, running: ActiveFault) -> Undo | None:
        """Shift a host's wall clock by up to several minutes in either direction, and correct it later."""
        host = self._pick_host(running.fault)
        if host is None:
            return None
        running.effects += 1
        host.wall_offset_ms = running.fault.other * 10 - 300_000
        return partial(setattr, host, "wall_offset_ms", 0)

    # -- sidecars ------------------------------------------------------------------------------------------------------

    def _pick_sidecar(self, fault: PlannedFault) -> SidecarProcess | None:
        sidecars = self.world.sidecars.processes
        return sidecars[fault.target % len(sidecars)] if sidecars else None

    def start_sidecar(self, running: ActiveFault) -> None:
        """Start a new sidecar."""
        running.effects += 1
        self.world.start_sidecar(f"s{self.world.plan.sidecars + len(self.begun)}")  # no other has this name

    async def stop_sidecar(self, running: ActiveFault) -> None:
        """Stop a sidecar gracefully."""
        sidecar = self._pick_sidecar(running.fault)
        if sidecar is not None and not sidecar.frozen:
            running.effects += 1
            self.world.sidecars.stop(sidecar)
            await asyncio.sleep(STOP_S)
            self.world.kill_sidecar(sidecar)

    def kill_sidecar(self, running: ActiveFault) -> Undo | None:
        """Kill a sidecar and restart it later."""
        sidecar = self._pick_sidecar(running.fault)
        if sidecar is None:
            return None
        running.effects += 1
        self.world.kill_sidecar(sidecar)
        return lambda: self.world.start_sidecar(sidecar.name)

    def freeze_sidecar(self, running: ActiveFault) -> Undo | None:
        """Pause a sidecar."""
        return self._freeze(running, self._pick_sidecar(running.fault))

    def change_types(self, running: ActiveFault) -> None:
        """Change the actor types that a sidecar reports."""
        sidecar = self._pick_sidecar(running.fault)
        if sidecar is not None:
            types = TYPE_SETS[running.fault.other % len(TYPE_SETS)]
            running.effects += sidecar.sidecar.protocol.spec.actor_types != types
            self.world.sidecars.change_types(sidecar, types)

    def reset_sidecar(self, running: ActiveFault) -> None:
        """Reset a sidecar's connections."""
        sidecar = self._pick_sidecar(running.fault)
        if sidecar is not None:
            self._reset(running, [sidecar.name])

    # -- members -------------------------------------------------------------------------------------------------------

    def join(self, running: ActiveFault) -> None:
        """Start a new host."""
        if len(self.world.hosts) < self.world.plan.hosts + 3:
            running.effects += 1
            self.world.start_host(f"n{len(self.world.lives)}")

    def leave(self, running: ActiveFault) -> None:
        """Stop a host gracefully."""
        host = self._pick_host(running.fault)
        if host is not None and host.waits_for_signals and not host.frozen and len(self.world.hosts) > 2:
            running.effects += 1
            self.world.stop_host(host)

    def storm(self, running: ActiveFault) -> None:
        """Kill and start several hosts simultaneously."""
        random = Random(running.fault.other)
        for host in list(self.world.hosts.values()):
            if random.random() < 0.4 and host.alive and len(self.world.hosts) > 2:
                self.world.kill_host(host)
                del self.world.hosts[host.name]
                running.effects += 1
        for _ in range(random.randrange(2, 4)):
            self.join(running)

    async def mark(self, running: ActiveFault) -> None:
        """Cordon, drain or reweight a host, and revert that later."""
        host, other = self._pick_host(running.fault), running.fault.other
        if host is None:
            return
        what, value = (("cordoned", 1), ("draining", 1), ("weight", WEIGHT_DEFAULT + 1 + other % 200))[other % 3]
        operator = Operator(self.world, Random(other))
        running.effects += await operator.mark(host.name, what, value)
        await asyncio.sleep(running.fault.for_ms / 1000)
        await operator.mark(host.name, what, 0)

    async def lie(self, running: ActiveFault) -> None:
        """Send forged deregistrations for a serving host from a non-member."""
        host, world, random = self._pick_host(running.fault), self.world, Random(running.fault.other)
        until_s = world.loop.time() + running.fault.for_ms / 1000
        while host is not None and host.incarnation and world.loop.time() < until_s:
            namespace = world.namespace()
            version = 0 if namespace is None else namespace.version.wire
            victim = Victim(
                world.plan.namespace,
                world.plan.policy.value,
                host.name,
                host.incarnation,
                version,
                world.store.store_id,
            )
            address = random.choice(world.addresses.split(","))
            channel = world.network.transport("liar").dial(address, message_bytes=1 << 22)
            with suppress(StatusError, TimeoutError):
                async with asyncio.timeout(LIE_S):
                    ended = await impersonate(channel, victim, random.choice(["liar", host.name]))
                running.effects += ended.startswith("PERMISSION_DENIED")
            await channel.close()
            await asyncio.sleep(0.2)

    async def remove(self, running: ActiveFault) -> None:
        """Remove a running host, which then rejoins."""
        host = self._pick_host(running.fault)
        if host is not None and await change(self.world, "RemoveHost", host=host.name):
            running.effects += 1

    async def restore_backup(self, running: ActiveFault) -> None:
        """Destroy all replica disks and restore a backup while the hosts keep dialing."""
        world = self.world
        content = None if world.store_taken or self._replica_lost else await back_up(world)
        if content is None or world.store_taken or self._replica_lost or not isinstance(world.log, SharedLog):
            return
        self._replica_lost = True
        await asyncio.sleep(running.fault.for_ms / 1000)
        world.lose_cluster()
        running.effects += await restore(world, content)

    async def large_call(self, running: ActiveFault) -> None:
        """Send a call near the size limit, or an oversized one that the client must reject."""
        world, fault = self.world, running.fault
        router = world.routers[fault.target % len(world.routers)]
        caller = Caller(world, router.router.client, world.random(f"large call {world.now_ns()}"))
        too_large = fault.other % 2 == 1
        padding = PAYLOAD_BYTES_MAX + (1 if too_large else -ARGUMENTS_BYTES)
        called = await world.run_until_done(
            router, caller.append(str(fault.target % world.plan.actors), padding=padding)
        )
        if called is None:
            return
        running.effects += called.result() is (Outcome.FAIL if too_large else Outcome.OK)
        if too_large and called.result() is not Outcome.FAIL:
            world.report_violation("DefiniteOrUnknown", f"a call that is too large has the outcome {called.result()}")

    async def other_namespace(self, running: ActiveFault) -> None:
        """Run a host in another namespace for a while, so that the leader renews leases for both."""
        world = self.world
        guests = SimulatedCluster(world.seed, world.replica_names, world.host_service)  # which no monitor watches
        guests.network, guests.processes = world.network, world.processes
        process = guests.add_process(NodeProcess, f"other{world.others}")
        world.others += 1
        visit = await world.run_until_done(process, self._visit(guests, process.node, running.fault.for_ms))
        running.effects += visit is not None and visit.result()

    async def _visit(self, guests: SimulatedCluster, node: str, for_ms: int) -> bool:
        """Run a host in another namespace. Return whether it joined."""
        system = guests.make_system(node, guests.random(node))
        host = guests.make_host(Host, node, system, actors=[Ledger], namespace="other", store=MemoryStore())
        try:
            async with asyncio.timeout(120), host:  # a rejected host keeps retrying while a replica is lost
                await asyncio.sleep(for_ms / 1000)
        except HostRefusedError, TimeoutError:
            return False
        return True

    async def move_cluster(self, running: ActiveFault) -> None:
        """Move the cluster to a new replica group, leaving the old replicas running."""
        world = self.world
        if self._replica_lost or world.store_taken or world.plan.sidecars or not isinstance(world.log, SharedLog):
            return  # Dapr sidecars do not follow a move automatically
        self._replica_lost = True
        former = world.addresses
        await move(world, former, world.start_new_group())
        running.effects += 1

    async def lose_store(self, running: ActiveFault) -> None:
        """Let another cluster take over the state store for a while, then take it back."""
        world = self.world
        if world.plan.policy is Policy.EXCLUSIVE and not world.store_taken and not self._replica_lost:
            world.store_taken = True
            await take_store(world, running.fault.for_ms)
            running.effects += await change(world, "TakeStore") is not None

    # -- permanent faults ----------------------------------------------------------------------------------------------

    def lose_replica(self, running: ActiveFault) -> None:
        """Permanently kill or partition one replica."""
        replica, world = self._pick_replica(running.fault), self.world
        if self._replica_lost:
            return
        self._replica_lost = True
        running.effects += 1
        world.lost.add(replica.name)
        if running.fault.other % 2 or world.plan.sidecars:  # Dapr's sidecars never leave a replica that is only silent
            world.kill_replica(replica.name)
        else:
            self._cut(running, self._list_links(replica.name, world.nodes()))

    def lose_host(self, running: ActiveFault) -> None:
        """Permanently pause a host, or partition it from the replicas."""
        host, world = self._pick_host(running.fault), self.world
        if host is None or len(world.living_hosts()) < 3 or world.hosts.keys() <= {host.name}:  # the others leave
            return
        running.effects += 1
        world.lost.add(host.node)
        if world.hosts.get(host.name) is host:
            del world.hosts[host.name]
        if running.fault.other % 2 and not host.frozen:  # the end of another fault would thaw it
            host.freeze()
        else:
            self._cut(running, self._list_links(host.node, world.replica_names))

    def lose_link(self, running: ActiveFault) -> None:
        """Permanently cut one direction of a link between a host and a replica."""
        host, replica = self._pick_host(running.fault), self._pick_replica(running.fault).name
        # To follow a restore, a host has to reach a majority of its replicas.
        restores = any(fault.kind == "restore_backup" for fault in self.world.plan.faults)
        if host is not None and not (restores and host.name in self.world.hosts_with_lost_link):
            running.effects += 1
            self.world.hosts_with_lost_link.add(host.name)
            self._cut(running, [(host.node, replica) if running.fault.other % 2 else (replica, host.node)])
