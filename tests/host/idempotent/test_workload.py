"""Runs the workload of `answers` under seeded faults."""

import pytest

from callboard.testing import check_workload
from harness.seeded_bugs import BUGS, inject_bug
from tests.host.idempotent.answers import Answers
from tests.support.claims import catching


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
async def test_answers_agree_with_the_store(seed: int) -> None:
    await check_workload(Answers, seed=seed, duration_ms=60_000)


@pytest.mark.slow
@pytest.mark.parametrize(
    "bug",
    [
        catching("receipts_are_not_looked_up"),
        catching("exceptions_leave_no_receipt"),
        catching("receipts_are_swept_early"),
    ],
)
async def test_seeded_bug_is_found(bug: str) -> None:
    with inject_bug(BUGS[bug]), pytest.raises(AssertionError, match="|".join(BUGS[bug].properties)):
        await check_workload(Answers)
