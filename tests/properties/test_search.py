"""Tests what `make properties` reports about a search."""

import re
from itertools import islice

import pytest
from click.testing import CliRunner
from hypothesis import assume, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from harness.checkers.violation import PropertyViolation
from harness.cluster.processes import REPOSITORY
from tests.properties.__main__ import main
from tests.properties.races.walk import MACHINES as RACES
from tests.properties.races.walk import walk_races
from tests.properties.search import NAMES, WALK_CPU_S, plan_batches, run_batch
from tests.properties.verdict import GUARANTEES, format_verdict, get_default_rule
from tests.support.violations import name_violation


def test_counting_continues_after_a_failed_assumption() -> None:
    class Machine(RuleBasedStateMachine):
        @rule(number=st.integers())
        def reject_zero(self, number: int) -> None:
            assume(number)  # Hypothesis tries zero first

    Machine.TestCase.settings = settings(stateful_step_count=2)
    batch = run_batch(Machine, 1, print, examples=10)
    assert not batch.failure
    assert batch.counts["examples"] >= 10


def test_handoff_walk_runs_first_and_until_its_cpu_time_is_used() -> None:
    cpu_s, planned = {"handoff": 0.0, "cluster": 1000}, []
    for name, seed in plan_batches(["cluster", "handoff"], 7, None, cpu_s):
        planned.append((name, seed))
        cpu_s["handoff"] += 0.4 * WALK_CPU_S["handoff"]
    assert planned == [("handoff", 7), ("handoff", 8), ("handoff", 9), ("cluster", 7)]


def test_searches_take_turns_until_the_given_time_is_up() -> None:
    assert list(plan_batches(["cluster", "races"], 7, 0, {})) == [("cluster", 7), ("races", 7)]
    assert list(islice(plan_batches(["cluster", "races"], 7, 10**9, {}), 2, 4)) == [("cluster", 8), ("races", 8)]


def test_verdict_has_a_line_for_each_guarantee_of_the_guide() -> None:
    *titles, _limits = re.findall(r"^## (.*)", (REPOSITORY / "spec/guide/guarantees.md").read_text(), re.MULTILINE)
    assert [each.title for each in GUARANTEES] == titles
    assert {name for each in GUARANTEES for name in each.searches} == set(NAMES)


def test_verdict_blames_the_guarantee_of_the_rule_and_says_what_was_not_searched() -> None:
    lines = [" ".join(each.split()) for each in format_verdict({"turns": 9}, ("turns", "CallsApplyOnce")).splitlines()]
    assert "Idempotent calls take effect once VIOLATED: CallsApplyOnce, found by turns" in lines
    assert "One owner not searched" in lines
    assert any(each.startswith("Turns are atomic held in 9 examples") for each in lines)


@pytest.mark.parametrize(
    ("error", "named"),
    [(AssertionError(), "TableAgreement"), (KeyError(), "NoUnexpectedErrors"), (PropertyViolation("Own", ""), "Own")],
)
def test_every_failure_names_a_rule(error: Exception, named: str) -> None:
    assert name_violation(error, get_default_rule("watches")).name == named


def test_store_is_refused_for_a_search_that_has_its_own() -> None:
    result = CliRunner().invoke(main, ["raft", "--db", "sqlite"])
    assert result.exit_code == 2
    assert "raft cannot use another store" in result.output


@pytest.mark.slow
@pytest.mark.usefixtures("transcripts")
def test_command_ends_with_the_verdict_on_a_seeded_bug() -> None:
    options = ["--bug", "receipts_are_not_looked_up", "--db", "sqlite", "--seed", "0", "--jobs", "1"]
    result = CliRunner().invoke(main, ["receipts", *options])
    assert result.exit_code == 0, result.output
    assert "DB=sqlite" in result.output
    assert re.search(r"Idempotent calls take effect once +VIOLATED: \w+, found by receipts", result.output)


@pytest.mark.slow
def test_races_search_plays_every_machine() -> None:
    played = {name for seed in range(len(RACES)) for name in walk_races(seed)}
    tests = "".join(path.read_text() for path in (REPOSITORY / "tests/properties/races").glob("test_*.py"))
    assert played == set(re.findall(r"make_race_test\((\w+)", tests))
