"""Several clusters on one simulated network."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from functools import partial
from itertools import count
from random import Random
from typing import Any

from callboard.core.state.versions import Policy
from callboard.host import Host, MemoryStore, Router
from callboard.host.client.client import Client
from callboard.server.replica import Replica
from callboard.server.settings import HostServiceSettings
from callboard.system import System
from callboard.testing.cluster import STEADY
from callboard.testing.network import Network
from callboard.testing.shared_log import SharedLog
from callboard.testing.simulated_cluster import join_addresses, make_replica
from callboard.testing.virtual_time import Process, get_virtual_loop
from callboard.transport import Channel
from tests.support.cart import Cart


def format_addresses(nodes: str) -> str:
    return join_addresses(nodes.split())


class Datacenter:
    """Starts and kills processes, one on each node. Lists of nodes are separated by spaces."""

    def __init__(self, policy: Policy) -> None:
        self.network = Network(Random(1))
        self.processes: dict[str, Process] = {}
        self.clients: list[Client] = []
        self.balancers: dict[str, Iterator[str]] = {}
        """For each load balancer, the backends of its next connections."""
        self._policy = policy
        self._seeds = count()

    def _boot(self, node: str) -> System:
        self.processes[node] = Process(node)
        transport, random = self.network.transport(node), Random(next(self._seeds))
        dial_directly = transport.dial

        def dial(address: str, **options: Any) -> Channel:
            if (name := address.partition(":")[0]) not in self.balancers:
                return dial_directly(address, **options)
            return self.network.transport(name).dial(format_addresses(next(self.balancers[name])), **options)

        transport.dial = dial  # type: ignore[method-assign]
        return System(
            transport,
            get_virtual_loop(node),
            random,
            end_process=lambda: self.kill(node),
            cpu_s=float,
            read_memory=tuple,
        )

    def kill(self, nodes: str) -> None:
        for node in nodes.split():
            self.processes.pop(node).kill()
            self.network.fail(node)

    async def start_cluster(self, nodes: str, dial: tuple[tuple[str, str], ...] = (), **settings: Any) -> Replica:
        """Start a cluster and return its leader, on the first node. `dial` sets the replicas' peer addresses."""
        names, replicas = nodes.split(), []
        log = SharedLog(Random(1), names, lambda *_: True, STEADY)
        service = HostServiceSettings(slot_bits=4, policy=self._policy, replicas=dial)
        for name in names:
            build = partial(log.build_engine, name)
            replicas.append(make_replica(name, self._boot(name), build, names, host_service=service, **settings))
            self.processes[name].at_exit(partial(log.on_crash, name))
            await self.processes[name].start(replicas[-1].start())
        log.elect(names[0])
        await replicas[0].wait_for_leader_epoch()
        return replicas[0]

    async def start_host(self, node: str, replicas: str, store: MemoryStore, **options: Any) -> Host:
        options = {"name": node, "policy": self._policy, "system": self._boot(node), **options}
        host = Host(listen=f"{node}:7301", cluster=format_addresses(replicas), actors=[Cart], store=store, **options)
        await self.processes[node].start(host.start())
        return host

    async def start_router(self, replicas: str) -> Client:
        router = Router(cluster=format_addresses(replicas), system=self._boot("web"))
        await self.processes["web"].start(router.__aenter__())
        self.clients.append(router.client)
        return router.client


@asynccontextmanager
async def open_datacenter(policy: Policy = Policy.EXCLUSIVE) -> AsyncIterator[Datacenter]:
    center = Datacenter(policy)
    try:
        yield center
    finally:
        for client in center.clients:
            await client._invoker.close()
        center.kill(" ".join(center.processes))
