"""Tests development without Linux's own calls. The macOS job runs this file, so it must not import the harness."""

import errno
import fcntl
import os
import re
import resource
import runpy
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from callboard.util import portability

REPOSITORY = Path(__file__).parents[2]
DEADLINE_S = 120
CALLBOARD = (sys.executable, "-m", "callboard")
DEV = (*CALLBOARD, "dev", "--port=0", "--console-port=0", "--data-dir=data", "--")
IN_TERMINAL = (
    sys.executable,
    "-c",
    "import os, pty, sys; sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:])))",
)
COUNT_INTERRUPTS = """
import os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGUSR1})
os.kill(os.getppid(), signal.SIGUSR1)  # it comes back once the parent forwards signals
signal.sigwait({signal.SIGUSR1})
os.kill(os.getppid(), signal.SIGSTOP)  # otherwise a second SIGINT could merge with the first
print("waiting", flush=True)
signal.sigwait({signal.SIGINT})
os.kill(os.getppid(), signal.SIGCONT)
for _ in range(2):
    os.kill(os.getppid(), signal.SIGUSR1)
    signal.sigwait({signal.SIGUSR1})
sys.exit(1 if signal.SIGINT in signal.sigpending() else 7)
"""
WITH_TLS = """
import asyncio
from app import Counter
from callboard.consensus.memory import MemorySettings
from callboard.host import Host, HostTls, Router
from callboard.server.replica import Replica
from callboard.server.settings import ServerSettings
from pathlib import Path

def files(role):
    [certificate] = Path("certs").glob(f"*.{role}.pem")
    return HostTls("certs/ca.pem", certificate, certificate.with_suffix(".key"))

async def main():
    ports = {"port": 0, "healthz_port": 0, "metrics_enabled": False}
    replica = Replica(ServerSettings(replica_id="r1", engine=MemorySettings(), tls=files("replica"), **ports))
    await replica.start()
    cluster = f"127.0.0.1:{replica.grpc_port}"
    async with Host(actors=[Counter], cluster=cluster, tls=files("host")):
        async with Router(cluster=cluster, tls=files("client")) as router:
            print("count", await router.client.actor(Counter, "alice", timeout_ms=60_000).add())
    await replica.stop()

asyncio.run(main())
"""


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Enter a new application's directory, and remove Linux's calls from all child processes."""
    shutil.copy(REPOSITORY / "tests/support/without_linux.py", tmp_path / "sitecustomize.py")
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}:{REPOSITORY / 'impl'}")
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    run(*CALLBOARD, "new", str(tmp_path / "shop"))
    monkeypatch.chdir(tmp_path / "shop")


@contextmanager
def start(*command: str) -> Iterator[subprocess.Popen[str]]:
    pipe, merged = subprocess.PIPE, subprocess.STDOUT
    with subprocess.Popen(
        command, stdin=pipe, stdout=pipe, stderr=merged, text=True, start_new_session=True
    ) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)


def run(*command: str, status: int = 0) -> str:
    with start(*command) as process:
        output = process.communicate(timeout=DEADLINE_S)[0]
    assert (process.returncode, "Traceback" in output) == (status, False), output
    return output


def read_until(process: subprocess.Popen[str], pattern: str) -> str:
    output = ""
    for line in process.stdout or ():
        if found := re.search(pattern, line):
            return found[0]
        output += line
    pytest.fail(f"exited without printing {pattern}:\n{output}")


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.usefixtures("shop")
class TestWithoutLinux:
    def test_tutorial(self, monkeypatch: pytest.MonkeyPatch) -> None:
        tutorial = (REPOSITORY / "spec/guide/first-steps.md").read_text()
        steps = re.findall(r"^\$ (callboard actor .*)\n([^$`]*)", tutorial, re.MULTILINE)
        assert len(steps) == 3
        with start(*DEV, "python", "app.py") as server:
            monkeypatch.setenv("CALLBOARD_ADDRESS", read_until(server, r"127\.0\.0\.1:\d+"))
            monkeypatch.setenv("CALLBOARD_ACTOR_CALL_TIMEOUT", "1m")
            read_until(server, "serves counters")
            with start("python", "call.py") as caller:
                read_until(caller, "alice has 1")
            for command, output in steps:
                assert run("sh", "-c", command).split() == output.split()
            assert "leader" in run(*CALLBOARD, "status", "--timeout=1m")
            server.terminate()
            assert "Traceback" not in server.communicate(timeout=DEADLINE_S)[0]
            assert server.returncode == 0
        assert "no hosts are registered\n" in run(*DEV, *CALLBOARD, "members")[-24:], "the host left gracefully"
        assert "1 passed" in run("python", "-m", "pytest")

    def test_tls(self) -> None:
        run(*CALLBOARD, "certificates", "certs", "--replica=r1", "--host=default/shop", "--client=default/web")
        assert "count 1" in run("python", "-c", WITH_TLS)

    def test_ctrl_c_arrives_once(self) -> None:
        Path("interrupts.py").write_text(COUNT_INTERRUPTS)
        with start(*IN_TERMINAL, *DEV, "python", "interrupts.py") as terminal:
            read_until(terminal, "waiting")
            terminal.communicate("\x03", timeout=DEADLINE_S)
        assert terminal.returncode == 7

    def test_missing_command(self) -> None:
        assert "cannot run missing: No such file" in run(*DEV, "missing", status=127)

    def test_run_needs_linux(self) -> None:
        [line] = run(*CALLBOARD, "run", "--", "true", status=1).splitlines()
        assert "needs Linux" in line


@pytest.mark.parametrize(
    ("failure", "expected"), [(0, ["full"]), (errno.ENOTSUP, ["full", "fsync"]), (errno.EIO, ["full", "error"])]
)
def test_full_sync_falls_back_only_if_unsupported(
    failure: int, expected: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def full_sync(*_: int) -> None:
        calls.append("full")
        if failure:
            raise OSError(failure, "failed")

    calls: list[str] = []
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", full_sync)
    monkeypatch.setattr(os, "fsync", lambda _: calls.append("fsync"))
    try:
        portability.sync(0)
    except OSError:
        calls.append("error")
    assert calls == expected


def test_descriptor_limit_rises_below_infinite_hard_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    def set_limit(_kind: int, wanted: tuple[int, int]) -> None:
        if wanted[0] == wanted[1]:
            raise ValueError("current limit exceeds maximum limit")
        limits[:] = wanted

    limits = [256, 2**63 - 1]
    monkeypatch.setattr(resource, "getrlimit", lambda _: limits)
    monkeypatch.setattr(resource, "setrlimit", set_limit)
    assert portability.raise_descriptor_limit() == 10_240


@pytest.mark.skipif(not hasattr(time, "CLOCK_BOOTTIME"), reason="needs the name, to compare with it")
def test_lease_clock_counts_sleep_if_python_lacks_its_name(monkeypatch: pytest.MonkeyPatch) -> None:
    expected = time.CLOCK_BOOTTIME
    monkeypatch.delattr(time, "CLOCK_BOOTTIME")
    assert runpy.run_path(portability.__file__)["LEASE_CLOCK"] == expected
