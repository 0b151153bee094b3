"""Tests that the process supervisor reports every unexpected exit, and no requested one."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from harness.cluster.processes import Cluster, PortLease, Process, ProcessError, UnexpectedExit, kill_all, wait_until


def make_process(tmp_path: Path, code: str = "import time; time.sleep(600)") -> Process:
    return Process("p", [sys.executable, "-c", code], tmp_path / "log")


async def wait_for_exit(one: Process) -> None:
    await wait_until(lambda: one.exit_code is not None, what="the end of the process")


@pytest.mark.slow
@pytest.mark.parametrize("hidden_by", ["nothing", "start", "kill"])
async def test_an_unexpected_exit_is_reported_once(hidden_by: str, tmp_path: Path) -> None:
    exiting = make_process(tmp_path, "import sys; sys.exit(7)")
    exiting.start()
    await wait_for_exit(exiting)
    if hidden_by == "start":
        exiting.start()
        await wait_for_exit(exiting)
    elif hidden_by == "kill":
        exiting.kill()
    assert exiting.pop_unexpected_exits() == [UnexpectedExit(7, expected=False)] * (2 if hidden_by == "start" else 1)
    assert exiting.pop_unexpected_exits() == []
    exiting.may_end = True
    exiting.start()
    await wait_for_exit(exiting)
    assert exiting.pop_unexpected_exits() == [UnexpectedExit(7, expected=True)]


async def test_requested_exits_are_not_reported(tmp_path: Path) -> None:
    sleeper, events = make_process(tmp_path), list[str]()
    sleeper.listener = events.append
    sleeper.start()
    sleeper.kill()
    sleeper.start()
    assert await sleeper.stop() == -signal.SIGTERM
    assert sleeper.pop_unexpected_exits() == []
    assert events == ["started", "killed", "started", "leaving"]
    sleeper.start()
    os.kill(sleeper.pid, signal.SIGKILL)
    await wait_for_exit(sleeper)
    assert sleeper.pop_unexpected_exits() == [UnexpectedExit(-signal.SIGKILL, expected=False)]


async def test_kill_all_continues_past_stuck_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    stubborn, other = make_process(tmp_path), make_process(tmp_path)
    for one in (stubborn, other):
        one.start()

    def wait(_deadline_s: float) -> None:
        raise subprocess.TimeoutExpired("p", 1)

    monkeypatch.setattr(stubborn._process, "wait", wait)
    with pytest.raises(subprocess.TimeoutExpired):
        kill_all([stubborn, other])
    await wait_for_exit(other)
    monkeypatch.undo()
    stubborn.kill()


def test_port_reservations_never_overlap() -> None:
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
