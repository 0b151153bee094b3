"""Real processes whose standard error is a pipe that nobody reads."""

from __future__ import annotations

import fcntl
import json
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from harness.cluster.processes import DEADLINE_S, Cluster, ServerProcess, wait_until

pytestmark = pytest.mark.process

FLOOD = """
import logging, sys
from callboard.cli import stderr
from callboard.cli.logs import configure_logging

stderr.DRAIN_TIMEOUT_S = 60  # the test may read slowly
stderr.queue_stderr()
configure_logging("info", as_json=True)
for number in range(500):
    logging.info("%d %s", number, "x" * 10_000)
print("logged", flush=True)
sys.stdin.read()
"""


@pytest.fixture
async def piped(tmp_path: Path) -> AsyncIterator[tuple[ServerProcess, int]]:
    """A replica that the test starts, and the pipe that is its standard error."""
    cluster, path = Cluster(1, directory=tmp_path), tmp_path / "pipe"
    os.mkfifo(path)
    pipe, server = os.open(path, os.O_RDWR | os.O_NONBLOCK), cluster.servers[0]
    server.command = ["/bin/sh", "-c", 'exec "$@" 2>"$0"', str(path), *server.command]
    yield server, pipe
    await cluster.close()
    os.close(pipe)


async def test_a_replica_starts_and_stops_with_a_full_pipe(piped: tuple[ServerProcess, int]) -> None:
    server, pipe = piped
    os.write(pipe, bytes(fcntl.fcntl(pipe, fcntl.F_GETPIPE_SZ)))
    server.start()
    await wait_until(server.ready, what="it is ready")
    assert await server.stop() == 0


async def test_the_last_line_is_written_after_a_second_signal(piped: tuple[ServerProcess, int]) -> None:
    server, pipe = piped
    server.start()
    await wait_until(server.ready, what="it is ready")
    await server.suspend()
    server.terminate(signal.SIGINT)
    server.terminate(signal.SIGTERM)
    server.resume()
    assert await server.wait_exit() == 1
    assert b"second signal" in os.read(pipe, 1 << 20)


def test_each_line_is_written_or_counted_before_the_exit() -> None:
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", FLOOD], stdin=pipe, stdout=pipe, stderr=pipe) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == b"logged\n"
            entries = [json.loads(line) for line in process.communicate(timeout=DEADLINE_S)[1].splitlines()]
        finally:
            process.kill()
    written = [int(entry["event"].split()[0]) for entry in entries if "lines" not in entry]
    assert written == sorted(set(written))
    assert 0 < sum(entry.get("lines", 0) for entry in entries) == 500 - len(written)
