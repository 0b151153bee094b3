"""The oracle of what falls due later: nothing is early or forgotten, and messages keep the order of their times."""

from collections.abc import Callable
from typing import NamedTuple, cast

from callboard.host import ActorKey, Commit, StateStore
from callboard.host.runtime.reminders import backlog, steady_clock
from callboard.host.stores.base import ALARM, PAGE_MAX, EntryStore
from callboard.host.stores.entries import EntryRange
from callboard.host.stores.rows.delayed import PARKED, SCHEDULED, TOKEN_PREFIX, decode_entry
from callboard.host.stores.rows.messages import get_queue
from callboard.host.stores.scan import list_actor_reminders
from tests.properties.traffic.plans import Kind, Plan, Request

ROUNDING_MS = 2
"""The audit and a host round the same virtual time to milliseconds, each in its own way."""


class _Waiting(NamedTuple):
    kind: Kind
    pair: tuple[int, int]
    delay_ms: int
    due_ms: int
    stored_ms: int
    was_ahead: bool
    """No later clock is ahead of the one that has counted its delay."""


class DelayAudit:
    """Follows the delayed messages and the reminders of one plan. Times are those of the event loop.

    Attributes:
        waiting: By their numbers, those that are stored and have yet to take effect, in the order of their sending.
        slack_ms: How early they may be, because a host may have followed a step of its clock.
        is_at_peak: No host's clock will be further ahead than all of them are now.
    """

    def __init__(self, report: Callable[[str, str], None], plan: Plan) -> None:
        self._report, self._has_steps = report, bool(plan.clock_steps)
        self.slack_ms = 0
        self.is_at_peak = False
        self.waiting: dict[int, _Waiting] = {}
        self._sent: dict[tuple[int, int], tuple[int, bool]] = {}
        """The due time and `is_at_peak`, by the number of a message and the run of its sender's method."""
        self._undelivered: dict[ActorKey, set[str]] = {}
        """For each sender, the rows of its delayed messages as its alarm's last commit has left them."""

    def record_sending(self, message: Request, run: int, now_ms: int) -> None:
        if message.delay_ms is not None:
            self._sent[message.number, run] = now_ms + message.delay_ms, self.is_at_peak

    def record_storing(self, sender: Request, message: Request, run: int, now_ms: int) -> None:
        pair = sender.journal, message.journal
        due_ms, was_ahead = self._sent[message.number, run]
        self.waiting[message.number] = _Waiting(message.kind, pair, message.delay_ms or 0, due_ms, now_ms, was_ahead)

    def record_deletion(self, journal: int) -> None:
        """A journal's reminders end with it, but its messages do not."""
        for number, each in list(self.waiting.items()):
            if each.kind is Kind.REMINDER and each.pair[0] == journal:
                del self.waiting[number]

    async def check_alarm(self, store: StateStore, sender: ActorKey, version: int) -> None:
        """Require an alarm for the stored messages, although a later commit might repair it before one is late."""
        if not self._sent:
            return
        alarm = await store.load_reminder(sender, ALARM, fence=0)
        for keys in (SCHEDULED, PARKED):
            first = await cast("EntryStore", store).read_entries(sender, version, EntryRange(keys.first, keys.end, 1))
            for entry, stored in first.items():
                due_ms = decode_entry(sender, entry, stored).due_at_ms
                if alarm is None:
                    self._report("AlarmIsInTime", f"{sender} has delayed messages, but no alarm")
                elif keys is SCHEDULED and alarm.due_at_ms > due_ms:
                    self._report("AlarmIsInTime", f"the alarm of {sender} is {alarm.due_at_ms - due_ms} ms too late")

    async def check_parked(self, store: StateStore, commit: Commit, version: int) -> None:
        """After an alarm's commit, require a backlog for each receiver whose messages stay parked."""
        if not any(
            entry.startswith((SCHEDULED.first, PARKED.first)) and value is None for entry, value in commit.entries
        ):
            return
        sender, before = commit.key, self._undelivered.get(commit.key, set())
        rows = await list_actor_reminders(store, sender, with_messages=True)
        self._undelivered[sender] = {row.name for row in rows if row.token.startswith(TOKEN_PREFIX)}
        # Only an alarm adds such rows, so it cannot have seen any others. With many, a whole type may lack room.
        seen = before | self._undelivered[sender]
        if 2 * len(seen) >= backlog.ROOM:
            return
        parked = await cast("EntryStore", store).read_entries(
            sender, version, EntryRange(PARKED.first, PARKED.end, PAGE_MAX)
        )
        if {decode_entry(sender, *each).name for each in parked.items()} - set(map(get_queue, seen)):
            self._report(
                "DelayedArrive", f"the alarm of {sender} passes over a due message whose receiver has no backlog"
            )

    def check_run(self, number: int, now_ms: int) -> None:
        if (own := self.waiting.get(number)) is None:
            return
        slack_ms = self.slack_ms
        if own.was_ahead and own.kind is Kind.MESSAGE:  # it is never early by its sender's clock, unlike a reminder
            slack_ms = min(slack_ms, steady_clock.STEP_MS)
        if (early_ms := own.due_ms - now_ms) > ROUNDING_MS + slack_ms:
            rule = "DelayedAreNeverEarly" if own.kind is Kind.MESSAGE else "RemindersFire"
            self._report(rule, f"{own.kind} {number} runs {early_ms} ms before it is due")

    def record_effect(self, number: int) -> None:
        own, was_sent_before = self.waiting[number], True
        is_ordered = own.kind is Kind.MESSAGE and not self._has_steps
        for other, each in self.waiting.items() if is_ordered else ():
            was_sent_before &= other != number
            # A message that is stored only after this one is due may find that this one has left.
            is_known = was_sent_before or each.stored_ms < own.due_ms - ROUNDING_MS
            is_due_first = each.due_ms < own.due_ms - ROUNDING_MS or (was_sent_before and each.delay_ms <= own.delay_ms)
            if (each.kind, each.pair) == (own.kind, own.pair) and is_known and is_due_first:
                self._report("DelayedKeepOrder", f"message {number} overtakes message {other}, which was due first")
        del self.waiting[number]
