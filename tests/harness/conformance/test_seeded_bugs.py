"""Tests that trace validation catches seeded bugs."""

from __future__ import annotations

import pytest

from harness.seeded_bugs import BUGS
from tests.seeded_bugs.detectors import Limits, traces


@pytest.mark.parametrize(
    "name",
    [
        "grant_ignores_pending",
        "table_of_the_version_before",
        "any_epoch_may_write",
        "leader_commits_alone",
        "lease_from_receipt",
        "ranges_are_lost",
    ],
)
@pytest.mark.slow
def test_traces_find_a_seeded_bug_in_few_runs(name: str) -> None:
    """One bug for each trace specification. `python -m tests.seeded_bugs` tries all of them."""
    assert traces(BUGS[name], Limits()).found
