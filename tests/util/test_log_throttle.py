"""Tests that warnings about a persistent failure start after a delay and repeat once a minute."""

from __future__ import annotations

from callboard.util.log_throttle import LogThrottle


def test_the_first_warning_waits_and_the_next_come_once_a_minute() -> None:
    problem = LogThrottle(after_s=2)
    assert [second for second in range(130) if problem.record_failure(second)] == [2, 62, 122]


def test_a_success_or_a_long_pause_resets_the_throttle() -> None:
    problem = LogThrottle(after_s=2)
    assert not problem.record_failure(0)
    assert not problem.record_success(), "nobody was warned"
    assert not problem.record_failure(3)
    assert not problem.record_failure(100), "nobody tried for 97 s"
    assert problem.record_failure(102)
    assert problem.record_success()
    assert not problem.record_success(), "the end was logged"


def test_a_permanent_failure_is_logged_immediately() -> None:
    problem = LogThrottle(after_s=2)
    assert problem.record_failure(0, passing=False)
    assert not problem.record_failure(1, passing=False)
