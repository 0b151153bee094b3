"""The oracle of the repeating reminders: the last stored call decides the timing, and each due time counts once."""

from collections.abc import Callable, Iterable
from datetime import datetime

from callboard.host import ActorKey, StateStore
from callboard.host.actor.state import Persistent
from callboard.host.stores.base import Reminder
from callboard.host.stores.entries import EntryKeys
from tests.properties.reference.faulty_link import list_stored_entries
from tests.properties.traffic.plans import MINUTE_MS, Job, Plan, Request

JOB = "job"
"""The name of the reminder, and of the entry in which its handler stores the number of its run."""
_RUN = Persistent(int, 1, None)


class JobAudit:
    """Follows the job of each journal. Plans with jobs have no steps of the clocks.

    Attributes:
        stored: The reminders as of the last commits.
        awaited: The journals whose jobs have to run again before the plan ends.
    """

    def __init__(self, report: Callable[[str, str], None], plan: Plan) -> None:
        self._report, self._has_jobs = report, any(each.job for each in plan.list_requests())
        self.stored: dict[ActorKey, Reminder] = {}
        self.awaited: set[ActorKey] = set()
        self._due_ms: list[int] = []
        """For each run of a handler."""
        self._stored_runs: set[int] = set()

    def record_run(self, due: datetime, now: datetime) -> int:
        """Check when a handler begins, and return the number of this run."""
        if now < due:
            self._report("RemindersFire", f"a job runs {due - now} before it is due")
        self._due_ms.append(round(due.timestamp() * 1000))
        return len(self._due_ms) - 1

    def record_deletion(self, key: ActorKey) -> None:
        self.stored.pop(key, None)

    async def check_commit(
        self, store: StateStore, key: ActorKey, version: int, added: Iterable[Request]
    ) -> str | None:
        """Check the reminder after a commit that has added these requests' lines. Return what it has exercised."""
        if not self._has_jobs:
            return None
        before, after = self.stored.pop(key, None), await store.load_reminder(key, JOB, fence=0)
        has_run = await self._check_run(store, key, version, before)
        jobs = [_read_job(before), *(each.job for each in added if each.job)]
        if _read_job(after) != jobs[-1]:
            self._report("RemindersFire", f"the job of {key} was last set to {jobs[-1]}, but is {_read_job(after)}")
        if has_run or after is None:
            self.awaited.discard(key)
        if after is None:
            return None
        self.stored[key], period_ms = after, after.period_ms or MINUTE_MS
        if not 0 < after.due_at_ms - after.set_ms <= period_ms or (after.schedule and after.due_at_ms % period_ms):
            self._report("RemindersFire", f"{jobs[-1]} was set at {after.set_ms}, and is due at {after.due_at_ms}")
        if before is None or len(set(jobs)) > 1:
            return "jobs started"
        moved_ms = after.due_at_ms - before.due_at_ms
        if moved_ms % period_ms or (moved_ms <= 0 if has_run else moved_ms):
            cause = "a run" if has_run else "a commit that keeps its timing"
            self._report("RemindersFire", f"{cause} moves {jobs[-1]} of {key} by {moved_ms} ms")
        if has_run:
            return "cron runs" if after.schedule else "periodic runs"
        return "jobs set again" if len(jobs) > 1 else None

    async def _check_run(self, store: StateStore, key: ActorKey, version: int, before: Reminder | None) -> bool:
        """Return whether the commit has stored a run, which must be for the time that was stored before it."""
        found = await list_stored_entries(store, key, version, EntryKeys("runs", str))
        if not found or (run := _RUN.decode(found[JOB])) in self._stored_runs:
            return False
        self._stored_runs.add(run)
        if self._due_ms[run] != (due_ms := before and before.due_at_ms):
            self._report("RemindersApplyOnce", f"the job of {key} is due at {due_ms}, but ran for {self._due_ms[run]}")
        return True


def _read_job(reminder: Reminder | None) -> Job:
    return Job() if reminder is None else Job(reminder.period_ms, reminder.schedule, reminder.payload)
