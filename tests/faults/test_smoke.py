"""A short end-to-end fault run with real replicas, hosts and links, and all checkers."""

import signal
from pathlib import Path

import psutil
import pytest
from attrs import evolve

from harness.checkers.verdict import Verdict
from harness.faults import links
from harness.faults.runner import RunReport, run
from harness.faults.scenarios import on
from harness.faults.schedules import Schedule
from harness.faults.service.scenarios import THREE_LANGUAGES, then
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


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.parametrize(("number", "failure"), [(signal.SIGKILL, "died"), (signal.SIGSTOP, "did not respond")])
async def test_run_stops_without_a_verdict_if_toxiproxy_fails(
    number: signal.Signals, failure: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def break_toxiproxy(progress: str) -> None:
        if progress == "running without faults":
            monkeypatch.setattr(links, "PROBE_TIMEOUT_S", 1)
            (proxy,) = (each for each in psutil.Process().children() if "toxiproxy" in each.name())
            proxy.send_signal(number)

    report = await run(tmp_path, Schedule("proxy", 1, 3600, (), replicas=1, hosts=1), break_toxiproxy)
    (problem,) = report.problems
    assert f"toxiproxy {failure}" in problem
    assert {result.verdict for result in report.results} == {Verdict.NOT_EXERCISED}
    assert RunReport.from_directory(tmp_path) == report


@pytest.mark.slow
@pytest.mark.process
async def test_counters_in_three_languages_serve_one_namespace_through_faults(tmp_path: Path) -> None:
    """A short form of the scenario, with one replica. `make faults ONLY=three-languages` runs all of it."""
    moves = then("move", "a3", 0, hold_ms=1500), then("handoff", "a2", 0)
    faults = (*moves, then("polls", "s3", 3, mode="black_hole"), then("pause", "s1", 4.5))
    report = await run(tmp_path, evolve(THREE_LANGUAGES, replicas=1, faults=faults, settle_s=300), lambda _: None)
    assert report.problems == []
    assert report.results[0].stats["slow_probes"]
    assert RunReport.from_directory(tmp_path) == report
