"""The drill cluster: three replicas and three hosts with mutual TLS, connected through toxiproxy."""

from __future__ import annotations

import asyncio
import datetime as dt
import json
import os
import signal
import sys
from collections.abc import AsyncIterator, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from attrs import define, field

from callboard.protos.generated import admin_pb2
from callboard.transport import StatusError
from callboard.transport.identity import ClientIdentity, HostIdentity, Identity, OperatorIdentity
from callboard.transport.tls import CertificateReloader
from harness.cluster.alerts import HOSTS, Scraper, Target
from harness.cluster.certificates import DAY, CertificateAuthority, replica_identity
from harness.cluster.hosts import RUN
from harness.cluster.processes import (
    ADMIN,
    HOST,
    Cluster,
    PortLease,
    Process,
    kill_all,
    open_channel,
    run_command,
    wait_until,
)
from harness.faults.links import Link, run_proxies
from harness.runbooks.drill.process import NAMESPACE, VARIABLE

PROGRAM = "harness.runbooks.drill.process"
REPLICA_NAMES = ("replica-1", "replica-2", "replica-3")
HOST_NAMES = ("h1", "h2", "h3")
NEWCOMER = "h4"
"""An extra host, started only by a fault."""


@define(eq=False)
class DrillCluster:
    """A drill's processes, with the operations that faults use."""

    directory: Path
    group: Cluster
    cleanup: AsyncExitStack
    ca: CertificateAuthority = field(factory=CertificateAuthority)
    processes: dict[str, Process] = field(factory=dict)
    addresses: dict[str, str] = field(factory=dict)
    links: dict[tuple[str, str], Link] = field(factory=dict)
    targets: list[Target] = field(factory=list)
    operator: list[str] = field(init=False)
    """The TLS flags for the operator's commands."""

    def __attrs_post_init__(self) -> None:
        self.operator = self.certify("ada")

    def certify(self, name: str, valid: dt.timedelta = DAY, ca: CertificateAuthority | None = None) -> list[str]:
        """Write TLS files for a replica, host or operator, and return the matching flags."""
        identity: Identity = replica_identity(name) if name in REPLICA_NAMES else HostIdentity(NAMESPACE, name)
        identity = OperatorIdentity(name) if name == "ada" else identity
        files = (ca or self.ca).write(self.directory / name, identity, HOST, valid=valid)
        files.ca.write_bytes(self.ca.certificate_pem)
        return [f"--tls-ca-file={files.ca}", f"--tls-cert-file={files.certificate}", f"--tls-key-file={files.key}"]

    async def run_cli(self, *arguments: str) -> str:
        """Run a callboard command as the operator, and return its output followed by its exit code."""
        done = await run_command(*arguments, f"--address={','.join(self.group.addresses)}", *self.operator)
        return f"{done.stdout}{done.stderr}(exit code {done.returncode})"

    def inject(self, name: str, order: str) -> None:
        """Make a process inject a fault. See `harness.runbooks.drill.process` for the values of `order`."""
        Path(self.processes[name].environment[VARIABLE]).write_text(order)
        os.kill(self.processes[name].pid, signal.SIGUSR1)

    def run_in_background(self, work: Coroutine[Any, Any, None]) -> None:
        """Keep a fault running until the drill ends."""
        self.cleanup.callback(asyncio.ensure_future(work).cancel)

    async def members(self) -> dict[str, admin_pb2.Member]:
        """Return the members, read from the first replica that has a quorum."""
        files = self.ca.write(self.directory / "watcher", ClientIdentity(NAMESPACE, "watcher"))
        request = admin_pb2.ListMembersRequest(linearizable=True).SerializeToString()
        for address in self.group.addresses:
            with suppress(StatusError):
                async with open_channel(address, CertificateReloader(files)) as channel:
                    reply = await channel.unary(f"{ADMIN}ListMembers", request, timeout_ms=2000)
                    return {each.name: each for each in admin_pb2.ListMembersReply.FromString(reply).members}
        return {}

    async def wait_serving(self, *names: str, after: int = 0) -> int:
        """Wait until the hosts have joined with incarnations above `after` and have finished their handoffs.

        Returns:
            The highest incarnation.
        """
        found: dict[str, admin_pb2.Member] = {}

        async def joined() -> bool:
            await asyncio.sleep(0.25)
            found.update(await self.members())
            hosts = [found.get(name, admin_pb2.Member()) for name in names]
            return all(each.incarnation > after and not each.awaited_slots for each in hosts)

        await wait_until(joined, what=f"{', '.join(names)} serve")
        return max(each.incarnation for each in found.values())

    async def wait_ready(self, *names: str) -> None:
        """Wait until these replicas lead, or follow a leader."""
        tls = self.ca.context(self.directory)

        async def all_ready() -> bool:
            await asyncio.sleep(0.2)
            return all([await each.ready(tls) for each in self.group.servers if each.name in names])

        await wait_until(all_ready, what=f"{', '.join(names)} are ready")

    def make_scraper(self) -> Scraper:
        """Return a metrics scraper with a client certificate."""
        tls = self.ca.context(self.directory / "prometheus", ClientIdentity(NAMESPACE, "prometheus"))
        return Scraper(lambda: self.targets, tls)

    def add_replicas(self) -> None:
        """Give the replicas their certificates and links."""
        for server in self.group.servers:
            dial = [f"{to}={link.address}" for (by, to), link in self.links.items() if by == server.name]
            server.command += ["--tls-enabled", *self.certify(server.name)]
            server.command += [f"--raft-dial={','.join(dial)}"] if dial else []
            server.environment[VARIABLE] = str(self.directory / server.name / "order")
            self.processes[server.name] = server
            self.targets.append(Target.for_replica(server))

    def add_host(self, name: str, metrics_port: int, *, has_parent: bool) -> None:
        """Create a host process, supervised by `callboard run` if `has_parent` is set."""
        self.certify(name)
        options = {
            "listen": self.addresses[name],
            "metrics": f"{HOST}:{metrics_port}",
            "cluster": ",".join(self.links[name, each].address for each in REPLICA_NAMES),
            "dial": {self.addresses[each]: self.links[name, each].address for each in HOST_NAMES if each != name},
        }
        line = [sys.executable, "-m", PROGRAM, "host", name, str(self.directory), json.dumps(options)]
        environment = {VARIABLE: str(self.directory / name / "order")}
        self.processes[name] = Process(
            name, [*RUN, *line] if has_parent else line, self.directory / f"{name}.log", environment
        )
        self.targets += [Target(HOSTS, name, metrics_port)] if name in HOST_NAMES else []


