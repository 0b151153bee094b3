"""Tests the contents of the built wheel."""

from __future__ import annotations

import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from callboard.version import VERSION
from harness.cluster.processes import REPOSITORY


@pytest.mark.slow
@pytest.mark.skipif(not (REPOSITORY / ".git").exists(), reason="needs a checkout")
def test_wheel_contains_only_package_and_commit(tmp_path: Path) -> None:
    build = [sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", str(tmp_path)]
    subprocess.run(build, cwd=REPOSITORY, check=True, capture_output=True)
    (wheel,) = tmp_path.iterdir()
    with zipfile.ZipFile(wheel) as content:
        packed = {name for name in content.namelist() if ".dist-info/" not in name} - {"callboard/COMMIT"}
        content.extractall(tmp_path)
    reported = [sys.executable, "-c", "from callboard.version import VERSION; print(VERSION, end='')"]
    version = subprocess.run(reported, cwd=tmp_path, check=True, capture_output=True, text=True).stdout
    assert "+" in version
    assert VERSION in {version, version.removesuffix(".dirty")}
    listing = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "impl/callboard"]
    listed = subprocess.run(listing, cwd=REPOSITORY, check=True, capture_output=True, text=True).stdout.splitlines()
    assert packed == {name.removeprefix("impl/") for name in listed if not name.endswith(".md")}
