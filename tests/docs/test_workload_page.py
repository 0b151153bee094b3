"""Follows the tutorial on workloads in a directory outside the checkout, and compares the output with its quotes."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from harness.tools.docs import GUIDE, NAME, REPOSITORY, extract_blocks

PAGE = GUIDE / "fault-injection.md"
TUTORIAL = PAGE.read_text().partition("## Break your application")[2].partition("## Break your service")[0]
COMMANDS = dict(re.findall(r"^\$ (.*)\n((?:(?!\$ |```).*\n)*)", TUTORIAL, re.MULTILINE))


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    shutil.copy(REPOSITORY / "impl/examples/shop/shop.py", tmp_path)
    for block in extract_blocks(PAGE):
        (tmp_path / f"{NAME.findall(block)[0]}.py").write_text(block)
    return tmp_path


def run(command: str, directory: Path) -> subprocess.CompletedProcess[str]:
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = {"PATH": path, "PYTHONPATH": str(REPOSITORY / "impl"), "HOME": str(Path.home())}
    return subprocess.run(["bash", "-c", command], cwd=directory, env=environment, capture_output=True, text=True)  # noqa: PLW1510


def generalize(text: str) -> str:
    return re.sub(r"\d+|/\S+/", "N", " ".join(text.split()))


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    # Live runs take minutes, so they are left to `make verify`.
    [pytest.param(each, marks=[pytest.mark.control] * each.startswith("make")) for each in COMMANDS],
)
def test_commands_print_what_is_quoted(command: str, directory: Path) -> None:
    quoted = COMMANDS[command]
    if command.startswith("make"):  # other tests are using the environment
        command = f"{command.replace('~/callboard', str(REPOSITORY))} --assume-old=setup-faults DIR={directory}/runs"
    done = run(command.replace("pytest ", "pytest --hypothesis-seed=1 "), directory)
    assert bool(done.returncode) == ("failed" in quoted.lower()), done.stdout + done.stderr
    for line in quoted.splitlines():
        assert line == "..." or generalize(line) in generalize(done.stdout), done.stdout
