"""Tests that a guarantee gets a passing line only from a search that has exercised it."""

from collections.abc import Iterator

import pytest
from click.testing import CliRunner

from tests.properties import __main__ as command
from tests.properties.search import Batch, Task
from tests.properties.verdict import find_guarantee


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


def test_an_early_message_violates_the_guarantee_of_messages() -> None:
    assert find_guarantee("together", "DelayedAreNeverEarly").title == "Messages take effect once"


@pytest.mark.parametrize("search", ["cluster", "handoff"])
def test_a_broken_lemma_counts_against_one_owner(search: str) -> None:
    assert find_guarantee(search, "EarlierGrantsAreSpent").title == "One owner"
