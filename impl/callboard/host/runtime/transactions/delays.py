"""Puts the delayed messages of a savepoint into its commit, and keeps the alarm in step (see `stores/rows/delayed.py`).

In `Savepoint.messages`, a row with a due time is a delayed message. A row named `ALARM` only carries a time: that at
which the entries need attention again after the savepoint has sent some, as far as its read has shown.
"""

from collections.abc import Sequence
from typing import NamedTuple

from attrs import define, evolve, field

from callboard.host.stores.base import ALARM, Commit, Reminder
from callboard.host.stores.rows.delayed import COUNT, NEVER, PARKED, SCHEDULED, change_alarm, encode_count, encode_entry
from callboard.host.stores.rows.messages import number_row

AHEAD_MS = 60_000
"""A time that was set this far in the future came from a faulty clock. Normal clock skew is smaller."""


class Waiting(NamedTuple):
    """What the store has about a sender's delayed messages."""

    number: int
    alarm_ms: int
    set_ms: int
    """The alarm's. No delay was counted from more than `AHEAD_MS` after it, so a scan can find a faulty clock."""


@define(eq=False)
class Delays:
    """The delayed messages of one activation. Its commits pass through `complete` and `confirm`, one at a time."""

    stored: Waiting
    _in_flight: tuple[Commit, Waiting] | None = field(init=False, default=None)
    """The last result of `complete`, and what the store has once it is confirmed."""
    _unseen_ms: int = field(init=False, default=NEVER)
    """The earliest due time that was committed since `begin_reading`."""

    def begin_reading(self) -> None:
        """Make the next row named `ALARM` allow for the messages that are committed from now on."""
        self._unseen_ms = NEVER

    # @spec: tla/stores/DurableMessages.tla::SendDelayed
    def complete(self, commit: Commit, rows: Sequence[Reminder]) -> Commit:
        """Add a savepoint's messages to a commit, as rows or as entries, and move the alarm if that is necessary."""
        version, (number, alarm_ms, set_ms) = commit.expected_version, self.stored
        messages, entries = [], list(commit.entries)
        for index, row in enumerate(rows):
            if row.name == ALARM:
                alarm_ms, set_ms = min(row.due_at_ms, self._unseen_ms), row.set_ms
            elif row.due_at_ms:
                entries.append(encode_entry(row, version, index))
                alarm_ms = min(alarm_ms, row.due_at_ms)
                if row.set_ms > set_ms + AHEAD_MS:
                    set_ms = row.set_ms
            else:
                messages.append(number_row(row, version, index))
        for entry, value in entries:
            if entry.startswith((SCHEDULED.first, PARKED.first)):
                number += -1 if value is None else 1
        waiting = Waiting(0 if alarm_ms == NEVER else number, alarm_ms, set_ms)
        if waiting.number != self.stored.number:
            entries.append((COUNT, encode_count(waiting.number) if waiting.number else None))
        reminders = commit.reminders
        if (alarm_ms, set_ms) != (self.stored.alarm_ms, self.stored.set_ms):
            reminders += (change_alarm(commit.key, alarm_ms, set_ms, version),)
        commit = evolve(commit, reminders=reminders, messages=tuple(messages), entries=tuple(entries))
        self._in_flight = commit, waiting
        return commit

    def confirm(self, commit: Commit, rows: Sequence[Reminder]) -> None:
        """Record that the store has a commit, whose savepoint had these messages."""
        if (
            self._in_flight is None or self._in_flight[0] is not commit
        ):  # it has no messages, or was sent before this object existed
            return
        self.stored, self._in_flight = self._in_flight[1], None
        due_ms = (row.due_at_ms for row in rows if row.due_at_ms and row.name != ALARM)
        self._unseen_ms = min(self._unseen_ms, min(due_ms, default=NEVER))
