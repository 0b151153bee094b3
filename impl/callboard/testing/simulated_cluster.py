"""The processes of a cluster on virtual time, with their network, clocks and links to the store.

`ActorTestCluster` and the simulator both run their replicas, hosts and routers here, so a process starts and dies in
the same way in an application's test as under the simulator's faults.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Sequence
from functools import cached_property
from random import Random
from typing import Any, Protocol

from google.protobuf.message import Message

from callboard.consensus.interface import Engine, Peer
from callboard.host.host import Host
from callboard.host.router import Router
from callboard.protos.convert import MESSAGE_BYTES_MAX
from callboard.server.replica import Replica
from callboard.server.settings import HostServiceSettings, ServerSettings
from callboard.server.state_machine import ReplicatedStateMachine
from callboard.system import System
from callboard.testing.network import Network
from callboard.testing.shared_log import LogTimes, SharedLog, SimulatedEngine
from callboard.testing.store_link import StoreFaults, StoreLink
from callboard.testing.virtual_time import Process, VirtualTime, call_outside, get_virtual_loop
from callboard.transport import Channel

REPLICA_PORT, HOST_PORT = 50005, 7301
ADMIN = "callboard.admin.v1.Admin"
OPERATOR = "operator"
"""The node from which admin requests come."""
STORE = "store"
"""The node of the state store."""


class Log(Protocol):
    """The consensus engines of a group of replicas, such as a `SharedLog`."""

    @property
    def leader(self) -> str | None:
        """The replica that can commit, if any."""

    def build_engine(self, name: str, state_machine: ReplicatedStateMachine, /) -> Engine:
        """Build the engine for one start of a replica."""

    def on_crash(self, name: str, /) -> None:
        """Handle the death of a replica."""


class NodeProcess(Process):
    """A process that has a node of the network to itself, from start to exit."""

    node: str
    program: asyncio.Task[None]
    """Its main task, if it has one."""


class ReplicaProcess(NodeProcess):
    """A replica's process. Its `program` ends when the replica has started."""

    replica: Replica
    """Set by the first step of `program`."""


