"""Tests that a cluster without TLS admits only its own user and root, with processes of real users."""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from harness.cluster.processes import DEADLINE_S, ENVIRONMENT, PortLease, Process, wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.process,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as other users"),
]

OWNER, STRANGER = 61_001, 61_002
"""User ids need no accounts."""
REMEDY = "CALLBOARD_LISTEN=127.0.0.1:0"
COMMANDS = (
    "status",
    "doctor",
    "members",
    "lookup Counter a",
    "handoff",
    "cancel Counter a",
    "move Counter a --to h",
    "drain h",
    "cordon h",
    "uncordon h",
    "weight h 2",
    "remove h",
    "namespace create other",
    "namespace set default --balance off",
    "namespace take-store default",
    "namespace delete default",
    "backup stolen",
)
RUN_COMMANDS = """
import sys
from click.testing import CliRunner
from callboard.cli.main import main
for line in sys.argv[1:]:
    result = CliRunner().invoke(main, line.split())
    print(result.exit_code, *result.output.split())
"""
HOST = """
from app import Counter
from callboard.host import Host, MemoryStore, run
async def main():
    async with Host(actors=[Counter], store=MemoryStore()) as host:
        print("serving", flush=True)
        await host.serve_until_signal()
run(main())
"""
CALL = """
import asyncio
from app import Counter
from callboard.host import CallError, Router
async def main():
    async with Router() as router:
        call = asyncio.ensure_future(router.client.actor(Counter, "a", timeout_ms=120_000).add())
        while not call.done() and "uid" not in router.last_error:
            await asyncio.sleep(0.05)
        try:
            print("count", await (call if call.done() else router.ready(1)))
        except CallError as error:
            print(error)
asyncio.run(main())
"""
GET = """
import http.client, sys
for path in sys.argv[2:]:
    connection = http.client.HTTPConnection(sys.argv[1])
    headers = {"Origin": f"http://{sys.argv[1]}", "Content-Type": "application/json"}
    connection.request(*("POST", path, "{}") if path.startswith("/console/") else ("GET", path), headers=headers)
    reply = connection.getresponse()
    print(reply.status, *reply.read().decode().split() if reply.status != 200 else ())
"""
SIDECAR = """
import asyncio, sys
from callboard.server.dapr.generated.placement_pb2 import Host
from callboard.transport.grpc_transport import GrpcTransport
async def main():
    channel = GrpcTransport().dial(sys.argv[1], message_bytes=1 << 20)
    stream = channel.stream("/dapr.proto.placement.v1.Placement/ReportDaprStatus")
    await stream.write(Host(name="10.0.0.1:1", id="shop", namespace="dapr", entities=["Cart"]).SerializeToString())
    print("order" if await stream.read() else "nothing")
    await channel.close()
asyncio.run(main())
"""


class Machine:
    """A directory with the sample application, in which any user can run Python."""

    def __init__(self, directory: Path, ports: list[int]) -> None:
        self.directory, self.ports = directory, ports
        self.address, self.console = (f"127.0.0.1:{port}" for port in ports[:2])
        path = f"{ENVIRONMENT['PYTHONPATH']}:{directory}"
        self.variables = ENVIRONMENT | {"PYTHONPATH": path, "CALLBOARD_ADDRESS": self.address}

    def run(self, user: int, program: str, *arguments: str) -> list[str]:
        """Return the lines that `program` prints."""
        command = [*become(user), "-c", program, *arguments]
        result = subprocess.run(
            command,
            cwd=self.directory,
            env=self.variables,
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            check=False,
        )
        assert result.returncode == 0, result.stderr
        return result.stdout.splitlines()

    @asynccontextmanager
    async def start(self, user: int, *arguments: str, until: str, **variables: str) -> AsyncIterator[str]:
        """Run Python with `arguments`, and yield its output once that contains `until`."""
        log = Path(tempfile.mkdtemp(dir=self.directory)) / "log"
        process = Process("process", [*become(user), *arguments], log, self.variables | variables)
        process.start()
        try:
            await wait_until(lambda: until in log.read_text() or not process.alive, what=until)
            assert until in log.read_text(), process.log_tail()
            yield log.read_text()
        finally:
            process.kill()

    def serve(self, *flags: str) -> list[str]:
        """Return the arguments for a replica."""
        ports = f"--port={self.ports[0]} --healthz-port={self.ports[1]} --enable-metrics=false"
        return ["-m", "callboard", "serve", *ports.split(), *flags]


