"""Computes when reminders are due."""

from attrs import frozen

from callboard.host.runtime.reminders.cron import compute_next_time_ms
from callboard.host.stores.base import Reminder
from callboard.util.validation import find_number_problem


@frozen
class ReminderTiming:
    """The timing arguments of `ActorContext.remind`."""

    due_ms: int | None
    period_ms: int | None
    schedule: str | None


def compute_first_ms(times: ReminderTiming, now_ms: int) -> int:
    """Return the first due time, or raise ValueError if the timing is missing, invalid or contradictory."""
    if times.schedule is not None:
        if times.due_ms is not None or times.period_ms is not None:
            raise ValueError("schedule cannot be combined with due_ms or period_ms")
        return compute_next_time_ms(times.schedule, now_ms)
    if times.due_ms is None:
        raise ValueError("due_ms or schedule is required")
    problem = find_number_problem("due_ms", times.due_ms, 0)
    if problem:
        raise ValueError(problem)
    return now_ms + times.due_ms


def compute_next_ms(reminder: Reminder, now_ms: int) -> int | None:
    """Return the next due time after `now_ms`, or None if the reminder does not repeat."""
    if reminder.schedule is not None:
        return compute_next_time_ms(reminder.schedule, now_ms)
    if reminder.period_ms is None:
        return None
    return reminder.due_at_ms + ((now_ms - reminder.due_at_ms) // reminder.period_ms + 1) * reminder.period_ms


def recompute_due_ms(reminder: Reminder, now_ms: int) -> int:
    """Correct a due time set by a faulty clock: use the next occurrence, or restart the original delay."""
    delay_ms = reminder.due_at_ms - reminder.set_ms
    if reminder.schedule is None and delay_ms > (reminder.period_ms or 0):
        return now_ms + delay_ms
    return compute_next_ms(reminder, now_ms) or now_ms
