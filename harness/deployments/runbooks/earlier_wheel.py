"""Builds an earlier release's wheel from the git history, for tests of upgrades and downgrades."""

import subprocess
import sys
import zipfile
from pathlib import Path

from harness.cluster.processes import REPOSITORY, ProcessError

RELEASES = {"1.0.0": "940961ef", "1.1.0": "272e09af", "1.1.1": "fc84e2d2", "2.0.0": "5c207c4b", "3.0.0": "87517fd0"}
"""The commit of each earlier release, oldest first."""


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
