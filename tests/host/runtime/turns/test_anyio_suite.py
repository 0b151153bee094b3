"""Checks that a turn is an ordinary task, with anyio's own tests. They depend on the exact order of a task's steps.

A test could also fail because of virtual time, so those that fail run again in a plain task, as the control.
"""

import os
import re
import subprocess
import sys
from importlib.metadata import version
from tempfile import TemporaryDirectory

import pytest

from harness.cluster.processes import REPOSITORY
from harness.cluster.programs import MissingProgramError

pytestmark = pytest.mark.slow

MEMORY_STREAMS = "tests/streams/test_memory.py"


def run_suite(path: str, *options: str) -> tuple[set[str], str]:
    """Return the names of the tests that passed, and pytest's output."""
    source = REPOSITORY / ".tools" / f"anyio-{version('anyio')}"
    if not source.is_dir():
        raise MissingProgramError(f"no source release of anyio in {source}: run make setup")
    command = [sys.executable, "-m", "pytest", path, "-p", "anyio_plugin", "-k", "not trio and not uvloop", *options]
    output = subprocess.run(
        [*command, "-q", "-rp", "--color=no", "--timeout=300"],
        cwd=source,
        env=os.environ | {"PYTHONPATH": str(REPOSITORY / "tests" / "support"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    ).stdout
    assert re.search(r"\d+ (passed|failed)", output.splitlines()[-1]), output
    return set(re.findall(r"^PASSED (.+)", output, re.MULTILINE)), output


def compare_with_control(path: str, *options: str) -> None:
    with TemporaryDirectory() as cache:
        in_turn, output = run_suite(path, "-o", f"cache_dir={cache}", "--in-turn", *options)
        failures = sum(map(int, re.findall(r"(\d+) (?:failed|error)", output.splitlines()[-1])))
        in_task = run_suite(path, "-o", f"cache_dir={cache}", "--last-failed")[0] if failures else set()
    assert in_task <= in_turn, f"these tests fail only in a turn: {sorted(in_task - in_turn)}\n{output}"
    assert in_turn, output
    assert failures <= len(in_turn) / 10, f"too many tests also fail in the control:\n{output}"


@pytest.mark.parametrize("path", ["tests/test_taskgroups.py", "tests/test_synchronization.py", MEMORY_STREAMS])
def test_anyio_works_in_a_turn(path: str) -> None:
    compare_with_control(path)


@pytest.mark.catches("monitor_suspends_turns", in_subprocess=True)
def test_load_monitor_that_suspends_running_turns_is_detected() -> None:
    with pytest.raises(AssertionError, match="fail only in a turn"):
        compare_with_control(MEMORY_STREAMS, "--bug=monitor_suspends_turns")
