"""Tests that warnings about a persistent failure start after a delay and repeat once a minute."""

import pytest

from callboard.server import failing_work
from callboard.server.failing_work import FailingWork
from callboard.testing.virtual_time import advance
from callboard.util import log_throttle
from callboard.util.log_throttle import LogThrottle, RejectionThrottle


def test_warnings_are_delayed_then_repeat_each_minute() -> None:
    problem = LogThrottle(after_s=2)
    assert [second for second in range(130) if problem.record_failure(second)] == [2, 62, 122]


def test_a_success_or_a_long_pause_resets_the_throttle() -> None:
    problem = LogThrottle(after_s=2)
    assert not problem.record_failure(0)
    assert not problem.record_success(), "a recovery was reported without an earlier warning"
    assert not problem.record_failure(3)
    assert not problem.record_failure(100), "97 s without attempts did not reset the throttle"
    assert problem.record_failure(102)
    assert problem.record_success()
    assert not problem.record_success(), "the recovery was reported twice"


def test_a_permanent_failure_is_logged_immediately() -> None:
    problem = LogThrottle(after_s=2)
    assert problem.record_failure(0, passing=False)
    assert not problem.record_failure(1, passing=False)


@pytest.mark.virtual_time
async def test_log_throttle_memory_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (log_throttle, failing_work):
        monkeypatch.setattr(module, "REJECTIONS_KEPT", 2)
    rejections, work = RejectionThrottle(), FailingWork()
    logged = [rejections.is_due(caller, "", now_s) for now_s, caller in enumerate("ababcba")]
    assert logged == [True, True, False, False, True, False, True]
    for name in "aabbcc":
        work.record_failure(name, "no", passing=False)
        await advance(10)
    assert work.list_persistent() == ["b: no", "c: no"]
