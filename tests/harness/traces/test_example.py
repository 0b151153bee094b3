"""Tests the trace validation example that the guide describes."""

from pathlib import Path

import pytest

from harness.traces import example


@pytest.mark.slow
def test_the_trace_is_accepted_only_if_the_former_owner_stops(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    example.main(tmp_path)
    *_, recorded, edited = capsys.readouterr().out.splitlines()
    assert recorded == "Recorded trace: accepted"
    assert edited.startswith('Without the first stop: rejected at [is |-> "serves"')
