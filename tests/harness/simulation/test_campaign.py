"""Tests what a campaign stores and prints."""

import pytest
from attrs import evolve

from harness.checkers import linearizability
from harness.simulation.campaign import Totals
from harness.simulation.checkers import history
from harness.simulation.goals import Goal
from harness.simulation.run import Result, run_plan
from tests.support.plans import SMALL


def test_coverage_goals_that_no_run_reached_are_reported() -> None:
    summary = Totals(
        results=[Result(7, rare={Goal.TWIN.value: 5}), Result(8, "TurnBased", "two concurrently")]
    ).summary()
    assert Goal.TWIN not in summary["never met"]
    assert Goal.REJOINED in summary["never met"]


@pytest.mark.slow
def test_undecided_linearizability_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    plan = evolve(SMALL, duration_ms=1000, workloads=())
    monkeypatch.setattr(history, "SEARCH_S", float("inf"))
    decided = run_plan(plan)
    monkeypatch.setattr(history, "SEARCH_S", -1)
    monkeypatch.setattr(linearizability, "STEPS_PER_TURN", 1)
    assert Totals(embedded=False, results=[decided, run_plan(plan)]).summary()["undecided seeds"] == [1]