def become(user: int) -> list[str]:
    setpriv = shutil.which("setpriv") or "setpriv"
    return [setpriv, f"--reuid={user}", f"--regid={user}", "--clear-groups", "--pdeathsig=keep", sys.executable]


@pytest.fixture
def machine() -> Iterator[Machine]:
    if subprocess.run([*become(OWNER), "-c", "import callboard"], env=ENVIRONMENT, check=False).returncode:
        pytest.skip("other users cannot read this checkout or its Python")
    lease = PortLease(7)
    with tempfile.TemporaryDirectory() as name:  # pytest's own directories are private
        Path(name).chmod(0o777)
        shutil.copy(Path(__file__).parents[2] / "impl/callboard/cli/application/app.py", name)
        yield Machine(Path(name), lease.ports)
    lease.release()


async def test_a_development_server_refuses_other_users(machine: Machine) -> None:
    dev = (
        f"-m callboard dev --port={machine.ports[0]} --console-port={machine.ports[1]} --data-dir={machine.directory}/d"
    )
    async with (
        machine.start(OWNER, *dev.split(), until="The server runs"),
        machine.start(OWNER, "-c", HOST, until="serving"),
    ):
        assert machine.run(OWNER, CALL) + machine.run(0, CALL) == ["count 1", "count 2"]
        [refusal] = machine.run(STRANGER, CALL)
        assert f"its own user (uid {OWNER}) and root, and the client runs as uid {STRANGER}" in refusal
        assert REMEDY in refusal

        for command, line in zip(COMMANDS, machine.run(STRANGER, RUN_COMMANDS, *COMMANDS), strict=True):
            assert (line[0] != "0", REMEDY in line) == (True, True), f"{command}: {line}"
        async with machine.start(STRANGER, "-c", HOST, until=REMEDY):
            pass

        private, public = ("/", "/console/state"), ("/healthz", "/readyz", "/metrics")
        assert machine.run(OWNER, GET, machine.console, *private) == ["200"] * 2
        assert machine.run(STRANGER, GET, machine.console, *public) == ["200"] * 3
        assert [(line[:3], REMEDY in line) for line in machine.run(STRANGER, GET, machine.console, *private)] == [
            ("403", True)
        ] * 2
        assert machine.run(STRANGER, SIDECAR, machine.address) == ["order"]


@pytest.mark.parametrize(("listen", "outcome"), [("", f"runs as uid {STRANGER}"), ("127.0.0.1:0", "count 1")])
async def test_each_process_admits_everyone_on_a_chosen_address(listen: str, outcome: str, machine: Machine) -> None:
    async with (
        machine.start(OWNER, *machine.serve("--engine=memory", "--listen-address=127.0.0.1"), until="replica started"),
        machine.start(OWNER, "-c", HOST, until="serving", CALLBOARD_LISTEN=listen),
    ):
        assert outcome in machine.run(STRANGER, CALL)[0]
        assert machine.run(STRANGER, RUN_COMMANDS, "members")[0][0] == "0"
        assert machine.run(STRANGER, GET, machine.console, "/console/state") == ["200"]


async def test_another_user_cannot_pose_as_a_replica(machine: Machine) -> None:
    peers = ",".join(f"r{number}=127.0.0.1:{machine.ports[1 + number]}" for number in (1, 2, 3))
    first, second = ([f"--id=r{n}", f"--data-dir={machine.directory}/r{n}", f"--initial-cluster={peers}"] for n in "12")
    second += [f"--port={machine.ports[5]}", f"--healthz-port={machine.ports[6]}"]
    async with (
        machine.start(OWNER, *machine.serve(*first), until="replica started"),
        machine.start(STRANGER, *machine.serve(*second), until=REMEDY) as output,
    ):
        assert "no link to replica r1" in output
