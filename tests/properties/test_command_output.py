"""Tests that the output of `make properties` fits a terminal and helps with a typo."""

from click.testing import CliRunner

from tests.properties.__main__ import main
from tests.properties.search import NAMES
from tests.properties.verdict import format_verdict


def test_verdict_fits_80_columns() -> None:
    verdict = format_verdict(dict.fromkeys(NAMES, 1_000_000), ("savepoints", "RefusedTurnsLeaveNothing"))
    assert max(map(len, verdict.splitlines())) <= 80
    assert "make bench ONLY=overload" in verdict


def test_misspelled_bug_gets_the_closest_name() -> None:
    result = CliRunner().invoke(main, ["--bug", "sweep_trusts_last_row"])
    assert result.exit_code == 2
    assert "Try:\n  sweep_trusts_the_last_row\n" in result.output
