"""Runs the commands of the tutorials on testing, and compares their output with what the pages quote."""

import re
import subprocess
from pathlib import Path

import pytest

from harness.faults.verdicts import MEANING
from harness.seeded_bugs import BUGS, inject_bug
from harness.tools.docs import GUIDE, NAME, REPOSITORY, extract_blocks
from tests.properties.cluster.shrink import replay

TUTORIALS = ["hypothesis", "one-guarantee"]
COMMAND = re.compile(r"^\$ (.*)\n((?:(?!\$ |```).*\n)*)", re.MULTILINE)


def run(command: str, directory: Path, status: int = 0) -> str:
    done = subprocess.run(["bash", "-c", command], cwd=directory, capture_output=True, text=True, check=False)
    assert done.returncode == status, f"{command}\n{done.stdout}{done.stderr}"
    return done.stdout


def check_search(command: str, quoted: str) -> None:
    """Any change to the code can change what Hypothesis generates, so replay the quoted steps instead of searching."""
    (bug,) = re.findall(r"BUG=(\w+)", command)
    *steps, _teardown = re.findall(r"^state\..*", quoted, re.MULTILINE)
    with inject_bug(BUGS[bug]):
        violation = replay(steps)
    assert violation is not None, f"update the tutorial: {command}"
    finding = quoted[quoted.index(f"\n{violation.name}: ") :].splitlines()[1]
    assert re.sub(r"\d+", "N", finding) in re.sub(r"\d+", "N", str(violation))


def check_control(command: str, quoted: str) -> None:
    """A control takes minutes, and `make verify` runs it. Here, the command only has to select it."""
    assert run(f"{command} --collect-only", REPOSITORY).count("::test_") == 2
    ((checker, meaning),) = re.findall(r"valid +(\w+): (.*)", quoted)
    assert MEANING[checker] == meaning


@pytest.mark.slow
@pytest.mark.parametrize("name", TUTORIALS)
def test_commands_print_what_is_quoted(name: str, tmp_path: Path) -> None:
    page = GUIDE / f"{name}.md"
    for each in (".venv", "harness", "impl", "pyproject.toml", "spec", "tests", "tla"):
        (tmp_path / each).symlink_to(REPOSITORY / each)
    for block in extract_blocks(page):
        (tmp_path / f"{NAME.findall(block)[0]}.py").write_text(block)
    commands = COMMAND.findall(page.read_text())
    assert commands
    for command, quoted in commands:
        if command.startswith("make properties"):
            check_search(command, quoted)
        elif "-m control" in command:
            check_control(command, quoted)
        elif not command.startswith("harness/setup.sh"):  # other tests are using the environment
            output = run(command, tmp_path, status=int("1 failed" in quoted))
            for line in quoted.splitlines():
                assert line == "..." or line.strip() in output, f"{command}\n{output}"


@pytest.mark.control
@pytest.mark.parametrize("name", TUTORIALS)
def test_search_finds_its_bug(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for variable in ("MAKEFLAGS", "ONLY"):  # `make verify ONLY=controls` would pass its selection on
        monkeypatch.delenv(variable, raising=False)
    commands = COMMAND.findall((GUIDE / f"{name}.md").read_text())
    searches = [each for each in commands if each[0].startswith("make properties")]
    assert searches
    for command, quoted in searches:
        assert quoted.splitlines()[0] in run(f"{command} --assume-old=setup-pytest", REPOSITORY)
