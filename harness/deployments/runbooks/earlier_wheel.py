"""Builds an earlier commit's wheel for the downgrade rehearsal."""

from __future__ import annotations

import subprocess
import sys
import zipfile
from functools import partial
from pathlib import Path

from harness.cluster.processes import REPOSITORY, ProcessError

FIXTURES = "tests/core/state/feature_levels"
"""These files change whenever the replicated log's format does."""
PROTOCOLS = ("-G^PROTOCOL_VERSION = ", "--", "impl")
"""Git arguments that select changes to a wire protocol's version. Processes reject any other version."""


def find_oldest_compatible_commit(checkout: Path = REPOSITORY) -> str | None:
    """Return the oldest commit that has a checkout's data format and wire protocols.

    Returns:
        The abbreviated hash, or None if no commit before HEAD is compatible.

    Raises:
        ProcessError: A git command failed.
    """
    git = partial(_run, "git", directory=checkout)
    if not (checkout / ".git").exists() or git("status", "--porcelain", FIXTURES) or git("diff", "HEAD", *PROTOCOLS):
        return None
    commit = git("log", "-1", "--format=%H", "--", FIXTURES)
    commit = git("log", "-1", "--format=%H", f"{commit}..HEAD", *PROTOCOLS) or commit
    return None if commit == git("rev-parse", "HEAD") else commit[:8]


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
