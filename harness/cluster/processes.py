"""Starts, monitors and stops processes: arbitrary programs, single replicas and whole clusters."""

import asyncio
import fcntl
import os
import random
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import IO, Any, Self

import aiohttp
import click
from attrs import frozen
from prometheus_client.parser import text_string_to_metric_families

from callboard.cli.dependent import wrap_command
from callboard.protos.convert import MESSAGE_BYTES_MAX
from callboard.protos.generated import admin_pb2
from callboard.transport import Channel, StatusError, Transport
from callboard.transport.grpc_transport import GrpcTransport
from callboard.transport.tls import CertificateReloader

REPOSITORY = Path(__file__).resolve().parents[2]
HOST = "127.0.0.1"
PORTS = range(20_000, 32_000)
"""Below the kernel's ephemeral range, to avoid collisions with outgoing connections."""
POLL_S = 0.05
HTTP_TIMEOUT_S = 10.0
DEADLINE_S = 300.0
"""Default timeout for waits. It is long enough that only a hang reaches it, even on a slow, busy machine."""
ADMIN_TIMEOUT_MS = 10_000
STATUS_TIMEOUT_S = 2.0
LOG_TAIL_LINES = 15
ENVIRONMENT = {
    "PYTHONPATH": f"{REPOSITORY / 'impl'}{os.pathsep}{REPOSITORY}",
    "LANG": "C.UTF-8",
    "PYTHONFAULTHANDLER": "1",
    "SSL_CERT_FILE": os.devnull,  # stops aiohttp from loading every system CA on import
}
"""The base environment of every process."""
CALLBOARD = ("callboard.cli.main",)
"""The module that runs the CLI."""
ADMIN = "/callboard.admin.v1.Admin/"

Condition = Callable[[], bool | Awaitable[bool]]


class ProcessError(RuntimeError):
    """A process failed. The message usually includes the tail of its log."""


async def run_command(*arguments: str, program: Sequence[str] = CALLBOARD) -> subprocess.CompletedProcess[str]:
    """Run a callboard command in a subprocess."""
    line = [sys.executable, "-m", *program, *arguments]
    return await asyncio.to_thread(
        subprocess.run, line, capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )


async def wait_until(condition: Condition, *, deadline_s: float = DEADLINE_S, what: str) -> float:
    """Poll until `condition()` is true.

    Returns:
        The elapsed seconds.

    Raises:
        TimeoutError: The deadline passed. The message includes `what`.
    """
    loop = asyncio.get_running_loop()
    start = loop.time()
    while True:
        reply = condition()
        if reply if isinstance(reply, bool) else await reply:
            return loop.time() - start
        if loop.time() - start > deadline_s:
            raise TimeoutError(f"timed out after {deadline_s} s waiting for: {what}")
        await asyncio.sleep(POLL_S)


def is_frozen(pid: int) -> bool:
    """Return whether all threads of a process are stopped. SIGSTOP does not stop them atomically."""
    try:
        threads = [(thread / "stat").read_text() for thread in Path(f"/proc/{pid}/task").iterdir()]
    except OSError:
        return False
    return {stat.rpartition(")")[2].split()[0] for stat in threads} == {"T"}


@frozen
class UnexpectedExit:
    """An exit that the harness did not request. It is `expected` if an injected fault explains it."""

    code: int
    expected: bool


