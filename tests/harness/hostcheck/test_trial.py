"""Tests the runner with programs that do not start, hang, fork, send garbage or stall."""

import asyncio
import os
import signal
import sys
import time
from pathlib import Path

import psutil
import pytest
from attrs import evolve

from harness.cluster.processes import open_channel, run_command, wait_until
from harness.hostcheck.__main__ import describe
from harness.hostcheck.cases import CASES
from harness.hostcheck.leader import Leader
from harness.hostcheck.trial import Report, Trial, Verdict

pytestmark = pytest.mark.slow
HOST = [sys.executable, "-m", "harness.hostcheck.python_host"]


def daemonize(pid_file: Path, then: str) -> list[str]:
    return ["sh", "-c", f"trap '' TERM; (setsid sleep 600 & echo $! > {pid_file}); {then}"]


@pytest.mark.parametrize(
    ("program", "texts"),
    [
        (["no-such-program"], ["no-such-program cannot be started"]),
        (["sh", "-c", r"printf 'oops\033[2J\377'; exit 7"], ["exited with status 7", r"oops\x1b[2J"]),
    ],
)
async def test_failed_start_is_reported_once(program: list[str], texts: list[str]) -> None:
    result = await run_command(*program, program=["harness.hostcheck"])
    assert (result.returncode, result.stderr) == (1, "")
    assert all(text in result.stdout for text in [*texts, f"1 ERROR, {len(CASES) - 1} not run"])


async def test_failure_shows_rule_action_and_exchange() -> None:
    program = [sys.executable, "-m", "tests.harness.hostcheck.buggy_host", "tokens_are_floats"]
    result = await run_command("--case=large_numbers", "--timeout=200", *program, program=["harness.hostcheck"])
    assert result.returncode == 1
    for text in ("violation:", "Keep all 64 bits", "ExclusiveHandoff.Install", "leader welcome {", "host   renewal {"):
        assert text in result.stdout
    assert max(map(len, result.stdout.splitlines())) <= 80
    assert result.stdout.splitlines()[-1].split() == ["FAILED", "large_numbers"]


def test_failure_shows_the_answered_renewal() -> None:
    exchange = [(0.0, "host", f"renewal {{ number: {number} }}") for number in range(1, 5)]
    exchange.append((1.0, "leader", "reply { number: 2 }"))
    text = describe(CASES["late_reply"], Report(Verdict.FAILED, "", exchange, ""))
    assert "renewal { number: 2 }" in text
    assert "renewal { number: 3 }" not in text


async def test_noisy_program_and_its_daemon_are_killed(tmp_path: Path) -> None:
    report = await Trial(CASES["join"], daemonize(tmp_path / "pid", "yes"), timeout_s=5).run()
    assert report.verdict is Verdict.ERROR
    assert "no hello" in report.reason
    assert not psutil.pid_exists(int((tmp_path / "pid").read_text()))


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
async def test_killed_runner_leaves_no_process(tmp_path: Path, number: signal.Signals) -> None:
    file = tmp_path / "pid"
    command = [sys.executable, "-m", "harness.hostcheck", *daemonize(file, "sleep 600")]
    runner = await asyncio.create_subprocess_exec(*command, start_new_session=True)
    await wait_until(lambda: file.exists() and file.read_text().endswith("\n"), what="the daemon")
    os.killpg(runner.pid, number)
    await runner.wait()
    await wait_until(lambda: not psutil.pid_exists(int(file.read_text())), what="the daemon's exit")


@pytest.mark.parametrize("payload", [b"\xff\xff", b"", b"\x0a\x00"])
async def test_garbage_is_an_error(payload: bytes) -> None:
    async def script(trial: Trial, _leader: Leader) -> None:
        async with open_channel(trial.replicas[0]) as channel:
            stream = channel.stream("/callboard.host.v1.Placement/Session")
            await stream.write(payload)
            await asyncio.Event().wait()

    report = await Trial(evolve(CASES["join"], script=script), ["sleep", "600"]).run()
    assert report.verdict is Verdict.ERROR
    assert "invalid message" in report.reason


async def test_hang_is_an_error() -> None:
    async def script(trial: Trial, _leader: Leader) -> None:
        await trial.join()
        trial._timeout_s = 2
        trial.signal(signal.SIGSTOP)
        await trial.renewals(100)

    report = await Trial(evolve(CASES["join"], script=script), HOST, timeout_s=200).run()
    assert report.verdict is Verdict.ERROR
    assert "hangs" in report.reason


async def test_stalled_runner_is_inconclusive() -> None:
    async def script(trial: Trial, _leader: Leader) -> None:
        await trial.join(0, 1)
        timely, cancelled = await trial.begin(0, 1000), await trial.begin(1)
        time.sleep(4)  # noqa: ASYNC251  # longer than the lease, so the timely result is read after its end
        await trial.ends(timely)
        await trial.ends(cancelled, "a result")

    report = await Trial(evolve(CASES["lease_expiry"], script=script), HOST, timeout_s=200).run()
    assert report.verdict is Verdict.INCONCLUSIVE
