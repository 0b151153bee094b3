"""Tests that a missing program causes a reported skip locally, and a failure in CI."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from harness.cluster.processes import ENVIRONMENT
from harness.cluster.programs import suggest_package

TESTS = """
from harness.cluster.programs import find_program
def test_without_it(monkeypatch):
    monkeypatch.delenv("CI", raising=False)
    find_program("paternoster", "ask a museum")
def test_without_it_where_ci_is_set(monkeypatch):
    monkeypatch.setenv("CI", "1")
    find_program("paternoster", "ask a museum")
def test_with_it():
    find_program("sh", "")
"""


def test_apt_get_is_suggested_only_where_it_exists(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert suggest_package("lift") == "install your system's equivalent of the Debian package lift"
    (tmp_path / "apt-get").touch(0o755)
    assert suggest_package("lift") == "sudo apt-get install lift"


@pytest.mark.slow
def test_missing_programs_are_summarized_and_fail_only_in_ci(tmp_path: Path) -> None:
    (tmp_path / "test_lifts.py").write_text(TESTS)
    options = ("-p", "tests.conftest", "-n1", "-ra", "--rootdir", str(tmp_path))
    command = [sys.executable, "-m", "pytest", *options, str(tmp_path)]
    environment = {**os.environ, **ENVIRONMENT}
    ended = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert ended.returncode == 1, ended.stdout
    assert "SKIPPED [1] test_lifts.py:1: no paternoster: ask a museum" in ended.stdout
    assert "FAILED test_lifts.py::test_without_it_where_ci_is_set" in ended.stdout
    assert "1 failed, 1 passed, 1 skipped" in ended.stdout
