"""Fixtures that run processes on the code of an earlier release."""

import os
import subprocess

import pytest

from harness.cluster.processes import REPOSITORY
from harness.deployments.runbooks.earlier_wheel import RELEASES, unpack_wheel


@pytest.fixture(scope="module")
def version(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="module")
def released(version: str, tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The environment in which a process runs that version."""
    commit = RELEASES[version]
    if subprocess.run(["git", "cat-file", "-e", commit], cwd=REPOSITORY, check=False).returncode:
        pytest.skip(f"this checkout lacks the commit of {version}, {commit}")
    return {"PYTHONPATH": f"{unpack_wheel(commit, tmp_path_factory.mktemp('release'))}{os.pathsep}{REPOSITORY}"}
