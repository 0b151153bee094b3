"""Runs one target's faults, with the fault suite's hosts and links and with default timeouts.

It observes only the hosts, so the service under comparison needs no admin API.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path

from attrs import Factory, define

from callboard.core.state.versions import Policy
from callboard.protos.generated import admin_pb2
from harness.checkers.history import Note, RecordedFault
from harness.checkers.placement import PLACEMENT
from harness.cluster.hosts import HostProcess
from harness.cluster.processes import Cluster, ProcessError, ServerProcess, kill_all
from harness.faults.compare.results import Result, find_agreement, has_takeover, measure
from harness.faults.compare.targets import CRASH, PARTITION, PAUSE, Target
from harness.faults.convergence import CONVERGENCE_S, POLL_S
from harness.faults.links import Link, run_proxies
from harness.faults.nemesis.network import degrade, filter_responsive, wait_responsive
from harness.faults.nemesis.registry import NoEffectError
from harness.faults.workload_host import NAMESPACE

HOSTS, NEWCOMER = ("h1", "h2", "h3"), "h4"
CRASHING = HOSTS[1]
FAULT_S = 20.0
STABLE_S = 3.0
"""How long an agreement must last to count as convergence."""


async def run_experiment(target: Target, directory: Path, say: Callable[[str], None]) -> list[Result]:
    """Return one result for each fault. Logs and samples stay in `directory`, which must be absolute.

    Raises:
        ProcessError: The cluster did not start, or a host exited.
        TimeoutError: The replicas did not become ready or elect a leader.
        NoEffectError: The partition let traffic through, `callboard run` did not deregister the crashed host, or no
            actor id moved during a fault.
    """
    say(f"{target.name}: starting three replicas and three hosts")
    async with target.make_cluster(directory) as cluster:
        leader = await cluster.leader()
        if target.policy is Policy.EVENTUAL:  # under the other policies, the first host creates the namespace
            request = admin_pb2.CreateNamespaceRequest(name=NAMESPACE, policy=target.policy)
            await leader.call_admin("CreateNamespace", request.SerializeToString())
        upstreams = {(host, each.name): each.address for host in (*HOSTS, NEWCOMER) for each in cluster.servers}
        async with run_proxies(directory, upstreams) as links:
            return await _Experiment(target, cluster, links, say).run()


@define
class _Experiment:
    target: Target
    cluster: Cluster
    links: Mapping[tuple[str, str], Link]
    say: Callable[[str], None]
    hosts: dict[str, HostProcess] = Factory(dict)

    async def run(self) -> list[Result]:
        try:
            for name in HOSTS:
                self._start_host(name, self.cluster.servers)
            if await self._wait_for_agreement() is None:
                raise ProcessError(f"the hosts did not agree on a first table within {CONVERGENCE_S:g} s")
            injections = {PARTITION: self._partition_host, PAUSE: self._pause_leader, CRASH: self._crash_host}
            return [await self._inject(name, injections[name]()) for name in self.target.faults]
        finally:
            kill_all(self.hosts.values())

    async def _inject(self, name: str, injection: AbstractAsyncContextManager[int]) -> Result:
        self.say(f"{self.target.name}: {name} ({FAULT_S:g} s)")
        async with injection as begun_ns:
            await asyncio.sleep(FAULT_S - (time.monotonic_ns() - begun_ns) / 1e9)
            fault = RecordedFault(name, self.target.name, begun_ns, time.monotonic_ns())
        if not has_takeover(fault, self._read_samples()):
            raise NoEffectError(f"{name}: no actor id moved during the fault, so none could have had two owners")
        agreed_ns = await self._wait_for_agreement()
        return measure(fault, self._read_samples(), agreed_ns, self.target.counterexamples.get(name, ""))

    @asynccontextmanager
    async def _partition_host(self) -> AsyncIterator[int]:
        links = [link for link in self.links.values() if link.source == HOSTS[0]]
        await wait_responsive(links)
        begun_ns = time.monotonic_ns()
        async with degrade(links, Link.silence):
            if await filter_responsive(links):
                raise NoEffectError(f"{HOSTS[0]} can still reach replicas through the partition")
            yield begun_ns

    @asynccontextmanager
    async def _pause_leader(self) -> AsyncIterator[int]:
        leader = await self.cluster.leader()
        await leader.suspend()
        try:
            # A sidecar that dialed the paused replica would wait for it, and not join during the fault.
            self._start_host(NEWCOMER, [each for each in self.cluster.servers if each is not leader])
            yield time.monotonic_ns()
        finally:
            leader.resume()

    @asynccontextmanager
    async def _crash_host(self) -> AsyncIterator[int]:
        """Kill a host. It stays down, so this must be the last fault."""
        host = self.hosts[CRASHING]
        host.crash()
        yield time.monotonic_ns()
        if host.has_parent and "is dead; deregistered" not in host.log_tail():
            raise NoEffectError(f"callboard run did not deregister {host.name}\n{host.log_tail()}")

    def _start_host(self, name: str, replicas: Sequence[ServerProcess]) -> None:
        module, directory = "harness.faults.workload_sidecar", self.cluster.directory
        options = {"cluster": ",".join(self.links[name, each.name].address for each in replicas)}
        if self.target.policy is not Policy.BARRIER:
            module = "harness.faults.workload_host"
            options |= {"policy": self.target.policy, "store": str(directory / "state.db")}
        has_parent = self.target.is_supervised and name == CRASHING
        self.hosts[name] = HostProcess(name, 0, directory, module=[module], options=options, has_parent=has_parent)
        self.hosts[name].start()

    def _read_samples(self) -> list[Note]:
        for host in self.hosts.values():
            if host.wanted and not host.alive:
                raise ProcessError(f"{host.name} exited\n{host.log_tail()}")
        lines = (line for host in self.hosts.values() for line in host.trace())
        return [Note(PLACEMENT, line["at_ns"], line) for line in lines if line["kind"] == PLACEMENT]

    async def _wait_for_agreement(self) -> int | None:
        """Return when a lasting agreement began (ns), or None if none begins within CONVERGENCE_S."""
        called_ns, running = time.monotonic_ns(), [name for name, host in self.hosts.items() if host.wanted]
        while time.monotonic_ns() - called_ns < (CONVERGENCE_S + STABLE_S) * 1e9:
            await asyncio.sleep(POLL_S)
            if interval := find_agreement(self._read_samples(), running):
                since_ns, until_ns = interval
                if until_ns - max(since_ns, called_ns) >= STABLE_S * 1e9:
                    return since_ns
        return None
