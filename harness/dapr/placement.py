"""Runs Dapr's own placement binary behind the interface of `Cluster`."""

from contextlib import suppress
from pathlib import Path

import aiohttp
import click

from harness.cluster.processes import DEADLINE_S, HOST, HTTP_TIMEOUT_S, Cluster, Ports, ServerProcess, wait_until

placement_option = click.option(
    "--placement",
    envvar="DAPR_PLACEMENT",
    show_envvar=True,
    type=click.Path(exists=True, dir_okay=False, executable=True, resolve_path=True, path_type=Path),
    help="Path to Dapr's placement binary.",
)


class DaprPlacement(ServerProcess):
    """One replica. Before 1.19, Dapr ignores --healthz-listen-address, and serves health checks everywhere."""

    def __init__(self, binary: Path, name: str, ports: Ports, directory: Path, peers: str) -> None:
        super().__init__(name, ports, directory)
        self.command = [
            *(str(binary), "--id", name, "--initial-cluster", peers),
            *("--listen-address", HOST, "--port", str(ports.grpc)),
            *("--healthz-listen-address", HOST, "--healthz-port", str(ports.healthz)),
            *("--metrics-listen-address", HOST, "--metrics-port", str(ports.metrics)),
        ]

    async def ready(self, _tls: object = None, *, awaits_peers: bool = True) -> bool:  # noqa: ARG002
        """Return whether the replica is healthy. Raises ProcessError if the process has exited."""
        _ = self.pid
        with suppress(aiohttp.ClientError, TimeoutError):
            return (await self.http_get("/healthz"))[0] == 200
        return False


class DaprCluster(Cluster):
    """Three replicas of Dapr's placement service, with its default timeouts."""

    def __init__(self, binary: Path, directory: Path | None = None) -> None:
        super().__init__(directory=directory)
        peers = ",".join(f"{server.name}={HOST}:{server.ports.consensus}" for server in self.servers)
        self.servers = [
            DaprPlacement(binary, server.name, server.ports, self.directory / server.name, peers)
            for server in self.servers
        ]

    async def leader(self, *, deadline_s: float = DEADLINE_S) -> ServerProcess:
        """Wait until exactly one replica reports leadership in its metrics, and return it. Raises TimeoutError."""
        leaders: list[ServerProcess] = []

        async def has_one() -> bool:
            leaders[:] = [server for server in self.servers if await _is_leader(server)]
            return len(leaders) == 1

        await wait_until(has_one, deadline_s=deadline_s, what="a leader among Dapr's replicas")
        return leaders[0]


async def _is_leader(server: ServerProcess) -> bool:
    url = f"http://{HOST}:{server.ports.metrics}/metrics"
    with suppress(aiohttp.ClientError, TimeoutError):
        async with aiohttp.request("GET", url, timeout=aiohttp.ClientTimeout(total=HTTP_TIMEOUT_S)) as response:
            return "dapr_placement_leader_status 1" in (await response.text()).splitlines()
    return False
