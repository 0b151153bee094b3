"""The whole fault suite once, in small: real replicas, hosts and links, a few faults, all checkers."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.checkers.verdict import Verdict
from harness.faults.runner import RunReport, run
from harness.faults.scenarios import on
from harness.faults.schedules import Schedule

FAULTS = (
    on("network", "partition", "leader", 0.2, 3, style="black_hole"),
    on("hosts", "pause", "h1", 0.2, 4),
    on("replicas", "kill", "leader", 4, 1),
)


@pytest.mark.process
async def test_a_run_with_three_faults(tmp_path: Path) -> None:
    report = await run(tmp_path, Schedule("smoke", 1, 5, FAULTS), lambda _: None)
    assert report.problems == []
    assert {result.verdict for result in report.results} == {Verdict.VALID}
    assert len([fault for fault in report.history.faults if fault.effect]) == len(FAULTS)
    assert RunReport.from_directory(tmp_path) == report, "what a run has left can be checked again"
