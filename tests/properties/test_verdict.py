"""Tests that a guarantee gets a passing line only from a search that has exercised it."""

from collections.abc import Iterator

import pytest
from click.testing import CliRunner

from tests.properties import __main__ as command
from tests.properties.search import Batch, Task
from tests.properties.verdict import format_verdict

pytestmark = pytest.mark.usefixtures("transcripts")


def test_search_in_which_no_message_took_effect_gives_no_verdict(monkeypatch: pytest.MonkeyPatch) -> None:
    def search(*_: object) -> Iterator[tuple[Task, Batch]]:
        batch = Batch()
        batch.counts.update({"examples": 50, "ActorFailedError": 400})
        yield Task("messages", 0), batch

    monkeypatch.setattr(command, "search", search)
    result = CliRunner().invoke(command.main, ["messages"])
    assert result.exit_code == 1
    assert "held in" not in result.output
    assert "messages has counted no" in result.output


def test_nothing_has_held_in_the_example_that_failed(monkeypatch: pytest.MonkeyPatch) -> None:
    def search(*_: object) -> Iterator[tuple[Task, Batch]]:
        batch = Batch(failure="SingleActivation: two owners")
        batch.counts["examples"] = 1
        yield Task("handoff", 123456, "types_with_one_table_share_grants"), batch

    monkeypatch.setattr(command, "search", search)
    *lines, _path = CliRunner().invoke(command.main, ["handoff"]).output.splitlines()
    assert any("VIOLATED" in line for line in lines)
    assert not [line for line in lines if "held in" in line or len(line) > 80]


@pytest.mark.parametrize(
    ("search", "rule", "title"),
    [
        ("together", "DelayedAreNeverEarly", "Messages take effect once"),
        ("cluster", "EarlierGrantsAreSpent", "One owner"),
        ("handoff", "EarlierGrantsAreSpent", "One owner"),
        ("tables", "SingleActivation", "One owner"),
        ("cluster", "ElectionSafety", "Membership is CP"),
        ("overload", "DefiniteOrUnknown", "Overload is shed"),
        ("turns", "DefiniteOrUnknown", "Turns are atomic"),
        ("cluster", "NoUnexpectedErrors", "Other rules"),
        ("races", "NothingLeft", "Other rules"),
    ],
)
def test_violation_is_filed_under_the_guarantee_of_its_rule(search: str, rule: str, title: str) -> None:
    (line,) = [each for each in format_verdict({search: 1}, (search, rule)).splitlines() if "VIOLATED" in each]
    assert line.partition("VIOLATED")[0].strip() == title
