"""Tests what `make properties` reports about a search."""

from hypothesis import assume, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from tests.properties.search import NAMES, plan_searches, run_batch


def test_counting_continues_after_a_failed_assumption() -> None:
    class Machine(RuleBasedStateMachine):
        @rule(number=st.integers())
        def reject_zero(self, number: int) -> None:
            assume(number)  # Hypothesis tries zero first

    Machine.TestCase.settings = settings(stateful_step_count=2)
    batch = run_batch(Machine, 1, print, examples=10)
    assert not batch.failure
    assert batch.counts["examples"] >= 10


def test_handoff_walk_runs_first_and_for_a_minute_unless_a_time_is_given() -> None:
    assert plan_searches(["cluster", "handoff"], None) == [(["handoff"], 60_000), (["cluster"], 0)]
    assert plan_searches(["handoff"], None) == [(["handoff"], 60_000)]
    assert plan_searches(["cluster"], None) == [(["cluster"], 0)]
    assert plan_searches(["cluster", "handoff"], 5000) == [(["cluster", "handoff"], 5000)]


def test_both_engines_are_searched_by_default() -> None:
    assert [names for names, _ in plan_searches(NAMES, None)[1:4]] == [["raft"], ["raft-steps"], ["etcd"]]
