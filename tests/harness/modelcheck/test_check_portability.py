"""Tests the shell scripts with only the programs and options that macOS also has."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from harness.cluster.processes import REPOSITORY
from harness.modelcheck.tools import find_tools

PROGRAMS = (
    "awk basename bash cat cksum cut dirname find fold getconf grep head mkdir mktemp paste rm sleep sort tail tee tr"
)


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    directory = tmp_path / "bin"
    directory.mkdir()
    for name in PROGRAMS.split():
        (directory / name).symlink_to(shutil.which(name) or name)
    sed = f'case $1 in -*[zirs]*) exit 1; esac; exec {shutil.which("sed")} --posix "$@"'
    for name, script in {"sed": sed, "uname": "echo Darwin"}.items():
        (directory / name).write_text(f"#!/bin/sh\n{script}\n")
        (directory / name).chmod(0o755)
    return os.environ | {"PATH": str(directory)}


@pytest.mark.slow
def test_check_needs_no_gnu_tools(tmp_path: Path, environment: dict[str, str]) -> None:
    (tmp_path / "Own.tla").write_text(
        "---- MODULE Own ----\nVARIABLE x\nInit == x = 0\nNext == x = 0 /\\ x' = 1\nSmall == x /= 2\n====\n"
    )
    (tmp_path / "Own.cfg").write_text("INIT Init NEXT Next INVARIANT Small CHECK_DEADLOCK (* not\nTRUE *) FALSE\n")
    environment["JAVA_HOME"] = str(find_tools().java.parents[1])
    command = [str(REPOSITORY / "tla/check"), "Own.tla"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert f"No error in {tmp_path}/Own.tla" in done.stdout


def test_fault_suite_needs_linux(environment: dict[str, str]) -> None:
    command = [str(REPOSITORY / "harness/setup.sh"), "faults"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    [line] = done.stderr.splitlines()
    assert (done.returncode, "needs Linux" in line) == (1, True)
