"""Check the recorded seeds of each CHECKER (by default, all), search for those that are stale, and rewrite them.

The checkers are machines, walks and simulator.

\b
Example:
  python -m tests.seeded_bugs.seeds simulator --bug lease_from_receipt
"""

import json
import os
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import click
import pytest
from attrs import frozen

from harness.cluster.processes import REPOSITORY

TESTS = {
    "machines": ["tests/properties/reference/test_machines.py::test_machine_finds_seeded_bug"],
    "walks": ["tests/properties/reference/test_machines.py::test_walk_finds_seeded_bug"],
    "simulator": ["tests/harness/simulation/test_seeded_bugs.py"],
}
"""The tests that use the recorded seeds of each checker."""
RECORDS = ("tests/properties/reference/recorded_examples.json", "tests/harness/simulation/seeds.json")
RECORDING = "CALLBOARD_RECORD_SEEDS"
"""The environment variable by which the command lets those tests search."""
FIRST_SEEDS = 5
"""What one of the first few seeds finds needs no record, so that few records can go stale."""


@frozen
class RecordedSeeds:
    """A JSON file with the seed or Hypothesis example by which a checker finds each rare bug."""

    checker: str
    file: Path

    def read(self) -> dict[str, int | str]:
        """Return the record of each bug that has one."""
        return dict(json.loads(self.file.read_text(encoding="utf-8")))

    def write(self, name: str, seed: int | str | None) -> None:
        """Replace the record of a bug. None removes it."""
        kept = {key: each for key, each in (self.read() | {name: seed}).items() if each is not None}
        self.file.write_text(json.dumps(kept, indent=1) + "\n", encoding="utf-8")

    def fail_unless_recording(self, name: str) -> None:
        """Fail the test with the command that records a new seed, unless that command is running."""
        if not is_recording():
            problem = "its recorded seed is stale" if name in self.read() else "it needs a recorded seed"
            command = f"python -m tests.seeded_bugs.seeds {self.checker}"
            pytest.fail(f"{name} was not found: {problem}. To find and record one, run: {command}")

    def require(self, name: str, finds: Callable[[int], object], seeds: range) -> None:
        """Fail the test unless the recorded seed finds the bug or, if there is none, one of the first `seeds` does."""
        recorded, first = self.read().get(name), seeds[:FIRST_SEEDS]
        tried = first if recorded is None else [int(recorded)]
        if any(map(finds, tried)):
            return
        self.fail_unless_recording(name)
        seed = next((each for each in seeds if each not in tried and finds(each)), None)
        assert seed is not None, f"no seed below {seeds.stop} finds {name}: the checker or the bug needs a repair"
        self.write(name, None if seed in first else seed)


def is_recording() -> bool:
    """Return whether this command has started the tests."""
    return RECORDING in os.environ


@click.command(help=__doc__, context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("checkers", nargs=-1, type=click.Choice(list(TESTS)), metavar="[CHECKER]...")
@click.option("--bug", "bugs", multiple=True, help="Check only this bug. Can be repeated.")
@click.option("--recorded", is_flag=True, help="Check only the bugs that have a record, which is much quicker.")
def main(checkers: Sequence[str], bugs: Sequence[str], *, recorded: bool) -> None:
    """Run the tests in one process, since they rewrite shared files. Exit with their status."""
    if recorded:
        bugs = [*bugs, *(name for file in RECORDS for name in json.loads((REPOSITORY / file).read_bytes()))]
    tests = [test for checker in checkers or TESTS for test in TESTS[checker]]
    command = [sys.executable, "-m", "pytest", "-q", "--tb=line", "-k", " or ".join(bugs), *tests]
    sys.exit(subprocess.run(command, cwd=REPOSITORY, env=os.environ | {RECORDING: "1"}, check=False).returncode)


if __name__ == "__main__":
    main(prog_name="python -m tests.seeded_bugs.seeds")
