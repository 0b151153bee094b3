"""A campaign's effort is compared with the baseline on the same seeds."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from attrs import evolve
from click.testing import CliRunner

from harness.simulation import __main__ as command
from harness.simulation.campaign import run_seed
from harness.simulation.effort import FAULTS_MIN, RETRIED


def test_only_the_seeds_of_the_baseline_are_compared(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command, "BASELINE", Path(shutil.copy(command.BASELINE, tmp_path)))
    monkeypatch.setattr("subprocess.check_output", lambda *_, **__: "0123abcd")  # the copy is outside the repository
    template = run_seed(1)

    def run_campaign(retries: dict[int, int], *options: str) -> tuple[int, str]:
        """Run the command on results with the given retries per fault, by seed."""
        results = [
            evolve(template, seed=seed, efforts=[("kill_host", {RETRIED: count})] * FAULTS_MIN)
            for seed, count in retries.items()
        ]
        monkeypatch.setattr(command, "run_seeds", lambda *_, **__: iter(results))
        arguments = ["--seeds", f"{min(retries)}-{max(retries)}", *options]
        ended = CliRunner().invoke(command.main, arguments, catch_exceptions=False)
        return ended.exit_code, ended.output

    run_campaign({1: 10}, "--update-baseline")
    code, output = run_campaign({1: 10, 2: 500, 3: 500})
    assert (code, "0 of 1 medians" in output) == (0, True)
    code, output = run_campaign({1: 500, 2: 10, 3: 10})
    assert (code, "1 of 1 medians" in output) == (1, True)
    code, output = run_campaign({2: 500, 3: 500})
    assert (code, "effort: not compared" in output) == (0, True)
