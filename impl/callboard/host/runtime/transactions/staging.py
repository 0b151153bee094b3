"""Adds reminders, messages, entries and deletions to the next savepoint of the method that makes them."""

from collections.abc import Mapping
from itertools import count

from attrs import define

from callboard.host.common.errors import StoreError
from callboard.host.execution.scope import Scope, check_scope, get_own_scope
from callboard.host.execution.turn import get_current_turn
from callboard.host.runtime.transactions.committer import Committer
from callboard.host.runtime.transactions.savepoints import OrderedChange, Savepoint, merge_reminders
from callboard.host.runtime.transactions.writers import Writers
from callboard.host.stores.base import Reminder, ReminderChange

_orders = count(1)


@define(eq=False)
class Staging:
    """The changes of one activation besides those of its attribute. Methods raise RuntimeError or StoreError."""

    _committer: Committer
    _writers: Writers

    def get_draft(self, scope: Scope) -> Savepoint:
        """Return a method's next savepoint."""
        drafts = self._committer.drafts
        return drafts.get(scope) or drafts.setdefault(scope, Savepoint())

    def check_writable(self) -> Scope | None:
        """Like `check_scope`, for code that is about to store something."""
        key = self._committer.key
        scope = check_scope(key)
        if get_own_scope().is_read_only:
            raise RuntimeError(f"{key} cannot store anything in a method with `read_only=True`, or in its tasks")
        self._committer.get_store()
        if any(each.deletes for each in self._writers.methods):  # the deletion must not swallow a later change
            raise StoreError(f"{key} has deleted its state: only its next activation can store anything")
        return scope

    def get_reminder_changes(self, scope: Scope | None) -> dict[str, ReminderChange]:
        """Return the reminder changes that this scope can see, and that the store may not have yet, by name."""
        own = [draft for each, draft in self._committer.drafts.items() if each is scope]
        return {name: each.change for name, each in merge_reminders(self._committer.pending + own).items()}

    def list_other_changes(self, name: str) -> list[ReminderChange]:
        """Return what other methods are about to do to a reminder, in the order in which they decided that."""
        scope = check_scope(self._committer.key)
        drafts = [draft for each, draft in self._committer.drafts.items() if each is not scope]
        others = self._committer.pending + drafts
        changes = [change for _, change in sorted(each.reminders[name] for each in others if name in each.reminders)]
        return changes + [ReminderChange(name, None) for each in others if each.delete]

    # @spec: tla/stores/OverlappingTurns.tla::Change
    async def change_reminder(self, change: ReminderChange) -> None:
        """Add a change to the calling turn, or commit it immediately outside a turn."""
        ordered = OrderedChange(next(_orders), change)
        if (scope := self.check_writable()) is not None:
            self.get_draft(scope).change_reminder(self._committer.key, ordered)
        else:
            await self._committer.commit(Savepoint(reminders={change.name: ordered}))

    def send(self, row: Reminder) -> None:
        """Add a message to the calling turn."""
        key, scope, turn = self._committer.key, self.check_writable(), get_current_turn()
        if scope is None:
            raise RuntimeError(f"{key} can send messages only in a turn: use a timer, or call one of its methods")
        if scope.is_subscription:
            raise RuntimeError(f"{key} cannot send messages in an interleaving stream: call one of its methods")
        # The limit does not apply to a message's own turn, or two actors at the limit could never answer each other.
        self.get_draft(scope).send(key, row, exempt=turn is not None and turn.message is not None)

    def change_entry(self, key: bytes, value: bytes | None) -> None:
        """Add a change of an entry to the writer."""
        scope = self._writers.require(self.check_writable(), "change entries")
        self.get_draft(scope).change_entry(self._committer.key, key, value)

    def add_receipt(self, savepoint: Savepoint | None, rows: Mapping[bytes, bytes | None]) -> Savepoint:
        """Return what an idempotent method must commit, given its own changes, if any."""
        if savepoint is None:
            if self._committer.is_broken:
                raise self._committer.make_broken_error()
            savepoint = Savepoint(is_for_receipts=True)
        savepoint.entries.update(rows)
        return savepoint

    def delete(self) -> None:
        """Delete the actor when the writer commits."""
        key, writers = self._committer.key, self._writers
        self._committer.get_store()
        scope = writers.require(check_scope(key), "be deleted")
        if any(turn.message is not None and each is not scope for each, turn in writers.methods.items()):
            # No savepoint follows a deletion, so the message would stay.
            text = "cannot be deleted by a call for which a message to it waits, because each retry would delete it"
            raise RuntimeError(f"{key} {text} again: call `delete` in the message's own method")
        scope.state_at_delete = b"" if writers.attribute is None else writers.attribute.encode()
        scope.deletes = True