class SimulatedCluster:
    """Starts and kills the processes of one cluster. To pause one, call its `freeze`.

    A node runs at most one process at a time. The owner sets `network` and `log` before the first one starts.

    Args:
        seed: Decides all random numbers.
        replica_names: The names of the replicas, which are their nodes too.
        host_service: The settings with which replicas start.
    """

    network: Network
    log: Log

    def __init__(self, seed: object, replica_names: Iterable[str], host_service: HostServiceSettings) -> None:
        self.seed = seed
        self.replica_names = list(replica_names)
        self.host_service = host_service
        self.processes: dict[str, Process] = {}
        """The running processes, by node."""
        self.replicas: dict[str, ReplicaProcess] = {}
        """The latest process of each replica, even if it is dead."""
        self.store_faults: dict[str, StoreFaults] = {}
        """The faults between each host's node and the store. They outlast the host's process."""

    @cached_property
    def loop(self) -> VirtualTime:
        """The event loop of all processes."""
        return get_virtual_loop("a simulated cluster")

    def now_ns(self) -> int:
        """Return the loop's time, which no drift of a process's clock affects."""
        return round(call_outside(self.loop.time) * 1_000_000_000)

    def random(self, what: str) -> Random:
        """Return a separate generator for `what`, so that unrelated changes do not shift its sequence."""
        return Random(f"{self.seed} {what}")  # noqa: S311 - simulation only

    # -- processes -------------------------------------------------------------------------------------------------

    def add_process[Kind: NodeProcess](self, kind: type[Kind], name: str, node: str = "") -> Kind:
        """Return a new process without tasks, on `node` or else on the node of its name.

        Raises:
            ValueError: Another process runs there.
        """
        node = node or name
        if node in self.processes:
            raise ValueError(f"{node} is already running")
        process = self.processes[node] = kind(name, clock_rate=self._clock_rate(node))
        process.node = node
        return process

    def _clock_rate(self, _node: str, /) -> float:
        return 1

    def make_system(self, node: str, random: Random | None = None) -> System:
        """Return what the process on a node has in place of an operating system.

        By default its random numbers depend on the time, so that a restarted process gets a new token.
        """
        return System(
            transport=self.network.transport(node),
            clock=self.loop,
            random=random or self.random(f"{node} {self.now_ns()}"),
            abort_process=lambda: call_outside(self.kill, self.processes[node]),
            process_id=int,  # 0, so that equal seeds give equal logs
            cpu_s=lambda: self.loop.computed_s,
            read_memory=tuple,  # a run must not depend on what else runs on its machine
        )

    def kill(self, process: Process) -> None:
        """Kill a process like SIGKILL, and close its sockets as the kernel would."""
        node = process.node if isinstance(process, NodeProcess) else process.name
        process.kill()
        if self.processes.get(node) is process:
            del self.processes[node]
        self.network.fail(node)
        if isinstance(process, ReplicaProcess):
            self.log_of(node).on_crash(node)

    async def run_until_done[Result](
        self, process: Process, work: Coroutine[Any, Any, Result] | asyncio.Task[Result]
    ) -> asyncio.Task[Result] | None:
        """Run `work` in a process, and return its finished task. Return None if the process dies first."""
        task, died = work if isinstance(work, asyncio.Task) else process.start(work), asyncio.Event()
        process.at_exit(died.set)
        await asyncio.wait([task, self.loop.create_task(died.wait())], return_when=asyncio.FIRST_COMPLETED)
        return task if process.alive else None

    def end(self) -> None:
        """Kill all processes."""
        for process in list(self.processes.values()):
            process.kill()

    def reachable(self, sender: str, receiver: str) -> bool:
        """Return whether both nodes have a process that is not paused, and a message would be delivered."""
        runs = all(node in self.processes and not self.processes[node].frozen for node in (sender, receiver))
        return runs and self.network.reachable(sender, receiver)

    # -- replicas --------------------------------------------------------------------------------------------------

    @property
    def addresses(self) -> str:
        """The addresses of all replicas, as hosts and routers are given them."""
        return join_addresses(self.replica_names)

    def make_shared_log(self, times: LogTimes, what: str = "log", names: Sequence[str] = ()) -> SharedLog:
        """Return an empty log for the replicas `names`, or else for all. `what` names its random generator."""
        return SharedLog(self.random(what), names or self.replica_names, self.reachable, times)

    def log_of(self, _replica: str, /) -> Log:
        """Return the log of a replica's group."""
        return self.log

    def start_replica(self, name: str) -> None:
        """Start a replica's process, without waiting for its `program`.

        Raises:
            ValueError: The replica is already running.
        """
        process = self.replicas[name] = self.add_process(ReplicaProcess, name)
        process.program = process.start(self._serve(process))

    async def _serve(self, process: ReplicaProcess) -> None:
        process.replica = make_replica(
            process.name,
            self.make_system(process.name),
            lambda state_machine: self._make_engine(process, state_machine),
            host_service=self.host_service,
            **self._configure_replica(process.name),
        )
        await process.replica.start()

    def _configure_replica(self, _name: str, /) -> dict[str, Any]:
        """Return further arguments for `make_replica`."""
        return {"peers": self.replica_names}

    def _make_engine(self, process: ReplicaProcess, state_machine: ReplicatedStateMachine) -> Engine:
        return self.log_of(process.name).build_engine(process.name, state_machine)

    def kill_replica(self, name: str) -> None:
        """Kill the latest process of a replica."""
        self.kill(self.replicas[name])

    def leader(self) -> ReplicaProcess | None:
        """Return the elected leader, if it serves."""
        process = self.replicas.get(self.log.leader or "")
        return process if process is not None and process.alive and process.replica.leads() else None

    def dial_as_operator(self, address: str) -> Channel:
        """Return a channel to a replica, from a node that no fault cuts off."""
        return self.network.transport(OPERATOR).dial(address, message_bytes=MESSAGE_BYTES_MAX)

    async def ask(self, address: str, method: str, request: Message, *, timeout_ms: int = 3000) -> bytes:
        """Send a request to a replica's admin service, and return the reply. Raises StatusError."""
        channel = self.dial_as_operator(address)
        try:
            return await channel.unary(f"/{ADMIN}/{method}", request.SerializeToString(), timeout_ms=timeout_ms)
        finally:
            await channel.close()

    # -- hosts and routers -----------------------------------------------------------------------------------------

    def make_host[Kind: Host](self, kind: type[Kind], node: str, system: System | None = None, **options: Any) -> Kind:
        """Return an unstarted host of this cluster. `options` are further arguments for `kind`."""
        system = system or self.make_system(node)
        return kind(listen=f"{node}:{HOST_PORT}", cluster=self.addresses, system=system, **options)

    def make_router[Kind: Router](
        self, kind: type[Kind], node: str, random: Random | None = None, **options: Any
    ) -> Kind:
        """Return an unstarted router of this cluster. `options` are further arguments for `kind`."""
        return kind(cluster=self.addresses, system=self.make_system(node, random), **options)

    def link_store(self, node: str, random: Random) -> StoreLink:
        """Return a link from a node to the store. The node's `store_faults` and cuts of the network affect it."""
        faults = self.store_faults.setdefault(node, StoreFaults())
        return StoreLink(random, faults, lambda: self.network.reachable(node, STORE))

    def break_store(self, nodes: Iterable[str], **values: int) -> Callable[[], int]:
        """Set attributes of the `store_faults` of these nodes.

        Returns:
            A function that ends these faults, and returns how many accesses any fault has hit there in the meantime.
        """
        broken = [self.store_faults[node] for node in nodes if node in self.store_faults]
        before = sum(faults.effects for faults in broken)
        for faults in broken:
            faults.update(values)

        def heal() -> int:
            for faults in broken:
                faults.update(dict.fromkeys(values, 0))
            return sum(faults.effects for faults in broken) - before

        return heal


def join_addresses(replicas: Iterable[str]) -> str:
    """Return the addresses of the named replicas, separated by commas."""
    return ",".join(f"{name}:{REPLICA_PORT}" for name in replicas)


def make_replica(
    node: str, system: System, build: Callable[[ReplicatedStateMachine], Engine], peers: Iterable[str], **settings: Any
) -> Replica:
    """Return an unstarted replica without HTTP endpoints.

    Args:
        node: The replica's ID and node.
        system: The simulated transport, clock and random generator.
        build: Builds its engine.
        peers: The nodes of its group, as far as the replica is configured with them.
        **settings: Further fields of `ServerSettings`.
    """
    engine = SimulatedEngine(
        peers=tuple(Peer(each, each, REPLICA_PORT) for each in peers), make=lambda _, machine: build(machine)
    )
    settings |= {"listen_address": node, "port": REPLICA_PORT, "healthz_port": None, "metrics_enabled": False}
    return Replica(ServerSettings(replica_id=node, engine=engine, **settings), system)
