"""A short run of the plans with delayed messages, and the seeded bugs that they must find."""

from collections import Counter
from random import Random

import pytest

from harness.seeded_bugs import BUGS, inject_bug
from tests.properties.limits import draw_limits, use_limits
from tests.properties.traffic.plans import draw_delays
from tests.properties.traffic.walk import check_plan, find_seed

pytestmark = pytest.mark.slow


def test_delayed_messages_take_effect_once_in_order_and_in_time() -> None:
    exercised = Counter[str]()
    for seed in range(8):
        with use_limits(draw_limits("delays", seed)):
            exercised += check_plan(draw_delays(Random(seed)))
    assert exercised["delayed messages"]


def case(bug: str, rule: str) -> object:
    """`make properties BUG=` takes the name of the search from the id."""
    return pytest.param(bug, rule, id=f"{bug}-delays", marks=pytest.mark.catches(bug))


@pytest.mark.parametrize(
    ("bug", "rule"),
    [
        case("full_pages_end_the_alarm", "AlarmIsInTime"),
        case("activations_forget_the_alarm", "AlarmIsInTime"),
        case("parked_messages_need_no_alarm", "AlarmIsInTime"),
        case("alarm_shares_a_commit", "AlarmIsInTime"),
        case("delays_are_ignored", "DelayedAreNeverEarly"),
    ],
)
def test_seeded_bug_is_found(bug: str, rule: str) -> None:
    with inject_bug(BUGS[bug]):
        assert find_seed("delays", draw_delays, rule) is not None
