"""Tests the types of the commands' options."""

import click
import pytest

from callboard.cli.types import DurationMs


def test_durations_have_lower_and_upper_limits() -> None:
    duration = DurationMs("10ms", "1s")
    assert [duration.convert(each, None, None) for each in ("10ms", "1s")] == [10, 1000]
    for wrong in ("9ms", "1001ms"):
        with pytest.raises(click.BadParameter, match="out of range: 10ms to 1s"):
            duration.convert(wrong, None, None)
