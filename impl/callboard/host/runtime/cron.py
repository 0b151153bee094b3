"""Times by the calendar, as cron has them, in any time zone: `pip install 'callboard[calendar]'`.

A time that the clock leaves out in spring becomes the next one that it has. A time that comes twice in autumn counts
once. Neither holds if the minute or the hour begins with `*`: such rules go by the time that passes.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

FIELDS = 5
"""Minute, hour, day of the month, month, day of the week."""


def compute_next_time_ms(schedule: str, after_ms: int) -> int:
    """The first time of a schedule after `after_ms` (milliseconds since 1970).

    `schedule`: the five fields of cron and the name of a time zone, as in "0 9 * * MON-FRI Europe/Berlin".

    Raises:
        ValueError: it is no schedule, or never comes.
        RuntimeError: packages are missing.
    """
    try:
        from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

        from cronsim import CronSim, CronSimError
    except ImportError:
        text = "schedules need the package cronsim; install it with: pip install 'callboard[calendar]'"
        raise RuntimeError(text) from None
    cron, _, zone = schedule.rpartition(" ")
    try:
        after = datetime.fromtimestamp(after_ms / 1000, UTC).astimezone(ZoneInfo(zone))
    except (ZoneInfoNotFoundError, ValueError, OSError):
        text = f"schedule {schedule!r}: {zone!r} is no time zone; write five fields and a zone, as in '0 9 1 * * UTC'"
        raise ValueError(text) from None
    if len(cron.split()) != FIELDS:  # CronSim knows a sixth one, of seconds, which stands first
        raise ValueError(f"schedule {schedule!r}: {len(cron.split())} fields stand before the time zone, not {FIELDS}")
    try:
        times: Iterator[datetime] = CronSim(cron, after)
    except CronSimError as error:
        raise ValueError(f"schedule {schedule!r}: {error}") from None
    if any(each.startswith("*") for each in cron.split()[:2]):
        # CronSim's own handling of such rules assumes that clocks change by whole hours, and never at midnight.
        tomorrow = (after.astimezone(UTC) + timedelta(days=1)).astimezone(after.tzinfo)
        start = min(after, tomorrow - timedelta(days=1))  # earlier if the clocks are about to go back
        times = _localize(CronSim(cron, start.replace(tzinfo=None)), after)
    for time in times:
        time_ms = round(time.timestamp() * 1000)
        if time_ms > after_ms:  # in an hour that comes for the second time, the iterator begins with the first one
            return time_ms
    raise ValueError(f"schedule {schedule!r} never comes")


def _localize(times: Iterator[datetime], after: datetime) -> Iterator[datetime]:
    """Return the instants at which the clocks of `after` show naive `times`, in order, including the first after it."""
    found: list[datetime] = []
    for time in times:
        first, second = (time.replace(tzinfo=after.tzinfo, fold=fold).astimezone(UTC) for fold in (0, 1))
        if first <= second:  # otherwise the clocks skip this time
            found += first, second
            if first > after:
                break
    return iter(sorted(found))
