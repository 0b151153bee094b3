"""Tests the server's logging, also in a process that has not configured structlog."""

import asyncio
from unittest.mock import Mock

import pytest
import structlog
from structlog.testing import capture_logs

from callboard.server.failing_work import FailingWork
from callboard.server.logs import BatchedLog, get_logger


def test_log_messages_contain_no_timestamp_or_level(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(structlog, "is_configured", lambda: False)  # an earlier test may have configured it
    log, error = get_logger("callboard.server.some"), ValueError("five")
    log.warning("a host is gone", host="h1", slots=3)
    log.error("it failed", exc_info=error)
    assert caplog.messages == ["a host is gone: host='h1' slots=3", "it failed"]
    assert "ValueError: five" in caplog.text


@pytest.mark.virtual_time
async def test_repeated_log_messages_are_throttled_and_aggregated() -> None:
    failing, logger = FailingWork(), Mock()
    gathered = BatchedLog(logger)
    with capture_logs():
        for _ in range(3):
            for work in ("one", "two"):
                failing.record_failure(work, "too large", passing=False)
                gathered.info("closed", host=work)
            await asyncio.sleep(0.3)
        await asyncio.sleep(0.2)
    logger.info.assert_called_once_with("closed", times=6, host="two")
    assert len(failing._throttles) == 2
