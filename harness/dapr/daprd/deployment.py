"""Three replicas with real sidecars, and the faults that every trial injects into them."""

import asyncio
import json
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path

import aiohttp
from attrs import Factory, define

from harness.cluster.processes import CALLBOARD, HOST, Cluster, PortLease, Process, ServerProcess, wait_until

SIDECARS = 4
SCRAPE_PAUSE_S = 0.3
CALL_TIMEOUT_S = 60.0
DEADLINE_S = 120.0


class Daprd(Process):
    """A daprd process, whose application listens on `app_port`."""

    def __init__(self, deployment: Deployment, binary: Path) -> None:
        name = f"sidecar-{len(deployment.sidecars) + 1}"
        directory = deployment.cluster.directory
        self.deployment = deployment
        self.app_port, self.http_port, self.grpc_port, internal_port = deployment.lease_ports(4)
        flags = (
            f"--app-id trial --app-port {self.app_port} --dapr-http-port {self.http_port} "
            f"--dapr-grpc-port {self.grpc_port} --dapr-internal-grpc-port {internal_port} "
            f"--dapr-internal-grpc-listen-address {HOST} --dapr-listen-addresses {HOST} --enable-metrics=false "
            f"--placement-host-address {','.join(deployment.cluster.addresses)}"
        ).split()
        flags += ["--config", str(directory / "config.yaml"), "--resources-path", str(directory / "resources")]
        environment = {"DAPR_HOST_IP": HOST}
        if deployment.sentry_address:
            flags += ["--enable-mtls", "--sentry-address", deployment.sentry_address]
            environment["DAPR_TRUST_ANCHORS"] = deployment.trust_anchors.read_text()
        super().__init__(name, [str(binary), *flags], directory / f"{name}.txt", environment)
        deployment.sidecars.append(self)

    async def is_ready(self) -> bool:
        """Return whether daprd reports that it is ready for calls."""
        try:
            async with self.deployment.session.get(f"http://{HOST}:{self.http_port}/v1.0/healthz") as response:
                return self.wanted and response.ok
        except aiohttp.ClientError, TimeoutError:
            return False


@define
class Deployment:
    """The processes of one trial. They are killed when `stack` closes."""

    stack: AsyncExitStack
    cluster: Cluster
    session: aiohttp.ClientSession
    sentry_address: str = ""
    sidecars: list[Daprd] = Factory(list)

    @property
    def trust_anchors(self) -> Path:
        """The file with Sentry's root certificate."""
        return self.cluster.directory / "issuer" / "ca.crt"

    @property
    def tls_flags(self) -> list[str]:
        """The flags with which a replica or the Scheduler uses Sentry, if it runs."""
        if not self.sentry_address:
            return []
        return [
            "--tls-enabled",
            "--trust-anchors-file",
            str(self.trust_anchors),
            "--sentry-address",
            self.sentry_address,
        ]

    def lease_ports(self, count: int) -> list[int]:
        """Reserve ports for the rest of the trial."""
        lease = PortLease(count)
        self.stack.callback(lease.release)
        return lease.ports

    def start_process(self, name: str, command: Sequence[str]) -> Process:
        """Start a process that runs for the rest of the trial."""
        process = Process(name, command, self.cluster.directory / f"{name}.txt", {"DAPR_HOST_IP": HOST})
        self.stack.callback(process.kill)
        process.start()
        return process

    def write_resource(self, name: str, kind: str, spec: Mapping[str, object]) -> None:
        """Write one of Dapr's resources to the file `name`."""
        path = self.cluster.directory / name
        path.parent.mkdir(exist_ok=True)
        resource = {"apiVersion": "dapr.io/v1alpha1", "metadata": {"name": "trial"}, "kind": kind, "spec": spec}
        path.write_text(json.dumps(resource))

    def configure_store(self, component: str, **settings: str) -> None:
        """Choose the actor state store of the sidecars."""
        metadata = [{"name": name, "value": value} for name, value in {"actorStateStore": "true", **settings}.items()]
        self.write_resource(
            "resources/store.yaml", "Component", {"type": component, "version": "v1", "metadata": metadata}
        )

    async def start_sentry(self, binary: Path) -> None:
        """Start Dapr's certificate authority, and wait for its certificate."""
        port, health_port = self.lease_ports(2)
        self.sentry_address = f"{HOST}:{port}"
        issuer = self.trust_anchors.parent
        issuer.mkdir()
        flags = f"--port {port} --listen-address {HOST} --healthz-port {health_port} --healthz-listen-address {HOST}"
        files = ("--issuer-credentials", str(issuer), "--config", str(self.cluster.directory / "config.yaml"))
        sentry = self.start_process("sentry", [str(binary), *flags.split(), "--enable-metrics=false", *files])
        await wait_until(lambda: sentry.pid > 0 and self.trust_anchors.exists(), what="Sentry's certificate")

    async def run_steps(self) -> AsyncIterator[str]:
        """Start the sidecars and inject the faults, yielding the name of each step. The third sidecar stays up."""
        first, second, third, fourth = self.sidecars
        for sidecar in (first, second, third):
            sidecar.start()
        yield "three sidecars start"
        fourth.start()
        yield "a fourth one starts"
        leader = await self.leader()
        leader.kill()
        yield "the leader is killed"
        leader.start()
        await self.cluster.wait_ready()
        leader = await self.leader()
        await leader.suspend()
        await self.leader()
        leader.resume()
        yield "the leader is frozen until another is elected"
        await first.stop()
        yield "a sidecar is stopped"
        second.kill()
        yield "a sidecar is killed"
        second.start()
        yield "it restarts at the same address"

    async def leader(self, sidecars: int | None = None) -> ServerProcess:
        """Wait for a leader with this many sidecars. Reads metrics, as `status` is unavailable with Sentry."""
        found: list[ServerProcess] = []

        async def leads() -> bool:
            _ = [sidecar.pid for sidecar in self.sidecars if sidecar.wanted]  # raises if one has exited
            for server in self.cluster.servers:
                metrics = await server.metrics() if server.alive and not server.frozen else {}
                streams = metrics.get(("dapr_placement_runtimes_total", "default"), 0)
                if metrics.get(("dapr_placement_leader_status", "")) and sidecars in {None, streams}:
                    found.append(server)
            await asyncio.sleep(SCRAPE_PAUSE_S)
            return bool(found)

        what = "a replica leads" if sidecars is None else f"{sidecars} sidecars are connected to the leader"
        await wait_until(leads, deadline_s=DEADLINE_S, what=what)
        return found[0]


async def start_deployment(
    stack: AsyncExitStack, directory: Path, sentry: Path | None, *, flags: Sequence[str] = (), bug: str = ""
) -> Deployment:
    """Start the replicas with `flags` and an optional seeded bug, and with mutual TLS if `sentry` is a binary."""
    program = ("harness.faults.launcher", "--bug", bug, "replica") if bug else CALLBOARD
    cluster = Cluster(directory=directory, flags=flags, program=program)
    timeout = aiohttp.ClientTimeout(total=CALL_TIMEOUT_S)
    session = await stack.enter_async_context(aiohttp.ClientSession(timeout=timeout))
    deployment = Deployment(stack, cluster, session)
    # Actor calls need no name resolution. This resolver sends nothing, whereas the default advertises over mDNS.
    deployment.write_resource("config.yaml", "Configuration", {"nameResolution": {"component": "kubernetes"}})
    if sentry is not None:
        await deployment.start_sentry(sentry)
    for server in cluster.servers:
        server.command += deployment.tls_flags
    await stack.enter_async_context(cluster)
    return deployment
