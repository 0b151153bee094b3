"""Tests signal handling and startup failures of real `callboard serve` processes."""

import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from harness.cluster.processes import Cluster, Process, ServerProcess, wait_until

pytestmark = pytest.mark.process


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[ServerProcess]:
    """Provide a replica process that has not been started."""
    cluster = Cluster(1, directory=tmp_path)
    yield cluster.servers[0]
    await cluster.close()


async def read_startup_error(server: ServerProcess, *flags: str) -> str:
    """Start a server with extra flags, expect it to fail, and return its error line."""
    rejected = Process("refused", [*server.command, *flags], server.log_path.with_name("refused.txt"))
    rejected.log_path.unlink(missing_ok=True)
    rejected.start()
    assert await rejected.wait_exit() == 1, rejected.log_tail()
    log = rejected.log_path.read_text()
    assert "Traceback" not in log
    (line,) = (line for line in log.splitlines() if line.startswith("callboard: error: "))
    return line


@pytest.mark.slow
async def test_a_second_signal_stops_immediately(server: ServerProcess) -> None:
    server.start()
    await wait_until(server.ready, what="the replica is ready")
    # The process is suspended while both signals are sent, so it handles them back to back.
    await server.suspend()
    server.terminate(signal.SIGINT)
    server.terminate(signal.SIGTERM)
    server.resume()
    assert await server.wait_exit() == 1
    assert "second signal: stopping immediately" in server.log_path.read_text()


@pytest.mark.slow
async def test_sighup_is_logged_and_ignored(server: ServerProcess) -> None:
    server.start()
    await wait_until(server.ready, what="the replica is ready")
    os.kill(server.pid, signal.SIGHUP)
    await wait_until(lambda: "SIGHUP" in server.log_path.read_text() or not server.alive, what="SIGHUP is handled")
    assert await server.ready()


@pytest.mark.slow
async def test_an_unusable_data_directory_is_rejected(server: ServerProcess, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("not a directory")
    assert "--data-dir" in await read_startup_error(server, f"--data-dir={tmp_path}/file/data")
    server.start()
    await wait_until(server.ready, what="the replica is ready")
    assert str(server.data_dir) in await read_startup_error(server, "--port=0", "--healthz-port=0", "--metrics-port=0")
    await server.stop()
    server.command[server.command.index("--initial-cluster") + 1] = "b=127.0.0.1:1"
    line = await read_startup_error(server, "--id=b")
    assert str(server.data_dir) in line
    assert "belongs to replica replica-1" in line
