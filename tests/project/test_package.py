"""Tests the contents of the source distribution and the wheel."""

import email
import os
import re
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from callboard.version import VERSION
from harness.cluster.processes import REPOSITORY

pytestmark = pytest.mark.slow
needs_checkout = pytest.mark.skipif(not (REPOSITORY / ".git").exists(), reason="needs a git checkout")


def run(*command: str, directory: Path) -> str:
    return subprocess.run(command, cwd=directory, check=True, capture_output=True, text=True).stdout


def build(target: str, source: Path, directory: Path) -> Path:
    run(sys.executable, "-m", "hatchling", "build", f"--target={target}", f"--directory={directory}", directory=source)
    (built,) = directory.iterdir()
    return built


def list_files(directory: Path) -> set[str]:
    return {str(path.relative_to(directory)) for path in directory.rglob("*") if path.is_file()}


def read_members(wheel: Path) -> dict[str, bytes]:
    """Return a wheel's files, except for their list, whose order varies."""
    with zipfile.ZipFile(wheel) as archive:
        return {name: archive.read(name) for name in archive.namelist() if not name.endswith("/RECORD")}


@pytest.fixture(scope="module")
def sdist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The unpacked source distribution."""
    directory = tmp_path_factory.mktemp("unpacked")
    run("tar", "-xf", str(build("sdist", REPOSITORY, tmp_path_factory.mktemp("sdist"))), directory=directory)
    (unpacked,) = directory.iterdir()
    return unpacked


@pytest.fixture(scope="module")
def wheel(sdist: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel that an installer builds from the source distribution."""
    return build("wheel", sdist, tmp_path_factory.mktemp("wheel"))


@needs_checkout
def test_sdist_is_a_copy_of_the_repository(sdist: Path) -> None:
    def describe(path: Path) -> tuple[bool, bool]:
        return path.is_symlink(), os.access(path, os.X_OK)

    tracked = run("git", "ls-files", directory=REPOSITORY).splitlines()
    assert {name for name in tracked if (REPOSITORY / name).exists()} <= list_files(sdist)
    packed = list_files(sdist) - {"PKG-INFO", "impl/callboard/COMMIT"}
    untracked = run("git", "ls-files", "--others", "--exclude-standard", directory=REPOSITORY).splitlines()
    assert packed <= {*tracked, *untracked}
    assert [name for name in packed if describe(sdist / name) != describe(REPOSITORY / name)] == []


def test_wheel_is_the_same_with_and_without_the_sdist(wheel: Path, tmp_path: Path) -> None:
    assert read_members(build("wheel", REPOSITORY, tmp_path)) == read_members(wheel)


def test_wheel_contains_only_the_package(sdist: Path, wheel: Path) -> None:
    packed = {name for name in read_members(wheel) if ".dist-info/" not in name}
    assert packed == {f"callboard/{name}" for name in list_files(sdist / "impl/callboard") if not name.endswith(".md")}


@needs_checkout
def test_wheel_reports_its_commit(wheel: Path, tmp_path: Path) -> None:
    shutil.unpack_archive(wheel, tmp_path, "zip")
    version = run(sys.executable, "-c", "from callboard.version import VERSION; print(VERSION)", directory=tmp_path)
    assert "+" in version
    assert version.strip().removesuffix(".dirty") == VERSION


def test_description_stands_alone(sdist: Path, wheel: Path) -> None:
    """A package index shows the description without the files around it."""
    (metadata,) = (content for name, content in read_members(wheel).items() if name.endswith("/METADATA"))
    description = str(email.message_from_string(metadata.decode()).get_payload())
    assert (sdist / "PKG-INFO").read_text(encoding="utf-8").endswith(description)
    targets = re.findall(r"""(?:\]\(|\]: |\b(?:href|src)=["'])([^\s)"']+)""", description)
    assert [target for target in targets if not target.startswith("https://")] == []
    paths = re.findall(r"`([\w/]+\.md|\w+/[\w/]+)`", description)
    assert [path for path in paths if not (sdist / path).exists()] == []
    (example,) = re.findall(r"```python\n.*?```", description, re.DOTALL)
    assert example in (sdist / "README.md").read_text(encoding="utf-8"), "the tests run only the README's example"
