"""Builds the wheel of an earlier commit, to which the rehearsal takes replicas back."""

from __future__ import annotations

import subprocess
import sys
import zipfile
from pathlib import Path

from harness.cluster.processes import REPOSITORY, ProcessError

FIXTURES = "tests/core/feature_levels"
"""A commit that changes what replicas write into their log changes these files."""


def find_oldest_compatible_commit() -> str | None:
    """Return the last commit that changed FIXTURES: from it on, replicas write the same data as this checkout's. None
    if that is no commit before HEAD. Raises ProcessError."""
    if not (REPOSITORY / ".git").exists() or _run("git", "status", "--porcelain", FIXTURES):
        return None
    commit = _run("git", "log", "-1", "--format=%H", "--", FIXTURES)
    return None if commit == _run("git", "rev-parse", "HEAD") else commit[:8]


def unpack_wheel(commit: str, directory: Path) -> Path:
    """Build the commit's wheel in `directory`, and return the folder that has its package. Raises ProcessError."""
    source, package = directory / "source", directory / "package"
    _run("git", "clone", "--quiet", "--shared", "--no-checkout", str(REPOSITORY), str(source))
    _run("git", "checkout", "--quiet", _run("git", "rev-parse", "--verify", f"{commit}^{{commit}}"), directory=source)
    _run(sys.executable, "-m", "hatchling", "build", "--target=wheel", f"--directory={directory}", directory=source)
    with zipfile.ZipFile(next(directory.glob("*.whl"))) as wheel:
        wheel.extractall(package)
    return package


def _run(*command: str, directory: Path = REPOSITORY) -> str:
    result = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        raise ProcessError(f"{' '.join(command)}: {result.stderr.strip()}")
    return result.stdout.strip()