class Process:
    """A restartable child process, such as a replica, host, etcd member or proxy.

    It exits with its parent. It runs without PATH or HOME in an unwritable working directory, and appends its output to
    one log file across restarts.
    """

    def __init__(
        self, name: str, command: Sequence[str], log_path: Path, environment: Mapping[str, str] | None = None
    ) -> None:
        self.name = name
        self.command = list(command)
        self.log_path = log_path
        self.environment = dict(environment or {})
        self.started_ns = 0
        """Monotonic time of the last start; 0 if never started."""
        self.wanted = False
        """Whether the process should be running: it was started, and not killed or terminated since."""
        self.may_end = False
        """Whether an injected fault may cause the process to exit."""
        self.listener: Callable[[str], None] = lambda _what: None
        """Called with each lifecycle event: started, stopped, continued, leaving or killed."""
        self._process: subprocess.Popen[bytes] | None = None
        self._unexpected_exits: list[UnexpectedExit] = []

    @property
    def pid(self) -> int:
        """The process id. Raises ProcessError if the process is not running."""
        if self._process is None or self._process.poll() is not None:
            raise ProcessError(f"{self.name} is not running\n{self.log_tail()}")
        return self._process.pid

    @property
    def alive(self) -> bool:
        """Whether the process is running or suspended."""
        return self._process is not None and self._process.poll() is None

    @property
    def exit_code(self) -> int | None:
        """The exit code of the last run; None while running or if never started."""
        return None if self._process is None else self._process.poll()

    @property
    def frozen(self) -> bool:
        """Whether SIGSTOP has suspended the process."""
        return self._process is not None and self.alive and is_frozen(self._process.pid)

    def start(self) -> None:
        """Start the process without waiting for readiness. Raises ProcessError if it is already running."""
        if self.alive:
            raise ProcessError(f"{self.name} is already running as process {self.pid}")
        self._record_exit()
        self.listener("started")
        self.wanted, self.started_ns = True, time.monotonic_ns()
        with self.log_path.open("ab") as log:
            self._process = subprocess.Popen(
                wrap_command(*self.command),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                env=ENVIRONMENT | self.environment,
                cwd="/proc/self",
                start_new_session=True,
            )

    async def start_again(self) -> None:
        """Ensure that the process is running, first waiting for any pending shutdown."""
        if self.alive and not self.wanted:
            await self.wait_exit()
        if not self.alive:
            self.start()

    def terminate(self, number: signal.Signals = signal.SIGTERM) -> None:
        """Send a terminating signal if the process is running, without waiting."""
        self._record_exit()
        self.wanted = False
        if self.alive:
            self.listener("killed" if number is signal.SIGKILL else "leaving")
            self.send_signal(number)

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal, without recording it. Raises ProcessError if the process is not running."""
        os.kill(self.pid, number)

    def kill(self, number: signal.Signals = signal.SIGKILL) -> None:
        """Kill the process if it is running, and wait for it to exit."""
        self.terminate(number)
        self.reap()

    def reap(self) -> None:
        """Wait for a killed process to exit."""
        if self._process is not None:
            self._process.wait(DEADLINE_S)

    async def stop(self) -> int:
        """Stop the process gracefully and return its exit code. On timeout, kill it and raise ProcessError."""
        self.terminate()
        try:
            return await self.wait_exit()
        except ProcessError:
            self.kill()
            raise

    async def wait_exit(self, *, deadline_s: float = DEADLINE_S) -> int:
        """Wait for the process to exit and return its exit code. Raises ProcessError on timeout."""
        try:
            await wait_until(lambda: not self.alive, deadline_s=deadline_s, what="process exit")
        except TimeoutError:
            raise ProcessError(f"{self.name} is still running after {deadline_s} s\n{self.log_tail()}") from None
        if self.exit_code is None:
            raise ProcessError(f"{self.name} was never started")
        return self.exit_code

    async def suspend(self) -> None:
        """Send SIGSTOP and wait until all threads have stopped. Raises ProcessError if not running."""
        self.send_signal(signal.SIGSTOP)
        await wait_until(lambda: self.frozen, what=f"{self.name} is stopped")
        self.listener("stopped")

    def resume(self) -> None:
        """Send SIGCONT if the process is suspended."""
        if self.frozen:
            self.send_signal(signal.SIGCONT)
            self.listener("continued")

    def pop_unexpected_exits(self) -> list[UnexpectedExit]:
        """Return and clear the exits that the harness did not request."""
        self._record_exit()
        found, self._unexpected_exits = self._unexpected_exits, []
        return found

    def _record_exit(self) -> None:
        """Record an unrequested exit before a restart or kill hides it."""
        if self.wanted and self.exit_code is not None:
            self.wanted = False
            self._unexpected_exits.append(UnexpectedExit(self.exit_code, self.may_end))

    def cpu_seconds(self) -> float:
        """Return the user and system CPU time used so far."""
        times = Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(times[11]) + int(times[12])) / os.sysconf("SC_CLK_TCK")

    def memory_bytes(self) -> int:
        """Return the resident set size."""
        return int(Path(f"/proc/{self.pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")

    def log_tail(self) -> str:
        """Return the last lines of the log."""
        with suppress(OSError):
            lines = self.log_path.read_text(errors="replace").splitlines()[-LOG_TAIL_LINES:]
            return "\n".join(f"  {self.name}| {line}" for line in lines)
        return f"  {self.name}| (no log)"


def run_benchmark[Measured](measure: Callable[[Path], Coroutine[Any, Any, Measured]]) -> Measured:
    """Run a benchmark in a temporary directory. Raises ClickException if it does not finish."""
    with tempfile.TemporaryDirectory(prefix="callboard-bench-") as directory:
        try:
            return asyncio.run(measure(Path(directory)))
        except (TimeoutError, ProcessError) as error:
            raise click.ClickException(f"the benchmark did not finish: {error}") from None


def kill_all(processes: Iterable[Process]) -> None:
    """Send SIGKILL to all processes, then wait for them."""
    found = list(processes)
    for process in found:
        process.terminate(signal.SIGKILL)
    for process in found:
        process.reap()


class PortLease:
    """Reserves free ports against other leases on this machine, with file locks held until `release` or exit."""

    candidates = PORTS
    """The ports from which all leases of this process choose."""

    def __init__(self, count: int) -> None:
        self._files: list[IO[bytes]] = []
        self.ports: list[int] = []
        directory = Path(tempfile.gettempdir()) / f"callboard-ports-{os.getuid()}"
        directory.mkdir(exist_ok=True)
        for port in random.sample(self.candidates, len(self.candidates)):
            if len(self.ports) == count:
                return
            if self._try_lock(directory / str(port)):
                if _is_free(port):
                    self.ports.append(port)
                else:
                    self._files.pop().close()
        if len(self.ports) < count:
            self.release()
            raise ProcessError(f"cannot find {count} free ports from {self.candidates[0]} to {self.candidates[-1]}")

    def _try_lock(self, path: Path) -> bool:
        file = path.open("wb")
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            file.close()
            return False
        self._files.append(file)
        return True

    def release(self) -> None:
        """Release the ports."""
        for file in self._files:
            file.close()
        self._files.clear()


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind((HOST, port))
        except OSError:
            return False
        return True


@asynccontextmanager
async def open_channel(
    address: str, certificates: CertificateReloader | None = None, *, transport: Transport | None = None
) -> AsyncIterator[Channel]:
    """Yield a channel to a server, and close it on exit. The default transport is gRPC."""
    channel = (transport or GrpcTransport()).dial(address, message_bytes=MESSAGE_BYTES_MAX, certificates=certificates)
    try:
        yield channel
    finally:
        await channel.close()


@frozen
class Ports:
    """The ports on which one replica listens."""

    grpc: int
    consensus: int
    healthz: int
    metrics: int


class ServerProcess(Process):
    """One replica of callboard."""

    def __init__(
        self,
        name: str,
        ports: Ports,
        directory: Path,
        flags: Sequence[str] = (),
        environment: Mapping[str, str] | None = None,
        *,
        program: Sequence[str] = CALLBOARD,
    ) -> None:
        self.ports = ports
        self.certificates: CertificateReloader | None = None
        """An operator's certificate, for admin calls to a replica that has TLS."""
        self.https: ssl.SSLContext | None = None
        """The default of `http_get`, for such a replica."""
        self.data_dir = directory / "data"
        self.data_dir.mkdir(parents=True, exist_ok=True)
        command = [
            *(sys.executable, "-m", *program, "serve"),
            *("--id", name, "--data-dir", str(self.data_dir), "--listen-address", HOST),
            *("--port", str(ports.grpc), "--healthz-port", str(ports.healthz), "--metrics-port", str(ports.metrics)),
            *flags,
        ]
        super().__init__(name, command, directory / "log.txt", environment)

    @property
    def address(self) -> str:
        """The gRPC address."""
        return f"{HOST}:{self.ports.grpc}"

    async def http_get(self, path: str, tls: ssl.SSLContext | None = None) -> tuple[int, str]:
        """GET a path on the health port, and return status and body. Raises aiohttp.ClientError or TimeoutError."""
        timeout, tls = aiohttp.ClientTimeout(total=HTTP_TIMEOUT_S), tls or self.https
        url = f"{'https' if tls else 'http'}://{HOST}:{self.ports.healthz}{path}"
        async with aiohttp.ClientSession(timeout=timeout) as session, session.get(url, ssl=tls or True) as response:
            return response.status, await response.text()

    async def ready(self, tls: ssl.SSLContext | None = None, *, awaits_peers: bool = True) -> bool:
        """Return whether /readyz succeeds. Raises ProcessError if the process has exited.

        Without `awaits_peers`, it is enough that the replica serves, although a peer has not reached it yet.
        """
        _ = self.pid
        with suppress(aiohttp.ClientError, TimeoutError):
            status, text = await self.http_get("/readyz", tls)
            return status == 200 or (not awaits_peers and "waiting to be reached" in text)
        return False

    async def metrics(self) -> dict[tuple[str, str], float]:
        """Return samples keyed by (name, namespace or ""), summed over all other labels.

        Histogram buckets are omitted. The result is empty if the replica does not respond.
        """
        samples: dict[tuple[str, str], float] = {}
        with suppress(aiohttp.ClientError, TimeoutError):
            _status, text = await self.http_get("/metrics")
            for family in text_string_to_metric_families(text):
                for sample in family.samples:
                    if not sample.name.endswith("_bucket"):
                        labels = sample.labels
                        key = (sample.name, labels.get("namespace") or labels.get("host_namespace") or "")
                        samples[key] = samples.get(key, 0.0) + sample.value
        return samples

    async def status(self, *, linearizable: bool = False) -> admin_pb2.StatusReply:
        """Return the replica's status. Raises StatusError."""
        request = admin_pb2.StatusRequest(linearizable=linearizable)
        return admin_pb2.StatusReply.FromString(await self.call_admin("Status", request.SerializeToString()))

    async def members(self, namespace: str = "") -> list[admin_pb2.Member]:
        """List the members with a linearizable read. Raises StatusError."""
        request = admin_pb2.ListMembersRequest(namespace=namespace, linearizable=True)
        reply = await self.call_admin("ListMembers", request.SerializeToString())
        return list(admin_pb2.ListMembersReply.FromString(reply).members)

    async def owner(self, namespace: str, actor_type: str, actor_id: str) -> str:
        """Return the name of the host that owns an actor. Raises StatusError."""
        request = admin_pb2.LookupRequest(namespace=namespace, actor_type=actor_type, actor_id=actor_id)
        reply = await self.call_admin("Lookup", request.SerializeToString())
        return admin_pb2.LookupReply.FromString(reply).host

    async def call_admin(self, method: str, request: bytes) -> bytes:
        """Call an admin method and return the encoded reply. Raises StatusError."""
        async with open_channel(self.address, self.certificates) as channel:
            return await channel.unary(ADMIN + method, request, timeout_ms=ADMIN_TIMEOUT_MS)


