"""Tests the limits that examples draw, and that the searches find the bugs behind them."""

import pytest

from callboard.host import ReminderSettings
from callboard.host.runtime.reminders import alarms, fast_clocks
from callboard.host.runtime.transactions import receipt_clock
from callboard.host.stores.base import ReminderQuery
from callboard.host.stores.rows import delayed
from callboard.server.console import web
from harness.seeded_bugs import BUGS, inject_bug
from tests.properties.cluster.lemmas import LEMMAS
from tests.properties.limits import GROUPS, RELATIONS, draw_limits, read_limit, use_limits
from tests.properties.search import NAMES, WALKS, run_walks
from tests.properties.verdict import find_guarantee


def test_each_limit_exists_and_only_shrinks() -> None:
    for group in GROUPS:
        assert set(group.searches) <= set(NAMES)
        for name, values in group.values.items():
            assert max(values) < read_limit(name), name


def test_examples_land_on_both_sides_of_each_limit_and_keep_the_relations() -> None:
    drawn = [draw_limits("receipts", seed) for seed in range(100)]
    for name in {name for each in drawn for name in each}:
        assert 5 < sum(name in each for each in drawn) < 90
    for limits in drawn:
        for lower, upper in RELATIONS:
            assert limits.get(lower, read_limit(lower)) < limits.get(upper, read_limit(upper))


def test_each_search_that_shrinks_the_larger_limit_of_a_relation_can_keep_it() -> None:
    for search in NAMES:
        small = {name: values for each in GROUPS if search in each.searches for name, values in each.values.items()}
        for lower, upper in RELATIONS:
            if upper in small:
                least = min(small.get(lower, [read_limit(lower)]))
                assert least < min(small[upper]), f"{search} shrinks {upper}, and so needs a smaller value of {lower}"


def test_limit_also_changes_where_it_is_imported_but_no_namesake_does() -> None:
    real, namesakes = delayed.PAGE, (web.PAGE, alarms.STEP_MS)
    with use_limits({"host.stores.rows.delayed.PAGE": 2, "host.runtime.transactions.receipt_clock.STEP_MS": 5}):
        assert (delayed.PAGE, alarms.PAGE, fast_clocks.PAGE, receipt_clock.STEP_MS) == (2, 2, 2, 5)
        assert namesakes == (web.PAGE, alarms.STEP_MS)
    assert delayed.PAGE == alarms.PAGE == fast_clocks.PAGE == real


def test_limit_can_be_the_default_of_a_setting() -> None:
    real = ReminderSettings(), ReminderQuery("shop", "Cart")
    with use_limits({"host.common.limits.ReminderSettings.page": 2, "host.stores.base.ReminderQuery.limit": 3}):
        assert (ReminderSettings().page, ReminderSettings(page=7).page, ReminderQuery("shop", "Cart").limit) == (
            2,
            7,
            3,
        )
        assert read_limit("host.common.limits.ReminderSettings.page") == 2
    assert (ReminderSettings(), ReminderQuery("shop", "Cart")) == real


@pytest.mark.slow
@pytest.mark.parametrize("search", ["clocks", "proposals", "etcd"])
def test_walk_passes_under_small_limits(search: str) -> None:
    for seed in range(8):
        with use_limits(draw_limits(search, seed)):
            WALKS[search](seed)


def case(bug: str, search: str, title: str) -> object:
    """`make properties BUG=` takes the name of the search from the id."""
    return pytest.param(bug, search, title, id=f"{bug}-{search}", marks=pytest.mark.catches(bug))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bug", "search", "title"),
    [
        case("second_clock_step_inherits_trust", "clocks", "Idempotent calls take effect once"),
        case("etcd_doubts_only_after_rejections", "etcd", "Membership is CP"),
        case("types_with_one_table_share_grants", "handoff", "One owner"),
    ],
)
def test_search_finds_the_bug_under_its_guarantee(bug: str, search: str, title: str) -> None:
    with inject_bug(BUGS[bug]):
        failure = next(filter(None, (run_walks(search, seed).failure for seed in range(8))), "")
    rule = failure.partition(":")[0]
    assert (LEMMAS[rule].proof.theorem if rule in LEMMAS else rule) in BUGS[bug].properties
    assert getattr(find_guarantee(search, rule), "title", None) == title
