"""Tests cron schedules, including daylight saving transitions."""

import re
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest

from callboard.host.runtime.reminders.cron import compute_next_time_ms


def parse_ms(text: str) -> int:
    return round(datetime.fromisoformat(text).timestamp() * 1000)


def list_due_times(schedule: str, after: str, count: int) -> list[str]:
    """Return the next `count` due times in UTC. Each is computed from the previous one, as on a host."""
    found, now_ms = [], parse_ms(after)
    for _ in range(count):
        now_ms = compute_next_time_ms(schedule, now_ms)
        found.append(f"{datetime.fromtimestamp(now_ms / 1000, UTC):%d %H:%M}")
    return found


@pytest.mark.parametrize(
    ("schedule", "after", "expected"),
    [
        ("0 9 * * MON-FRI Europe/Berlin", "2026-03-27T12:00Z", ["30 07:00", "31 07:00"]),
        ("30 2 * * * Europe/Berlin", "2026-03-28T12:00Z", ["29 01:00", "30 00:30"]),  # 02:30 is skipped
        ("30 2 * * * Europe/Berlin", "2026-10-24T12:00Z", ["25 00:30", "26 01:30"]),  # 02:30 occurs twice
        ("30 2 * * * Europe/Berlin", "2026-10-25T01:10Z", ["26 01:30"]),  # between the two occurrences
        ("0 * * * * Europe/Berlin", "2026-10-24T23:30Z", ["25 00:00", "25 01:00", "25 02:00"]),
        ("0 0 29 2 * UTC", "2026-01-01T00:00Z", ["29 00:00"]),
        (" 0\t9  * * *\tUTC \r", "2026-01-01T00:00Z", ["01 09:00"]),
        ("@daily Europe/Berlin", "2026-01-01T00:00Z", ["01 23:00", "02 23:00"]),
        ("@weekly UTC", "2026-01-01T00:00Z", ["04 00:00", "11 00:00"]),
    ],
)
def test_schedules_follow_the_wall_clock(schedule: str, after: str, expected: list[str]) -> None:
    assert list_due_times(schedule, after, len(expected)) == expected


@pytest.mark.parametrize(
    ("schedule", "text"),
    [
        ("0 9 * * MON-FRI", "'MON-FRI' is not a time zone; use five fields and a zone"),
        ("0 9 * * * Europe", "'Europe' is not a time zone"),
        ("0 0 9 * * * UTC", "6 fields before the time zone, not 5"),
        ("61 9 * * * UTC", "Bad minute"),
        ("@daily", "a time zone is missing"),
        ("@reboot UTC", "'@reboot' is not one of @hourly, "),
        (" ", "'' is not a time zone"),
    ],
)
def test_invalid_schedules_are_reported(schedule: str, text: str) -> None:
    with pytest.raises(ValueError, match=f"^schedule '{re.escape(schedule)}': {text}"):
        compute_next_time_ms(schedule, 0)


@pytest.mark.parametrize(
    ("zone", "day"),
    [
        ("Australia/Lord_Howe", "2024-04-06"),
        ("Australia/Lord_Howe", "2024-10-05"),
        ("America/Santiago", "2024-04-06"),
        ("America/Santiago", "2024-09-07"),
        ("Europe/Berlin", "2024-03-30"),
        ("Europe/Berlin", "2024-10-26"),
    ],
)
def test_wildcard_schedule_fires_at_each_local_match(zone: str, day: str) -> None:
    start = round(datetime.fromisoformat(f"{day}T00:00Z").timestamp())
    clock = {1000 * at: datetime.fromtimestamp(at, ZoneInfo(zone)) for at in range(start, start + 10 * 86_400, 900)}
    for hour in (0, 1, 2, 3, 12, 23):
        for days in ("*", "SUN"):
            now_ms = 1000 * start - 1
            for at_ms, local in clock.items():
                if local.hour == hour and (days == "*" or local.isoweekday() == 7):
                    assert (now_ms := compute_next_time_ms(f"*/15 {hour} * * {days} {zone}", now_ms)) == at_ms, local
