"""The checkers of CP membership accept correct histories and reject each kind of anomaly."""

import pytest
from attrs import evolve

from harness.checkers.history import History, Note, Operation
from harness.checkers.membership import NOT_SENT, check_membership, check_minority
from harness.checkers.verdict import Verdict
from tests.harness.checkers.membership_histories import INVALID, VALID, acked, listed, rejected, unknown
from tests.support.histories import MS, note


@pytest.mark.parametrize("name", VALID | INVALID)
def test_checker_distinguishes_valid_and_invalid_histories(name: str) -> None:
    events = [acked("join", 0), *(VALID | INVALID)[name]]
    operations = tuple(each for each in events if isinstance(each, Operation))
    run = History(operations, notes=tuple(each for each in events if isinstance(each, Note)))
    assert check_membership(run, 60).verdict is (Verdict.VALID if name in VALID else Verdict.INVALID)


@pytest.mark.parametrize("only", [acked("join", 0), listed(0, "")])
def test_history_without_joins_or_listings_is_marked_not_exercised(only: Operation) -> None:
    assert check_membership(History((only,)), 60).verdict is Verdict.NOT_EXERCISED


@pytest.mark.parametrize(
    ("sent", "verdict", "writes"),
    [
        (rejected("remove", 150), Verdict.VALID, 1),
        (unknown("join", 150), Verdict.VALID, 1),
        (acked("join", 150), Verdict.INVALID, 1),
        (listed(150, ""), Verdict.INVALID, 0),
        (acked("join", 98), Verdict.NOT_EXERCISED, 0),
        (acked("join", 198), Verdict.NOT_EXERCISED, 0),
        (unknown("join", 198), Verdict.NOT_EXERCISED, 0),
        (rejected("join", 150, NOT_SENT), Verdict.NOT_EXERCISED, 0),
        (evolve(acked("join", 150), replica="r2"), Verdict.NOT_EXERCISED, 0),
    ],
)
def test_minority_check_counts_only_partitioned_requests(sent: Operation, verdict: Verdict, writes: int) -> None:
    partition = note("minority", 200, replicas=["r1"], since_ns=100 * MS)
    result = check_minority(History((rejected("list", 120), sent), notes=(partition,)))
    assert (result.verdict, result.stats["writes"]) == (verdict, writes)
