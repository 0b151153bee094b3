"""Tests that the plans which aim at the renewal of receipts find a bug in it."""

import pytest

from harness.seeded_bugs import BUGS, inject_bug
from tests.properties.together.promises import list_violations
from tests.properties.together.walk import draw_renewing_plan, run_plan


@pytest.mark.slow
@pytest.mark.catches("renewals_keep_the_former_expiry")
def test_seeded_bug_is_found() -> None:
    with inject_bug(BUGS["renewals_keep_the_former_expiry"]):
        plans = map(draw_renewing_plan, range(5))
        assert any(each.name == "CallsApplyOnce" for plan in plans for each in list_violations(plan, run_plan(plan)))
