"""Agents and their services on a simulated cluster."""

import asyncio
from contextlib import suppress
from random import Random
from typing import Any

from callboard.agent.agent import Agent
from callboard.agent.contract import Poll, Reply, RequestError
from callboard.agent.settings import AgentSettings
from callboard.server.settings import HostServiceSettings
from callboard.testing.network import Network
from callboard.testing.shared_log import LogTimes
from callboard.testing.simulated_cluster import NodeProcess, SimulatedCluster
from tests.support.leaks import at_end

NAMESPACE = "kv"


class Service:
    """A client that follows the guide's rules. `fields` are added to its polls, and `busy` to its `holding`."""

    def __init__(self, cluster: AgentCluster, name: str, *, is_descendant: bool = True) -> None:
        self.cluster, self.name, self.is_descendant = cluster, name, is_descendant
        self.agent = cluster.agents[name]
        self.token, self.deadline_ms = "", 0
        self.shards: dict[int, int] = {}
        self.busy: set[int] = set()
        self.fields: dict[str, Any] = {}
        self.replies: list[Reply] = []
        self.errors: list[RequestError] = []
        self.resume()

    @property
    def serving(self) -> dict[int, int]:
        return self.shards if self.cluster.loop.now_ms() < self.deadline_ms else {}

    def resume(self) -> None:
        self.task = self.cluster.processes[self.name].start(self._run())

    def freeze(self) -> None:
        self.task.cancel()

    async def _run(self) -> None:
        while not (self.replies and self.replies[-1].left):
            sent_ms = self.cluster.loop.now_ms()
            poll = Poll(self.token, frozenset(self.shards.keys() | self.busy), **self.fields)
            try:
                reply = await self.agent.lease(poll, is_descendant=self.is_descendant)
            except RequestError as error:
                self.errors.append(error)
                await asyncio.sleep(0.1)
            else:
                self.replies.append(reply)
                self.token, self.shards = reply.token, dict(reply.offer.shards)
                self.deadline_ms = sent_ms + reply.valid_ms


class AgentCluster(SimulatedCluster):
    """Three replicas. `until` also checks that no shard has two owners."""

    def __init__(self, **host_service: Any) -> None:
        super().__init__(1, ["r1", "r2", "r3"], HostServiceSettings(**host_service))
        self.network = Network(Random(1))
        self.log = self.make_shared_log(LogTimes())
        self.agents: dict[str, Agent] = {}
        self.services: list[Service] = []
        for name in self.replica_names:
            self.start_replica(name)
        at_end(self._end)

    async def _end(self) -> None:
        self.end()

    def start_agent(self, name: str, shards: int = 4, **settings: Any) -> Agent:
        defaults = {"namespace": NAMESPACE, "name": name, "address": f"{name}:7000"}
        described = AgentSettings(cluster=tuple(self.addresses.split(",")), shards=shards, **defaults | settings)
        process = self.add_process(NodeProcess, name)
        agent = self.agents[name] = process.call(Agent, described, self.make_system(name), None)
        process.call(agent.start)
        return agent

    def start_service(self, name: str, *, is_descendant: bool = True, **settings: Any) -> Service:
        if name not in self.processes:
            self.start_agent(name, **settings)
        self.services.append(Service(self, name, is_descendant=is_descendant))
        return self.services[-1]

    async def start_pair(self, **options: Any) -> tuple[Service, Service]:
        """Start two services, and wait until each has two of the four shards."""
        pair = self.start_service("a", **options), self.start_service("b", **options)
        await self.until(lambda: all(len(each.serving) == 2 for each in pair))
        return pair

    async def until(self, condition: Any, limit_s: float = 30) -> float:
        """Wait for a condition, and return the seconds that it took."""
        began_ms = self.loop.now_ms()
        async with asyncio.timeout(limit_s):
            while True:
                served = [shard for each in self.services for shard in each.serving]
                assert len(served) == len(set(served)), "a shard has two owners"
                if condition():
                    return (self.loop.now_ms() - began_ms) / 1000
                await asyncio.sleep(0.02)

    async def wait(self, duration_s: float) -> None:
        with suppress(TimeoutError):
            await self.until(lambda: False, duration_s)
