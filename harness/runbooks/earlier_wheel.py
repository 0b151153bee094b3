"""Builds an earlier commit's wheel for the downgrade rehearsal."""

from __future__ import annotations

import subprocess
import sys
import zipfile
from pathlib import Path

from harness.cluster.processes import REPOSITORY, ProcessError

FIXTURES = "tests/core/feature_levels"
"""These files change whenever the replicated log's format does."""


def find_oldest_compatible_commit() -> str | None:
    """Return the last commit that changed FIXTURES, which is the oldest with this checkout's data format.

    Returns:
        The abbreviated hash, or None if no commit before HEAD is compatible.

    Raises:
        ProcessError: A git command failed.
    """
    if not (REPOSITORY / ".git").exists() or _run("git", "status", "--porcelain", FIXTURES):
        return None
    commit = _run("git", "log", "-1", "--format=%H", "--", FIXTURES)
    return None if commit == _run("git", "rev-parse", "HEAD") else commit[:8]


def unpack_wheel(commit: str, directory: Path) -> Path:
    """Build and unpack a commit's wheel in `directory`, and return its import path. Raises ProcessError."""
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
