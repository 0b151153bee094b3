"""Runs the machines in this directory, and checks that each catches its seeded bug."""

import pytest
from hypothesis.stateful import run_state_machine_as_test

from tests.properties.optimizations.machines import MACHINES
from tests.support.machines import assert_finds

pytestmark = pytest.mark.slow


@pytest.mark.hypothesis  # automatic only for `given` and `TestCase`
@pytest.mark.parametrize("name", MACHINES)
def test_matches_plain_version(name: str) -> None:
    run_state_machine_as_test(MACHINES[name])


def case(name: str, bug: str, message: str) -> object:
    return pytest.param(name, bug, message, id=name, marks=pytest.mark.catches(bug))


@pytest.mark.parametrize(
    ("name", "bug", "message"),
    [
        case("saves", "only_appended_items_are_checked", "round trip"),
        case("reports", "report_parts_apply_early", "leader"),
        case("releases", "raised_fence_keeps_cached_grants", "grants"),
        case("timeouts", "timer_compaction_breaks_heap", "other times"),
        case("ticks", "tick_timer_keeps_later_deadline", "missed"),
        case("reminders", "earlier_reminder_keeps_timer", "is due"),
        case("liveness", "renewal_keeps_place_in_queue", "silent"),
        case("watches", "diff_reads_only_first_chunk", "router"),
        pytest.param(
            "watches", "unwatched_feed_goes_stale", "router", marks=pytest.mark.catches("unwatched_feed_goes_stale")
        ),
    ],
)
def test_seeded_bug_is_found(name: str, bug: str, message: str) -> None:
    assert_finds(MACHINES[name], bug, message)
