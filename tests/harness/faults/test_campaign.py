"""Tests the options and summaries of fault campaigns."""

import argparse
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from callboard.core.state.versions import Policy
from harness.cluster.processes import PortLease
from harness.faults import pytest_plugin
from harness.faults.__main__ import main
from harness.faults.campaign import describe_campaign, explain_failure, is_out_of_time, parse_seeds, select_schedules
from harness.faults.generator import COVERING_SEEDS, DURATION_S, draw
from harness.faults.runner import SCHEDULE, RunReport
from harness.faults.schedules import Schedule
from harness.faults.schedules import save as save_schedule
from tests.harness.faults.saved_runs import write_run


def test_seeds_are_given_as_ranges() -> None:
    found = {text: parse_seeds(text, 6.5 * DURATION_S) for text in ("", "7", "1-65", "7-")}
    assert found == {"": range(0), "7": range(7, 8), "1-65": range(1, 66), "7-": range(7, 14)}


@pytest.mark.parametrize(
    ("changes", "complaint"),
    [
        ({"fault_time": "soon"}, "soon"),
        ({"fault_seeds": "1-"}, "has no end"),
        ({"fault_seeds": "9-3"}, "has no seed"),
        ({"fault_seeds": "few"}, "'few' must look like"),
        ({"fault_schedule": ["missing.json"]}, "missing.json is not a schedule"),
    ],
)
def test_bad_options_are_reported(changes: dict[str, Any], complaint: str, pytestconfig: pytest.Config) -> None:
    with pytest.raises(ValueError, match=complaint):
        select_schedules(argparse.Namespace(**{**vars(pytestconfig.option), **changes}))


def test_two_schedules_of_one_name_are_rejected(tmp_path: Path) -> None:
    paths = [tmp_path / "a.json", tmp_path / "b.json"]
    for path in paths:
        save_schedule(draw(1), path)
    with pytest.raises(ValueError, match="two schedules have the name 'seed-1-etcd-eventual-postgres'"):
        select_schedules(argparse.Namespace(fault_schedule=paths))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_shortest_campaign_covers_all_backends(seed: int, tmp_path: Path) -> None:
    write_run(tmp_path / "earlier", stale=False)
    results = RunReport.from_directory(tmp_path / "earlier").write()
    (tmp_path / "earlier" / "results.json").write_text(json.dumps(results | {"stats": {"live_s": 2}}))
    options = argparse.Namespace(fault_schedule=[], fault_seeds=f"{seed}-", fault_time="1s")
    runs = [each for each in select_schedules(options) if not is_out_of_time(each, tmp_path, options)]
    assert len({(each.policy, each.store) for each in runs}) == len(runs) == COVERING_SEEDS
    assert {each.policy for each in runs} == set(Policy)
    assert {each.engine for each in runs} == {"pysyncobj", "etcd"}


def test_campaign_reports_recovery_times() -> None:
    *_, measured, empty = describe_campaign({"recovery_s": {"failover": [*range(1, 21)], "convergence": []}})
    assert (measured.split(), empty.split()) == (
        ["failover", "20", "1.0", "10.5", "18.0", "20.0"],
        ["convergence", "0"],
    )


@pytest.mark.slow
def test_seeded_bug_counts_as_caught_if_the_last_run_finds_it(tmp_path: Path) -> None:
    for seed, exit_code in ((1, 1), (2, 0)):
        write_run(run := tmp_path / f"run-{seed}", stale=seed == 2)
        save_schedule(Schedule("stale", seed, 9.0, (), expect=("single_activation",)), run / SCHEDULE)
        assert main([str(tmp_path)]) == exit_code


def make_config(directory: Path, **options: str) -> Any:
    usual: dict[str, Any] = {"fault_dir": ".", "fault_seeds": "", "fault_time": None, "fault_schedule": []}
    usual |= dict.fromkeys(("fault_app", "fault_service", "fault_shards", "fault_ports"))
    return SimpleNamespace(rootpath=directory, option=SimpleNamespace(**usual | options))


@pytest.mark.parametrize("name", ["seeds", "time", "schedule", "app", "service"])
def test_fault_options_require_live_marker(tmp_path: Path, name: str, pytestconfig: pytest.Config) -> None:
    usual = pytestconfig.getini("addopts")
    pytest_plugin.pytest_configure(make_config(tmp_path, markexpr="live", **{f"fault_{name}": "1"}))
    for markexpr in ("control", usual[usual.index("-m") + 1]):
        with pytest.raises(pytest.UsageError, match=f"--fault-{name} needs -m live"):
            pytest_plugin.pytest_configure(make_config(tmp_path, markexpr=markexpr, **{f"fault_{name}": "1"}))


def test_the_range_of_ports_is_checked_and_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PortLease, "candidates", PortLease.candidates)
    for ports in ("24000", "24000-24098", "80-8080", "65000-65536"):
        with pytest.raises(pytest.UsageError, match="must be 100 or more ports"):
            pytest_plugin.pytest_configure(make_config(tmp_path, markexpr="live", fault_ports=ports))
    pytest_plugin.pytest_configure(make_config(tmp_path, markexpr="live", fault_ports="24000-24099"))
    lease = PortLease(20)
    lease.release()
    assert set(lease.ports) <= set(range(24_000, 24_100))


@pytest.mark.parametrize("earlier", ["earlier", "controls/stale/run-1"])
def test_directory_with_earlier_runs_is_rejected(tmp_path: Path, earlier: str) -> None:
    config = make_config(tmp_path)
    pytest_plugin.pytest_configure(config)
    write_run(tmp_path / earlier, stale=False)
    with pytest.raises(pytest.UsageError, match="has earlier runs"):
        pytest_plugin.pytest_configure(config)


def test_failed_start_is_explained_in_the_first_output_line(tmp_path: Path) -> None:
    first, where, again = explain_failure(tmp_path, {"problems": ["r1 does not run"], "results": []}).splitlines()
    assert first == "r1 does not run"
    assert str(tmp_path) in where
    assert again.endswith(SCHEDULE)
