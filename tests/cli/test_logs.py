"""Tests the format of the commands' logs."""

from __future__ import annotations

from callboard.cli import logs


def test_the_log_accepts_non_string_fields() -> None:
    assert logs._escape_control_characters(None, "info", {"event": "e", "count": 3}) == {"event": "e", "count": 3}
