"""`make test` runs its stages concurrently, and reports the tests that it excludes."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from harness.cluster.processes import ENVIRONMENT
from harness.tools.stages import REPOSITORY, Stage, choose_share, plan_stages, run_stages


def test_stages_run_concurrently(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    waits = Stage("waits", "", [f"sh -c 'until [ -e {tmp_path}/ran ]; do sleep 0.01; done; echo hidden'"])
    tests = Stage("tests", "", [f"touch {tmp_path}/ran", "echo 1 failed, 2 passed, 3 errors in 1s"], is_pytest=True)
    assert run_stages([waits, tests])
    printed = capsys.readouterr().out
    assert "hidden" not in printed
    assert printed.endswith("\n2 passed, 4 failed, 0 skipped\n")
    assert max(map(len, printed.splitlines())) <= 80


def test_failed_command_fails_the_run(capsys: pytest.CaptureFixture[str]) -> None:
    assert not run_stages([Stage("bad", "", ["echo reason", "false", "true"]), Stage("good", "", ["true"])])
    printed = capsys.readouterr().out
    assert "reason\nbad: exit code 1: false" in printed
    assert re.search(r"bad +FAILED.*\ngood +ok.*\ntotal .* FAILED", printed)


def test_make_test_leaves_lint_to_ci() -> None:
    assert [stage.name for stage in plan_stages(["fast"])] == ["spec", "tests"]
    script = (REPOSITORY / ".ci" / "run").read_text()
    assert re.findall(r"^make (\w+)", script, re.MULTILINE) == ["test", "setup"]
    assert script.partition("harness.tools.stages")[2].split() == ["lint", "slow", "--shares", "16"]


def test_share_follows_the_products_source(tmp_path: Path) -> None:
    chosen = set()
    for number in range(40):
        (tmp_path / "module.py").write_text(f"LIMIT = {number}")
        chosen.add(share := choose_share(3, tmp_path))
        (tmp_path / "README.md").write_text(str(number))
        assert choose_share(3, tmp_path) == share
    assert chosen == {"1/3", "2/3", "3/3"}
    commands = {stage.name: stage.commands[-1] for stage in plan_stages(["slow"], "2/3")}
    assert commands["tests"].endswith("--catches-share 2/3")
    assert commands["models"].endswith("--share 2/3")


def test_help_lists_every_target_on_one_screen() -> None:
    printed = subprocess.check_output(["make", "-s", "help"], cwd=REPOSITORY, text=True)
    listed = re.findall(r"^  make (\S+)", printed, re.MULTILINE)
    assert {*listed, "help"} == set(re.findall(r"^([a-z-]+):", (REPOSITORY / "Makefile").read_text(), re.MULTILINE))
    assert len(listed) <= 16
    assert len(printed.splitlines()) < 24
    assert max(map(len, printed.splitlines())) <= 80


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, 2])
def test_excluded_slow_tests_are_counted(tmp_path: Path, workers: int) -> None:
    (tmp_path / "test_two.py").write_text("import pytest\ndef test_a(): ...\n@pytest.mark.slow\ndef test_b(): ...\n")
    command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", f"-n{workers}", "-m", "not slow"]
    ran = subprocess.run(command, cwd=tmp_path, env=ENVIRONMENT, capture_output=True, text=True, check=True)
    assert "Slow tests excluded: 1. Run them: make test-slow" in ran.stdout
