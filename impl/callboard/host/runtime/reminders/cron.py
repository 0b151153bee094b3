"""Cron schedules in any time zone: `pip install 'callboard[calendar]'`.

A time that daylight saving skips moves to the next valid time, and a repeated time fires once. Neither applies if the
minute or hour field starts with `*`: such schedules follow elapsed time.
"""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

FIELDS = 5
"""Minute, hour, day of the month, month, day of the week."""
SHORTHANDS = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
"""As in crontab(5)."""


def compute_next_time_ms(schedule: str, after_ms: int) -> int:
    """Return a schedule's next occurrence, in Unix milliseconds.

    Args:
        schedule: Five cron fields or a shorthand, and a time zone: "0 9 * * MON-FRI Europe/Berlin" or "@daily UTC".
        after_ms: The result is later than this Unix time.

    Raises:
        ValueError: The schedule is invalid or never fires.
        RuntimeError: The `calendar` extra is not installed.
    """
    try:
        from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

        from cronsim import CronSim, CronSimError
    except ImportError:
        text = "schedules need the package cronsim; install it with: pip install 'callboard[calendar]'"
        raise RuntimeError(text) from None
    *fields, zone = schedule.split() or [""]
    cron = " ".join(fields)
    if zone.startswith("@") and not fields:
        raise ValueError(f"schedule {schedule!r}: a time zone is missing, as in '@daily UTC'")
    if cron.startswith("@") and cron not in SHORTHANDS:
        raise ValueError(f"schedule {schedule!r}: {cron!r} is not one of {', '.join(SHORTHANDS)}")
    cron = SHORTHANDS.get(cron, cron)
    try:
        after = datetime.fromtimestamp(after_ms / 1000, UTC).astimezone(ZoneInfo(zone))
    except ZoneInfoNotFoundError, ValueError, OSError:
        text = f"schedule {schedule!r}: {zone!r} is not a time zone; use five fields and a zone, as in '0 9 1 * * UTC'"
        raise ValueError(text) from None
    if len(cron.split()) != FIELDS:  # CronSim would also accept a leading seconds field
        raise ValueError(f"schedule {schedule!r}: {len(cron.split())} fields before the time zone, not {FIELDS}")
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
        if time_ms > after_ms:  # during a repeated hour, the iterator starts at its first occurrence
            return time_ms
    raise ValueError(f"schedule {schedule!r} never fires")


def _localize(times: Iterator[datetime], after: datetime) -> Iterator[datetime]:
    """Convert naive `times` from the zone of `after` to sorted UTC times, stopping once they have passed `after`."""
    found: list[datetime] = []
    for time in times:
        first, second = (time.replace(tzinfo=after.tzinfo, fold=fold).astimezone(UTC) for fold in (0, 1))
        if first <= second:  # otherwise the clocks skip this time
            found += first, second
            if first > after:
                break
    return iter(sorted(found))