async def find_leader(servers: Sequence[ServerProcess]) -> ServerProcess | None:
    """Return the replica that claims leadership in the highest epoch, or None if none does in time."""

    async def epoch(server: ServerProcess) -> int:
        with suppress(StatusError, TimeoutError):
            if server.alive and not server.frozen:
                async with asyncio.timeout(STATUS_TIMEOUT_S):
                    status = await server.status()
                return int(status.epoch) if status.leading else 0
        return 0

    epochs = await asyncio.gather(*map(epoch, servers))
    newest = max(zip(epochs, servers, strict=True), key=lambda claim: claim[0])
    return newest[1] if newest[0] else None


class Cluster:
    """An async context manager that starts a group of replicas, waits for readiness, and kills them on exit.

    Directories and ports are stable across restarts.

    Args:
        replicas: The group size.
        engine: The consensus engine.
        directory: Holds data and logs. The default is a temporary directory, which is kept if the body raises.
        flags: Additional flags for every replica.
        environment: Variables to add to `ENVIRONMENT`.
        program: The module that runs the CLI, and its leading arguments.
    """

    def __init__(
        self,
        replicas: int = 3,
        engine: str = "pysyncobj",
        *,
        directory: Path | None = None,
        flags: Sequence[str] = (),
        environment: Mapping[str, str] | None = None,
        program: Sequence[str] = CALLBOARD,
    ) -> None:
        self.keep = False
        """Whether to keep the temporary directory after closing, for its logs."""
        self._temporary = directory is None
        self.directory = directory or Path(tempfile.mkdtemp(prefix="callboard-cluster-"))
        self._lease = PortLease(4 * replicas)
        numbers = iter(self._lease.ports)
        names = [f"replica-{number}" for number in range(1, replicas + 1)]
        ports = {name: Ports(next(numbers), next(numbers), next(numbers), next(numbers)) for name in names}
        peers = ",".join(f"{name}={HOST}:{ports[name].consensus}" for name in names)
        common = ("--initial-cluster", peers, "--engine", engine, *flags)
        self.servers = [
            ServerProcess(name, ports[name], self.directory / name, common, environment, program=program)
            for name in names
        ]

    @property
    def addresses(self) -> list[str]:
        """The gRPC addresses of all replicas, running or not."""
        return [server.address for server in self.servers]

    async def __aenter__(self) -> Self:
        try:
            self.start()
            await self.wait_ready()
        except BaseException:
            self.keep = True
            await self.close()
            raise
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.keep = self.keep or kind is not None
        await self.close()

    def start(self) -> None:
        """Start every replica that is not running."""
        for server in self.servers:
            if not server.alive:
                server.start()

    async def wait_ready(self) -> float:
        """Wait until all started replicas serve, and return the seconds taken. Raises ProcessError if one exits."""

        async def all_ready() -> bool:
            return all([await server.ready(awaits_peers=False) for server in self.servers if server.wanted])

        with self._attach_logs():
            return await wait_until(all_ready, what="replicas are ready")

    async def leader(self, *, deadline_s: float = DEADLINE_S) -> ServerProcess:
        """Wait for a leader and return it. Raises TimeoutError."""
        found: list[ServerProcess | None] = []

        async def known() -> bool:
            found[:] = [await find_leader(self.servers)]
            return found[0] is not None

        with self._attach_logs():
            await wait_until(known, deadline_s=deadline_s, what="a leading replica")
        assert found[0] is not None
        return found[0]

    async def close(self) -> None:
        """Kill the replicas, release their ports, and remove the temporary directory unless `keep` is set."""
        kill_all(self.servers)
        self._lease.release()
        if self._temporary and not self.keep:
            shutil.rmtree(self.directory, ignore_errors=True)

    @contextmanager
    def _attach_logs(self) -> Iterator[None]:
        """Attach every replica's log tail to an error."""
        try:
            yield
        except (TimeoutError, ProcessError) as error:
            tails = "\n".join(server.log_tail() for server in self.servers)
            error.add_note(f"logs are in {self.directory}\n{tails}")
            raise
