"""Tests the server's logging in a process that has not configured structlog, such as an application's test."""

from __future__ import annotations

import pytest
import structlog

from callboard.server.logs import get_logger


def test_time_and_level_are_left_to_the_handler(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(structlog, "is_configured", lambda: False)  # an earlier test may have configured it
    log, error = get_logger("callboard.server.some"), ValueError("five")
    log.warning("a host is gone", host="h1", slots=3)
    log.error("it failed", exc_info=error)
    assert caplog.messages == ["a host is gone: host='h1' slots=3", "it failed"]
    assert "ValueError: five" in caplog.text
