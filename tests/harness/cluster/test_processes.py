"""Tests that the process supervisor reports every unexpected exit, and no requested one."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from harness.cluster.processes import Cluster, PortLease, Process, ProcessError, UnexpectedExit, kill_all, wait_until


def process(tmp_path: Path, code: str = "import time; time.sleep(600)") -> Process:
    return Process("p", [sys.executable, "-c", code], tmp_path / "log")


async def ended(one: Process) -> None:
    await wait_until(lambda: one.exit_code is not None, what="the end of the process")


@pytest.mark.parametrize("hidden_by", ["nothing", "start", "kill"])
async def test_an_unexpected_exit_is_reported_once(hidden_by: str, tmp_path: Path) -> None:
    ends = process(tmp_path, "import sys; sys.exit(7)")
    ends.start()
    await ended(ends)
    if hidden_by == "start":
        ends.start()
        await ended(ends)
    elif hidden_by == "kill":
        ends.kill()
    assert ends.pop_unexpected_exits() == [UnexpectedExit(7, expected=False)] * (2 if hidden_by == "start" else 1)
    assert ends.pop_unexpected_exits() == []
    ends.may_end = True
    ends.start()
    await ended(ends)
    assert ends.pop_unexpected_exits() == [UnexpectedExit(7, expected=True)]


async def test_requested_exits_are_not_reported(tmp_path: Path) -> None:
    runs, told = process(tmp_path), list[str]()
    runs.listener = told.append
    runs.start()
    runs.kill()
    runs.start()
    assert await runs.stop() == -signal.SIGTERM
    assert runs.pop_unexpected_exits() == []
    assert told == ["started", "killed", "started", "leaving"]
    runs.start()
    os.kill(runs.pid, signal.SIGKILL)
    await ended(runs)
    assert runs.pop_unexpected_exits() == [UnexpectedExit(-signal.SIGKILL, expected=False)]


async def test_a_process_that_does_not_die_does_not_keep_the_others_alive(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stubborn, other = process(tmp_path), process(tmp_path)
    for one in (stubborn, other):
        one.start()

    def wait(_deadline_s: float) -> None:
        raise subprocess.TimeoutExpired("p", 1)

    monkeypatch.setattr(stubborn._process, "wait", wait)
    with pytest.raises(subprocess.TimeoutExpired):
        kill_all([stubborn, other])
    await ended(other)
    monkeypatch.undo()
    stubborn.kill()


def test_leases_never_share_a_port() -> None:
    first, second = PortLease(20), PortLease(20)
    try:
        assert len({*first.ports, *second.ports}) == 40
    finally:
        first.release()
        second.release()


@pytest.mark.slow
async def test_a_failed_process_is_reported_with_its_log(tmp_path: Path) -> None:
    cluster = Cluster(1, "memory", directory=tmp_path, flags=("--no-such-flag",))
    server = cluster.servers[0]
    with pytest.raises(ProcessError, match="replica-1 was never started"):
        await server.stop()
    with pytest.raises(ProcessError, match="replica-1 is not running") as caught:
        async with cluster:
            pass
    assert any("--no-such-flag" in note for note in caught.value.__notes__)
    assert not server.alive
    assert await server.wait_exit() == 2
