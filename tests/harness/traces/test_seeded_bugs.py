"""Tests that trace validation catches seeded bugs."""

import pytest

from harness.seeded_bugs import BUGS
from tests.seeded_bugs.detectors import Limits, traces
from tests.support.claims import catching


@pytest.mark.parametrize(
    "name",
    [
        catching("grant_ignores_pending"),
        catching("table_of_the_version_before"),
        catching("any_epoch_may_write"),
        catching("leader_commits_alone"),
        catching("lease_from_receipt"),
        catching("ranges_are_lost"),
        catching("readers_see_unsaved_changes"),
        catching("late_commits_are_not_shut_out"),
    ],
)
@pytest.mark.slow
def test_traces_find_a_seeded_bug_in_few_runs(name: str) -> None:
    """Checking simulator traces against the TLA+ specifications must detect a seeded bug for each specification."""
    assert traces(BUGS[name], Limits()).found
