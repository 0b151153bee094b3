"""A short end-to-end fault run with real replicas, hosts and links, and all checkers."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.checkers.verdict import Verdict
from harness.faults.runner import RunReport, run
from harness.faults.scenarios import on
from harness.faults.schedules import Schedule
from harness.faults.verdicts import HEADLINE

FAULTS = (
    on("network", "partition", "leader", 0.2, 5, style="black_hole"),
    on("hosts", "pause", "h1", 0.2, 4),
    on("replicas", "kill", "leader", 8, 1),
    on("hosts", "kill", "h2", 6, 1),  # changes the table, however long the election takes
)


@pytest.mark.process
async def test_run_with_four_faults_passes_the_checkers(tmp_path: Path) -> None:
    report = await run(tmp_path, Schedule("smoke", 1, 9, FAULTS, require=HEADLINE), lambda _: None)
    assert report.problems == []
    optional = {"failover", "porcupine"}  # these need a long fault and Go; `problems` covers their failures
    assert {result.verdict for result in report.results if result.checker not in optional} == {Verdict.VALID}
    assert len([fault for fault in report.history.faults if fault.effect]) == len(FAULTS)
    assert RunReport.from_directory(tmp_path) == report, "rechecking the saved run gave a different report"
