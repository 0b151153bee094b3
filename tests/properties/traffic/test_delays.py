"""A short run of the plans with delayed messages, and the seeded bugs that they must find."""

from collections import Counter
from random import Random

import pytest

from harness.seeded_bugs import BUGS, inject_bug
from tests.properties.traffic.plans import draw_delays
from tests.properties.traffic.walk import check_plan, run_plan

pytestmark = pytest.mark.slow


def test_delayed_messages_take_effect_once_in_order_and_in_time() -> None:
    exercised = sum((check_plan(draw_delays(Random(seed))) for seed in range(8)), Counter[str]())
    assert exercised["delayed messages"]


def case(bug: str, rule: str) -> object:
    """`make properties BUG=` takes the name of the search from the id."""
    return pytest.param(bug, rule, id=f"{bug}-messages", marks=pytest.mark.catches(bug))


@pytest.mark.parametrize(
    ("bug", "rule"),
    [
        case("full_pages_end_the_alarm", "AlarmIsInTime"),
        case("activations_forget_the_alarm", "AlarmIsInTime"),
        case("parked_messages_need_no_alarm", "AlarmIsInTime"),
        case("delays_are_ignored", "DelayedAreNeverEarly"),
    ],
)
def test_seeded_bug_is_found(bug: str, rule: str) -> None:
    with inject_bug(BUGS[bug]):
        plans = (draw_delays(Random(seed)) for seed in range(200))
        assert any(each.name == rule for plan in plans for each in run_plan(plan).violations)
