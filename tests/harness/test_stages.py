"""`make test` runs the stages of a round concurrently, and reports the tests that it excludes."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from harness.cluster.processes import ENVIRONMENT
from harness.tools import stages
from harness.tools.stages import Stage


def test_stages_run_concurrently_print_in_order_and_stop_after_a_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def stage(name: str, script: str) -> Stage:
        return Stage(name, "", 60, (("sh", "-c", f"cd {tmp_path}; {script}"),))

    first = stage("first", "until [ -e printed ]; do sleep 0.01; done; echo one")
    second = stage("second", "echo 2 passed, 1 failed; touch printed; exit 3")
    monkeypatch.setattr(stages, "rounds", lambda: [[first, second], [stage("third", "touch ran")]])
    assert stages.main([]) == 1
    printed = capsys.readouterr().out
    assert "=== first: \none\n\n=== second: \n2 passed, 1 failed\nstage second: exit code 3" in printed
    assert printed.endswith("\n2 passed, 1 failed\n")
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("workers", [0, pytest.param(2, marks=pytest.mark.slow)])
def test_excluded_slow_tests_are_counted(tmp_path: Path, workers: int) -> None:
    (tmp_path / "test_two.py").write_text("import pytest\ndef test_a(): ...\n@pytest.mark.slow\ndef test_b(): ...\n")
    command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", f"-n{workers}", "-m", "not slow"]
    ran = subprocess.run(command, cwd=tmp_path, env=ENVIRONMENT, capture_output=True, text=True, check=True)
    assert "Slow tests excluded: 1. Run them: make test-slow" in ran.stdout