@asynccontextmanager
async def prepare_cluster(directory: Path, with_parent: set[str]) -> AsyncIterator[DrillCluster]:
    """Yield an unstarted cluster. `callboard run` supervises the hosts in `with_parent`."""
    async with AsyncExitStack() as cleanup:
        group, lease = Cluster(directory=directory, flags=["--slot-bits=6"], program=[PROGRAM]), PortLease(8)
        cleanup.callback(lease.release)
        cleanup.push_async_callback(group.close)
        cluster, hosts = DrillCluster(directory, group, cleanup), (*HOST_NAMES, NEWCOMER)
        cluster.addresses = {server.name: server.address for server in group.servers}
        cluster.addresses |= {name: f"{HOST}:{port}" for name, port in zip(hosts, lease.ports, strict=False)}
        upstream = {(by, to): at for by in hosts for to, at in cluster.addresses.items() if to not in {by, NEWCOMER}}
        for server in group.servers:  # in each pair, the replica with the higher id dials
            upstream |= {
                (by, server.name): f"{HOST}:{server.ports.consensus}" for by in REPLICA_NAMES if by > server.name
            }
        cluster.links = await cleanup.enter_async_context(run_proxies(directory, upstream))
        cluster.add_replicas()
        for name, port in zip(hosts, lease.ports[len(hosts) :], strict=True):
            cluster.add_host(name, port, has_parent=name in with_parent)
        cleanup.callback(kill_all, cluster.processes.values())
        yield cluster
