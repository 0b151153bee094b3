"""Warnings about something that goes on failing are due after a while, and then once a minute."""

from __future__ import annotations

from callboard.util.log_throttle import LastingTrouble


def test_the_first_warning_waits_and_the_next_come_once_a_minute() -> None:
    trouble = LastingTrouble(after_s=2)
    assert [second for second in range(130) if trouble.failed(second)] == [2, 62, 122]


def test_a_success_or_a_long_pause_begins_anew() -> None:
    trouble = LastingTrouble(after_s=2)
    assert not trouble.failed(0)
    assert not trouble.succeeded(), "nobody was warned"
    assert not trouble.failed(3)
    assert not trouble.failed(100), "nobody tried for 97 s"
    assert trouble.failed(102)
    assert trouble.succeeded()
    assert not trouble.succeeded(), "the end was logged"


def test_what_does_not_pass_by_itself_is_due_at_once() -> None:
    trouble = LastingTrouble(after_s=2)
    assert trouble.failed(0, passing=False)
    assert not trouble.failed(1, passing=False)
