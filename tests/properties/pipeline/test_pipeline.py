"""A short run of the walk of one pipelined actor on each store, and the seeded bugs that it must find."""

from collections import Counter
from pathlib import Path

import pytest

from callboard.host import PostgresStore, SqliteStore, StateStore
from harness.checkers.violation import PropertyViolation
from harness.seeded_bugs import BUGS, inject_bug
from tests.properties.pipeline.walk import walk_pipeline
from tests.properties.reference.faulty_link import InstantStore
from tests.support.claims import catching

pytestmark = pytest.mark.slow


def test_keys_entries_and_messages_count_once_in_one_pipeline() -> None:
    counts = sum(map(walk_pipeline, range(10)), Counter[str]())
    for situation in ("commits with several messages", "failed commits", "limits", "moves and crashes", "reminders"):
        assert counts[situation], f"no seed has {situation}"


@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
def test_the_same_holds_on_a_real_store(kind: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    real: StateStore = SqliteStore(tmp_path / "state.db")
    if kind == "postgres":
        real = PostgresStore(request.getfixturevalue("database_server").new_database(), timeout_ms=60_000)
    with InstantStore(real) as store:
        counts = sum((walk_pipeline(seed, store) for seed in range(10, 14)), Counter[str]())
    assert counts["commits with several messages"]


@pytest.mark.parametrize(
    ("bug", "rule"),
    [
        catching("followers_are_checked_only_before_admission", "MessagesApplyOnce"),
        catching("followers_run_without_their_predecessor", "MessagesApplyOnce"),
        catching("scans_beside_commits_miss_deletions", "EntriesFollowState"),
    ],
)
def test_seeded_bug_is_found(bug: str, rule: str) -> None:
    with inject_bug(BUGS[bug]), pytest.raises(PropertyViolation, match=rule):
        sum(map(walk_pipeline, range(60)), Counter[str]())
