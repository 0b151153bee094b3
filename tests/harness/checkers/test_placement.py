"""Tests the convergence checker, the measurement of duplicate owners, and the chart of table versions."""

from typing import Any

import pytest

from harness.checkers.history import History, Note
from harness.checkers.placement import check_convergence, measure_duplicates
from harness.checkers.verdict import Verdict
from harness.faults.report.versions import plot_versions
from harness.faults.report.view import View
from tests.support.histories import MS, history, note


def held(process: str, at_ms: int, version: int, owners: str = "new", serves: tuple[int, ...] = ()) -> Note:
    return note("placement", at_ms, process=process, version=version, owners=owners, serves=serves)


def newest(at_ms: int, since_ms: int, **changes: Any) -> Note:
    table = {"version": 2, "owners": "new", "owned": {"h1": [1]}, "processes": ["h1", "router"], "initial_version": 1}
    bounds = {"after": "the heal", "since_ns": since_ms * MS, "within_ms": 600, "hold_ms": 0}
    return note("newest", at_ms, **table | bounds | changes)


def healed(*samples: Note, **changes: Any) -> History:
    end = newest(900, 100, **changes)
    return history(
        note("phase", phase="during"), held("h1", 50, 2, serves=(1,)), *samples, end, note("phase", 900, phase="after")
    )


@pytest.mark.parametrize(
    ("samples", "took_ms"),
    [
        ([held("router", 60, 2), held("dead", 0, 1), held("router", 950, 3)], 0),
        ([held("router", 0, 1), held("router", 300, 2), held("router", 500, 2)], 200),
        ([held("router", 60, 2), held("h1", 200, 2), held("h1", 400, 2, serves=(1,))], 300),
        ([held("router", 60, 2), held("router", 300, 2, "locked"), held("router", 500, 2)], 400),
    ],
)
def test_convergence_time_is_set_by_slowest_process(samples: list[Note], took_ms: int) -> None:
    result = check_convergence(healed(*samples))
    assert (result.verdict, result.stats["took_ms"]) == (Verdict.VALID, took_ms)


@pytest.mark.parametrize(
    ("run", "complaint"),
    [
        (healed(), "router holds no table"),
        (healed(held("router", 0, 1), held("router", 950, 2)), "router holds version 1; the newest is 2"),
        (healed(held("router", 60, 2), version=3), "h1 holds version 2; the newest is 3"),
        (healed(held("router", 60, 2, "old")), "disagrees with the leader on owners"),
        (healed(held("router", 800, 2)), "it took 0.7 s"),
        (healed(held("router", 60, 2), held("h1", 60, 2, serves=(1, 2))), "serves 1 sampled ids of other hosts"),
        (healed(held("router", 60, 2), held("h1", 60, 2)), "does not serve 1 of its sampled ids"),
        (healed(version=None), "no leader had a table"),
    ],
)
def test_diverging_placement_tables_are_detected(run: History, complaint: str) -> None:
    result = check_convergence(run)
    assert result.verdict is Verdict.INVALID
    assert complaint in " ".join(result.explanation)


@pytest.mark.parametrize(
    ("later", "complaint"),
    [
        ([held("router", 1100, 3), newest(1600, 1000, version=3, after="a join")], "of a join   h1 holds version 2"),
        ([held("router", 1100, 0), newest(1600, 1000)], "router holds version 0"),
        ([held("router", 1100, 0), held("router", 1500, 2), newest(1600, 1000, hold_ms=200)], "lasted 0.2 s"),
    ],
    ids=["missed update", "relapse", "flapping"],
)
def test_stale_table_after_convergence_is_a_violation(later: list[Note], complaint: str) -> None:
    result = check_convergence(history(*healed(held("router", 60, 2)).notes, *later))
    assert result.verdict is Verdict.INVALID
    assert complaint in " ".join(result.explanation)


def test_convergence_is_marked_not_exercised_if_table_never_changes() -> None:
    assert check_convergence(healed(held("router", 0, 2), initial_version=2)).verdict is Verdict.NOT_EXERCISED


def test_duplicates_count_only_while_both_owners_run() -> None:
    successor = [held("h2", at_ms, 2, serves=(1, 2, 3)) for at_ms in range(1100, 5000, 200)]
    stale = [held("h1", at_ms, 1, serves=(0, 1, 2)) for at_ms in range(0, 3001, 200)]
    assert measure_duplicates(history(*successor, *stale)) == (2, 1.9)
    assert measure_duplicates(history(*successor, *stale[:4], stale[-1])) == (0, 0), "h1 was frozen"


def test_chart_marks_stale_processes() -> None:
    chart = plot_versions(View(healed(held("router", 0, 1))))
    assert "router: version 1 (behind)" in chart
    assert "h1: version 2 (newest)" in chart
    assert "h1: version 2 (behind)" not in chart
