"""Three replicas, three hosts and a router with TLS, each on its own machine.

The hosts run the application that `callboard new` creates, and are configured only by environment variables.
"""

import asyncio
import ssl
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import aiohttp
import click

from callboard.protos.generated import admin_pb2
from callboard.transport import StatusError
from callboard.transport.grpc_client import GrpcChannel
from callboard.transport.tls import CertificateReloader, TlsFiles
from callboard.util.addresses import TLS_VARIABLES, join_host_port
from harness.cluster.postgres import find_postgres
from harness.cluster.processes import ADMIN, ENVIRONMENT, Condition, Process, wait_until
from harness.deployments.network.history import CheckError, History
from harness.deployments.network.launcher import LEASE_LOST, WATCHING
from harness.deployments.network.network import ZONE, Network, find_tool, run

REPLICAS = ("r0", "r1", "r2")
HOSTS = ("h0", "h1", "h2")
CALLER = "web"
NAMESPACE, WORKLOAD = "shop", "app"
GRPC_PORT, RAFT_PORT, HEALTH_PORT = 50005, 8201, 8080
WAIT_S = 120


class Cluster:
    """The processes of a scenario, and the checks of its steps.

    Attributes:
        variables: The environment that hosts, the router and commands have in common.
        patches: By machine, a patch from `harness.deployments.network.launcher` with which its program runs.
    """

    def __init__(self, directory: Path, network: Network, title: str) -> None:
        self.directory = directory
        self.network = network
        self.variables = {"CALLBOARD_ADDRESS": ",".join(f"{name}.{ZONE}:{GRPC_PORT}" for name in REPLICAS)}
        self.patches: dict[str, str] = {}
        self.processes: dict[str, Process] = {}
        self._title = title

    async def prepare(self) -> None:
        """Create the machines, the application and the certificates."""
        await self.network.start()
        for name in (*REPLICAS, *HOSTS, CALLER):
            self.network.plug(name)
        await self.run_cli("new", "shop")
        # With remote replicas, a host must name its store. These machines share a file system, so a file will do.
        program = self.directory / "shop" / "app.py"
        source = program.read_text().replace("PostgresStore, ", "PostgresStore, SqliteStore, ")
        program.write_text(source.replace("if url else None", "if url else SqliteStore('callboard-state.db')"))
        owners = [f"--host={NAMESPACE}/{WORKLOAD}", f"--client={NAMESPACE}/{CALLER}", "--operator=ada"]
        await self.run_cli("certificates", "certs", *owners, *(f"--replica={name}" for name in REPLICAS))

    async def start_database(self) -> None:
        """Start PostgreSQL on its own machine. Without it, the hosts share an SQLite file."""
        self.network.plug("db")
        programs, user = find_postgres(), [find_tool("unshare"), "--map-user=1", "--map-group=1"]  # it rejects root
        data = self.directory / "postgres"
        run(*user, str(programs / "initdb"), f"--pgdata={data}", "--username=shop", "--auth=trust", "--no-sync")
        (data / "pg_hba.conf").write_text("host all all all trust\n")
        command = [*user, str(programs / "postgres"), "-D", str(data), "-F", "-h", "*", "-k", ""]
        self.processes["db"] = self.network.create_process("db", "db", command)
        self.processes["db"].start()
        self.variables["COUNTERS_DATABASE_URL"] = f"postgresql://shop@db.{ZONE}/postgres"

    def _find_files(self, role: str) -> tuple[Path, Path, Path]:
        certificate = next(self.directory.glob(f"certs/*{role}.pem"))
        return certificate.with_name("ca.pem"), certificate, certificate.with_suffix(".key")

    def build_environment(self, role: str) -> dict[str, str]:
        """Return the variables of a host, client or operator."""
        files = dict(zip(TLS_VARIABLES, map(str, self._find_files(role)), strict=True))
        return self.variables | files | {"PYTHONPATH": f"{ENVIRONMENT['PYTHONPATH']}:{self.directory / 'shop'}"}

    def start(self, name: str) -> Process:
        """Start the program of a machine, and return its process."""
        if name in REPLICAS:
            peers = ",".join(f"{each}={each}.{ZONE}:{RAFT_PORT}" for each in REPLICAS)
            files = zip(("ca", "cert", "key"), self._find_files(f"{name}.replica"), strict=True)
            command = ["callboard", "serve", f"--id={name}", f"--data-dir={name}", f"--initial-cluster={peers}"]
            command += [f"--raft-listen-address=0.0.0.0:{RAFT_PORT}", "--tls-enabled"]
            command += [f"--tls-{kind}-file={file}" for kind, file in files]
            environment = {}
        elif name == CALLER:
            command, environment = ["harness.deployments.network.caller"], self.build_environment("client")
        else:
            command, environment = ["app"], self.build_environment("host")
        if patches := ",".join(filter(None, ["watch_lease" if name in HOSTS else None, self.patches.get(name)])):
            command = ["harness.deployments.network.launcher", patches, *command]
        process = self.network.create_process(name, name, [sys.executable, "-m", *command], environment)
        self.processes[name] = process
        process.start()
        return process

    async def launch(self) -> None:
        """Start all programs, and wait until they serve."""
        for name in (*REPLICAS, *HOSTS):
            self.start(name)
        # An earlier call could reach its host with no time left, and `callboard doctor` would report its failure.
        await self._wait_for_leases()
        self.start(CALLER)
        await self.wait_serving()

    async def wait_serving(self) -> None:
        """Wait until all replicas are ready, all hosts have joined, and all actors answer."""
        for name in REPLICAS:
            await self.wait_ready(name)

        async def have_joined() -> bool:
            await asyncio.sleep(0.5)
            return len(await self.list_members()) == len(HOSTS)

        await self.wait(have_joined, "all hosts have joined")
        joined_s = time.time()
        await self.wait(lambda: self.read_history().serves_all(joined_s), "all actors answer")

    async def wait(self, condition: Condition, what: str) -> None:
        """Wait for a condition, or raise CheckError."""
        try:
            await wait_until(condition, deadline_s=WAIT_S, what=what)
        except TimeoutError as error:
            raise CheckError(str(error)) from None

    async def wait_ready(self, replica: str) -> None:
        """Wait for /readyz, as Kubernetes does."""
        url = f"https://{join_host_port(self.network.ips[replica], HEALTH_PORT)}/readyz"
        unverified = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        unverified.check_hostname, unverified.verify_mode = False, ssl.CERT_NONE

        async def is_ready() -> bool:
            with suppress(aiohttp.ClientError, TimeoutError):
                async with aiohttp.request("GET", url, ssl=unverified, timeout=aiohttp.ClientTimeout(2)) as reply:
                    if reply.ok:
                        return True
            await asyncio.sleep(0.5)  # each probe costs the replica a handshake
            return False

        await self.wait(is_ready, f"{replica} is ready")

    async def run_cli(self, *arguments: str, is_operator: bool = False) -> str:
        """Run a callboard command and return its output. Raises CheckError if it fails."""
        done = await asyncio.to_thread(
            subprocess.run,
            [sys.executable, "-m", "callboard", *arguments],
            cwd=self.directory,
            env=ENVIRONMENT | (self.build_environment("operator") if is_operator else {}),
            capture_output=True,
            text=True,
            timeout=WAIT_S,
            check=False,
        )
        if done.returncode:
            raise CheckError(f"callboard {arguments[0]} failed:\n{done.stdout}{done.stderr}")
        return done.stdout

    def _dial(self, address: str) -> GrpcChannel:
        certificates = CertificateReloader(TlsFiles(*self._find_files("operator")))
        return GrpcChannel(address, message_bytes=1 << 20, certificates=certificates)

    async def _ask_leader(self) -> admin_pb2.ListMembersReply:
        replies = []

        async def has_leader() -> bool:
            for name in REPLICAS:
                channel = self._dial(join_host_port(self.network.ips[name], GRPC_PORT))
                with suppress(StatusError):
                    reply = await channel.unary(f"{ADMIN}ListMembers", b"", timeout_ms=2000)
                    replies.append(admin_pb2.ListMembersReply.FromString(reply))
                await channel.close()
                if replies and replies[-1].leading:
                    return True
            return False

        await self.wait(has_leader, "a leader")
        return replies[-1]

    async def find_leader(self) -> str:
        """Wait for a leader, and return its name."""
        return (await self._ask_leader()).replica_id

    async def list_members(self) -> dict[int, str]:
        """Return the hosts' addresses by incarnation."""
        return {each.incarnation: each.host.address for each in (await self._ask_leader()).members}

    def read_history(self) -> History:
        """Return all calls so far."""
        return History.parse(self.processes[CALLER].log_path.read_text())

    def say(self, text: str) -> None:
        """Report progress."""
        click.echo(f"{self._title}: {text}")

    @asynccontextmanager
    async def step(self, title: str, then_s: float, *, keeps_leases: bool = True) -> AsyncIterator[None]:
        """Check the calls during a block and for `then_s` after it.

        Raises:
            CheckError: A write was lost or repeated, an actor went unserved too long, or a host lost its lease.
        """
        await self._wait_for_leases()
        leases, since_s = self._read_leases(), time.time()
        yield
        await asyncio.sleep(then_s)
        summary = self.read_history().check(since_s, time.time())
        if keeps_leases and self._read_leases() != leases:
            raise CheckError(f"{title}: a host lost its lease ({summary})")
        self.say(f"{title}: {summary}")

    async def _wait_for_leases(self) -> None:
        await self.wait(lambda: all(each[-1:] == [WATCHING] for each in self._read_leases()), "all hosts have leases")

    def _read_leases(self) -> list[list[str]]:
        logs = (self.processes[name].log_path.read_text().splitlines() for name in HOSTS)
        return [[line for line in log if line in {WATCHING, LEASE_LOST}] for log in logs]

    @asynccontextmanager
    async def dropping(self, machine: str, *matches: str) -> AsyncIterator[None]:
        """Drop a machine's incoming packets during a block. Raises CheckError if none matched."""
        self.network.drop(machine, *matches)
        yield
        if not self.network.heal(machine):
            raise CheckError(f"no packet to {machine} matched {matches}")
