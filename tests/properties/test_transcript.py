"""Tests that a run of `make properties` can be repeated from the file that its last line names."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from tests.properties import __main__ as command
from tests.properties.search import Batch, Task


@pytest.mark.parametrize(
    ("ending", "exit_code", "saved"),
    [
        (Batch(), 0, "No property was violated"),
        (Batch(steps=["walk_raft(350)"], failure="LogMatching: two entries"), 1, "walk_raft(350)\n\nLogMatching: two"),
        (OSError("a worker has failed"), 1, "OSError: a worker has failed"),
        (KeyboardInterrupt(), 130, "Interrupted."),
    ],
)
def test_last_line_names_a_file_with_the_seed_and_the_result(
    ending: Batch | BaseException, exit_code: int, saved: str, transcripts: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def search(*_: object) -> Iterator[tuple[Task, Batch]]:
        if isinstance(ending, BaseException):
            raise ending
        yield Task("raft", 7), ending

    monkeypatch.setattr(command, "search", search)
    result = CliRunner().invoke(command.main, ["raft", "etcd", "--seed", "7"])
    printed, _, name = result.output.rpartition("Saved in ")
    assert result.exit_code == exit_code
    assert Path(name.strip()).resolve().parent == transcripts.resolve()
    assert Path(name.strip()).read_text() == printed
    assert printed.startswith("This run: make properties ONLY='raft etcd' SEED=7\n")
    assert saved in printed
