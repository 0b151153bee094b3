"""Tests real processes whose standard error is a blocked pipe."""

import asyncio
import fcntl
import json
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from callboard.cli.main import main
from callboard.host import Host, MemoryStore
from harness.cluster.processes import DEADLINE_S, Cluster, ServerProcess, wait_until
from tests.support.cart import Cart

pytestmark = pytest.mark.process

FLOOD = """
import logging, sys
from callboard.util import stderr
from callboard.cli.logs import configure_logging

stderr.DRAIN_TIMEOUT_S = 60  # the test may read slowly
stderr.queue_stderr()
configure_logging("info", as_json=True)
for number in range(500):
    logging.info("%d %s", number, "x" * 10_000)
print("logged", flush=True)
sys.stdin.read()
"""
HOST = """
import asyncio, os
from callboard.host import Actor, Host, MemoryStore, method

class Failing(Actor):
    @method
    async def fail(self) -> None:
        raise ValueError("the host logs this")

async def main():
    async with Host(actors=[Failing], listen="127.0.0.1:0", store=MemoryStore()) as host:
        await asyncio.gather(host.client.actor(Failing, "a").fail(), return_exceptions=True)
        os._exit(7)  # the parent prints that its host is dead

asyncio.run(main())
"""
HUNG_FILE = """
import os, sys, threading
from callboard.util import stderr

hung = threading.Event()
os.write = lambda *_: (hung.set(), threading.Event().wait())
stderr.DRAIN_TIMEOUT_S = 0
stderr.queue_stderr()
print("line", file=sys.stderr)
assert os.fstat(2).st_size == 0, "the caller wrote to the file itself"
hung.wait()
assert stderr.measure_blocked_s() > 0
"""


@pytest.fixture
async def piped(tmp_path: Path) -> AsyncIterator[tuple[ServerProcess, int]]:
    """Provide a replica process that has not been started, and the pipe that receives its standard error."""
    cluster, path = Cluster(1, directory=tmp_path), tmp_path / "pipe"
    os.mkfifo(path)
    pipe, server = os.open(path, os.O_RDWR | os.O_NONBLOCK), cluster.servers[0]
    server.command = ["/bin/sh", "-c", 'exec "$@" 2>"$0"', str(path), *server.command]
    yield server, pipe
    await cluster.close()
    os.close(pipe)


@pytest.mark.slow
async def test_replica_starts_and_stops_while_stderr_is_blocked(piped: tuple[ServerProcess, int]) -> None:
    server, pipe = piped
    os.write(pipe, bytes(fcntl.fcntl(pipe, fcntl.F_GETPIPE_SZ)))
    server.start()
    await wait_until(server.ready, what="the replica is ready")
    assert await server.stop() == 0


@pytest.mark.slow
async def test_the_last_line_is_written_after_a_second_signal(piped: tuple[ServerProcess, int]) -> None:
    server, pipe = piped
    server.start()
    await wait_until(server.ready, what="the replica is ready")
    await server.suspend()
    server.terminate(signal.SIGINT)
    server.terminate(signal.SIGTERM)
    server.resume()
    assert await server.wait_exit() == 1
    assert b"second signal" in os.read(pipe, 1 << 20)


@pytest.mark.slow
def test_each_line_is_written_or_counted_as_dropped() -> None:
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", FLOOD], stdin=pipe, stdout=pipe, stderr=pipe) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == b"logged\n"
            entries = [json.loads(line) for line in process.communicate(timeout=DEADLINE_S)[1].splitlines()]
        finally:
            process.kill()
    written = [int(entry["event"].split()[0]) for entry in entries if entry["level"] == "info"]
    dropped = [int(entry["event"].split()[0]) for entry in entries if entry["level"] == "error"]
    assert written == sorted(set(written))
    assert 0 < sum(dropped) == 500 - len(written)


@pytest.mark.slow
async def test_replica_keeps_serving_and_reports_blocked_stderr(piped: tuple[ServerProcess, int]) -> None:
    server, pipe = piped
    os.write(pipe, bytes(fcntl.fcntl(pipe, fcntl.F_GETPIPE_SZ)))
    server.start()
    async with Host(actors=[Cart], cluster=server.address, listen="127.0.0.1:0", store=MemoryStore()) as host:
        assert await host.client.actor(Cart, "a").add() == 1

    async def is_blocked() -> bool:
        return (await server.metrics()).get(("callboard_stderr_blocked_seconds", ""), 0) > 5

    await wait_until(is_blocked, what="the metric shows the blocked write")
    result = await asyncio.to_thread(CliRunner().invoke, main, ["doctor", f"--address={server.address}"])
    assert f"The standard error of replica {server.name} has been blocked" in result.output


@pytest.mark.slow
def test_dev_and_run_commands_work_while_stderr_is_blocked(tmp_path: Path) -> None:
    callboard = [sys.executable, "-m", "callboard.cli.main"]
    dev = [*callboard, "dev", "--port=0", "--console-port=0", f"--data-dir={tmp_path}", "--"]
    command = [*dev, *callboard, "run", "--", sys.executable, "-c", HOST]
    reader, writer = os.pipe()
    with os.fdopen(reader, "rb"), os.fdopen(writer, "wb") as pipe:
        os.write(writer, bytes(fcntl.fcntl(writer, fcntl.F_GETPIPE_SZ)))
        assert subprocess.run(command, stderr=pipe, timeout=DEADLINE_S, check=False).returncode == 7


def log_to_hung_file(path: Path, prelude: str = "") -> int:
    with path.open("wb") as file:
        command = [sys.executable, "-c", prelude + HUNG_FILE]
        return subprocess.run(command, stderr=file, timeout=DEADLINE_S, check=False).returncode


def test_hung_log_file_does_not_block_caller(tmp_path: Path) -> None:
    assert log_to_hung_file(tmp_path / "log") == 0


@pytest.mark.slow
@pytest.mark.catches("log_is_not_queued", in_subprocess=True)
def test_blocking_log_write_is_detected(tmp_path: Path) -> None:
    prelude = "import pytest, harness.seeded_bugs as s; s.BUGS['log_is_not_queued'].prepare(pytest.MonkeyPatch())"
    assert log_to_hung_file(tmp_path / "log", prelude) == 1
    assert "the caller wrote to the file itself" in (tmp_path / "log").read_text()
