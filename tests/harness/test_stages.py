"""`make test` runs the stages of a round at once, and its samples together have all tests."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from harness.tools import stages
from harness.tools.stages import Stage
from tests.samples import SHARES, sample
from tests.seeded_bugs.finders import missed
from tests.simulation.test_seeded_bugs import SAMPLED


def test_stages_run_at_once_and_print_in_order_and_a_failure_ends_the_rounds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def stage(name: str, script: str) -> Stage:
        return Stage(name, "", 60, (("sh", "-c", f"cd {tmp_path}; {script}"),))

    first = stage("first", "until [ -e printed ]; do sleep 0.01; done; echo one")
    second = stage("second", "echo 2 passed, 1 failed; touch printed; exit 3")
    monkeypatch.setattr(stages, "rounds", lambda: [[first, second], [stage("third", "touch ran")]])
    assert stages.main([]) == 1
    printed = capsys.readouterr().out
    assert "=== first: \none\n\n=== second: \n2 passed, 1 failed\nstage second: exit code 3" in printed
    assert printed.endswith("\n2 passed, 1 failed\n")
    assert not (tmp_path / "ran").exists()


def test_each_item_is_in_one_sample_and_plain_pytest_has_all() -> None:
    def chosen(number: int | None) -> list[int]:
        return list(sample(range(10), Mock(getoption=Mock(return_value=number))))

    assert sorted(item for number in range(7, 7 + SHARES) for item in chosen(number)) == chosen(None) == [*range(10)]


def test_the_record_fails_if_the_scenario_of_a_sampled_bug_misses_it() -> None:
    assert all(missed(bug, {"scenarios": "no (1 scenario)"}) for bug in SAMPLED)
