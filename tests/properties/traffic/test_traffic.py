"""Short runs of the searches that draw traffic, on each store, and the seeded bugs that they must find."""

from collections import Counter
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from random import Random

import pytest

from callboard.host import MemoryStore, PostgresStore, SqliteStore, StateStore
from harness.checkers.violation import PropertyViolation
from harness.seeded_bugs import BUGS, inject_bug
from tests.properties.limits import draw_limits, use_limits
from tests.properties.reference.faulty_link import InstantStore
from tests.properties.traffic.draws import draw_bursts, draw_messages, draw_overload, draw_receipts
from tests.properties.traffic.plans import Plan
from tests.properties.traffic.walk import check_plan, find_seed

pytestmark = pytest.mark.slow

DRAWS: dict[str, Callable[[Random], Plan]] = {
    "bursts": draw_bursts,
    "messages": draw_messages,
    "receipts": draw_receipts,
    "overload": draw_overload,
}
"""By the name of their search."""


@pytest.mark.parametrize("kind", ["memory", "sqlite", "postgres"])
def test_keys_entries_and_messages_count_once(kind: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    real: StateStore = SqliteStore(tmp_path / "state.db", timeout_ms=60_000) if kind == "sqlite" else MemoryStore()
    if kind == "postgres":
        real = PostgresStore(request.getfixturevalue("database_server").new_database(), timeout_ms=60_000)
    exercised = Counter[str]()
    with nullcontext(real) if kind == "memory" else InstantStore(real) as store:
        for search, draw in DRAWS.items():
            for seed in range(8 if kind == "memory" else 2):
                with use_limits(draw_limits(search, seed)):
                    exercised += check_plan(draw(Random(seed)), store)
    assert {"shared commits", "messages", "delayed messages", "repeated answers", "BusyError"} <= exercised.keys()


def case(search: str, bug: str, rule: str, first: int = 0) -> object:
    """`make properties BUG=` takes the name of the search from the id.

    The `first` seed skips those that are known to pass. If a change makes it stale, the test only takes longer.
    """
    return pytest.param(search, bug, rule, first, id=f"{bug}-{search}", marks=pytest.mark.catches(bug))


@pytest.mark.parametrize(
    ("search", "bug", "rule", "first"),
    [
        case("bursts", "shared_commit_skips_ahead", "EntriesFollowState", 7),
        case("bursts", "shared_commit_keeps_the_first_entry", "EntriesFollowState"),
        case("bursts", "rejection_fails_all_that_share_it", "NoUnexpectedErrors", 54),
        case("bursts", "turns_reply_before_commit", "SeenIsStored"),
        case("bursts", "shared_commit_reorders_messages", "MessagesApplyOnce", 151),
        case("bursts", "writes_ignore_fencing_token", "FenceMonotonic", 36),
        case("bursts", "periods_count_from_the_delivery", "RemindersFire", 9),
        case("messages", "message_rows_sort_as_text", "MessagesApplyOnce", 106),
        case("messages", "messages_cannot_send_messages", "MessagesArrive", 62),
        case("messages", "full_pages_end_the_alarm", "AlarmIsInTime", 2),
        case("messages", "activations_forget_the_alarm", "AlarmIsInTime", 64),
        case("messages", "parked_messages_need_no_alarm", "AlarmIsInTime", 2),
        case("messages", "full_receiver_hides_its_type", "DelayedArrive", 228),
        case("bursts", "alarm_shares_a_commit", "AlarmIsInTime"),
        case("messages", "delays_are_ignored", "DelayedAreNeverEarly", 3),
        case("receipts", "sweep_trusts_the_last_row", "CallsApplyOnce", 15),
        case("receipts", "own_keys_ignore_the_timeout", "CallsApplyOnce", 5),
        case("receipts", "receipts_end_with_the_hosts_deadline", "CallsApplyOnce", 12),
        case("receipts", "forgotten_keys_leave_the_floor", "CallsApplyOnce", 29),
        case("receipts", "exceptions_leave_no_receipt", "AnswersAreTrue", 26),
        case("receipts", "large_results_leave_no_receipt", "CallsApplyOnce", 60),
        case("receipts", "cleanup_is_early", "CallsApplyOnce"),
        case("receipts", "cleanup_skips_generated_keys", "ReceiptsExpire", 28),
        case("overload", "late_turn_reported_as_not_executed", "DefiniteOrUnknown", 39),
    ],
)
def test_seeded_bug_is_found(search: str, bug: str, rule: str, first: int) -> None:
    with inject_bug(BUGS[bug]):
        assert find_seed(search, DRAWS[search], rule, first) is not None


@pytest.mark.catches("sweep_trusts_the_last_row")
def test_violation_names_its_rule_and_a_shrunk_plan() -> None:
    with inject_bug(BUGS["sweep_trusts_the_last_row"]):
        seed = find_seed("receipts", draw_receipts, "CallsApplyOnce", 15)
        assert seed is not None
        with use_limits(draw_limits("receipts", seed)):
            plan = draw_receipts(Random(seed))
            with pytest.raises(PropertyViolation, match=r"^CallsApplyOnce: ") as raised:
                check_plan(plan)
    assert 2 <= str(raised.value).count("number=") < len(plan.list_requests())
