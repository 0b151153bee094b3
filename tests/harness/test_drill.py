"""Tests that a drill fails if doctor misses a fault, or reports the wrong process or cause."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from harness.runbooks.drill.__main__ import find_mistakes, main
from harness.runbooks.drill.faults import FAULTS

SLOW = "1. The disk of replica replica-2\n   is slow.\n   -> Move it.\n"
CLOCK = "2. The clock of host h1 is 3,600 s ahead.\n   -> Set it.\n"


@pytest.mark.parametrize(
    ("doctor", "victim", "mistakes"),
    [
        (SLOW, "replica-2", 0),
        ("Nothing is wrong.\n", "replica-2", 1),
        (SLOW, "replica-1", 2),
        (SLOW + CLOCK, "replica-2", 1),
    ],
)
def test_findings_are_compared_with_the_faults(doctor: str, victim: str, mistakes: int) -> None:
    assert len(find_mistakes(doctor, [(FAULTS["disk-slow"], victim)], {})) == mistakes


def test_a_drill_refuses_to_fill_a_disk_without_root(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.getuid", lambda: 1000)
    result = CliRunner().invoke(main, ["disk-full"])
    assert result.exit_code == 2
    assert "disk-full needs root" in result.output
