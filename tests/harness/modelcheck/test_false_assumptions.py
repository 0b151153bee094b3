"""Tests that tla/check reports a false assumption as a finding about the module, and not as an error of TLC."""

from pathlib import Path

import pytest

from tests.support.tla_check import check


@pytest.mark.slow
def test_false_assumption_is_named(tmp_path: Path) -> None:
    (tmp_path / "Facts.tla").write_text("---- MODULE Facts ----\nASSUME TRUE\nASSUME FALSE\n====\n")
    (tmp_path / "Facts.cfg").touch()
    done = check(tmp_path, "Facts.tla")
    assert done.returncode != 0
    assert "Result: The ASSUME on line 3 of module Facts is false." in done.stdout
