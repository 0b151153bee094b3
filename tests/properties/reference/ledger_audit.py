"""Checks the commits, reads, results and errors of one ledger against `spec.model.turns`."""

import asyncio
from collections import Counter
from collections.abc import Collection, Sequence
from weakref import WeakSet

import msgspec
from attrs import define, field

from callboard.host import (
    ActorKey,
    CallError,
    Commit,
    MessageLimitError,
    OutcomeUnknownError,
    SaveFailedError,
    StateStore,
)
from callboard.host.actor.state import Persistent
from callboard.host.stores.base import Reminder, is_message
from callboard.host.stores.entries import EntryKeys
from callboard.host.stores.rows.messages import decode_row
from callboard.host.stores.scan import list_actor_reminders
from spec.model.turns import (
    DeletionIsFinal,
    EntriesFollowState,
    FailedTurnsLeaveNothing,
    History,
    Ledger,
    MessagesApplyOnce,
    RefusedTurnsLeaveNothing,
    RemindersApplyOnce,
    TurnsAreAtomic,
)
from tests.properties.reference.faulty_link import list_stored_entries
from tests.properties.reference.ledger_plans import Call, Plan

STATE = Persistent(list[str], 1, None)
WAKEUP_S = 2
"""On a healthy store, a subscription has shown every change that was stored this long ago."""


def name_run(reminder_name: str, payload: bytes, due_ms: int) -> str:
    return f"{reminder_name} {payload.decode()} at {due_ms}"


def is_data(name: str) -> bool:
    """Return whether a name is a change of the state or the entries, rather than a reminder or a message."""
    return name.startswith(("change ", "put ", "removed "))


class ShowingError(Exception):
    """A method's own exception. Its arguments are the changes that the method has seen."""


@define(eq=False)
class Method:
    """One run of a method, hook, handler or task."""

    is_writer: bool
    saves_each_change: bool = False
    is_message: bool = False
    made: list[str] = field(factory=list)
    unsaved: list[str] = field(factory=list)
    last_savepoint: frozenset[str] = frozenset()
    has_trespassed: bool = False
    """It is a reader, and has tried to change the state or the entries."""
    variable: list[str] | None = None
    """The state, as it first read it."""


class Audit:
    """Follows one actor. `violations` lists what has gone wrong, each with the name of a property."""

    def __init__(self, plan: Plan, store: StateStore, key: ActorKey) -> None:
        self.plan, self.store, self.key = plan, store, key
        self.is_raw = plan.kind == "raw"
        self.history = History()
        self.violations: list[str] = []
        self.uses = Counter[str]()
        """How often a reminder was set or cancelled by name, other than by its own handler."""
        self.returned: list[str] = []
        """The runs and messages whose handlers have returned."""
        self.limited: set[str] = set()
        """The messages that count against the limit, because no message's method has sent them."""
        self.trespasses: set[str] = set()
        self.acknowledged: set[str] = set()
        self.stored_s: dict[str, float] = {}
        """When each change of the state was first stored."""
        self.deletions = 0
        self.is_deleted = False
        self.tasks_with_state: WeakSet[asyncio.Task[None]] = WeakSet()
        """The background tasks to which a writer has passed its own state."""
        self.may_fail = not plan.is_healthy
        """Something may have ended the activation, or a turn other than by its own exception."""

    # -- what the actor does

    def add(self, method: Method, name: str) -> str:
        """Record a change, a reminder or a message, just before the method makes it."""
        self.history.made.add(name)
        method.made.append(name)
        if is_data(name) and not (method.is_writer or self.is_raw):
            self.history.undone.add(name)
            self.trespasses.add(name)
            method.has_trespassed = True
            self.may_fail |= bool(self.plan.reference)  # through which it can reach the writer's objects
        else:
            method.unsaved.append(name)
        if method.saves_each_change:
            self.save(method)
        return name

    def save(self, method: Method) -> None:
        """Record that the method returns, yields or saves in this step."""
        if method.has_trespassed:
            self.fail(method)
        method.last_savepoint, method.unsaved = frozenset(method.unsaved), []
        self.history.savepoints |= dict.fromkeys(method.last_savepoint, method.last_savepoint)

    def fail(self, method: Method) -> None:
        self.history.undone.update(method.unsaved)
        method.last_savepoint = frozenset() if method.unsaved else method.last_savepoint
        self.may_fail |= bool(method.unsaved and self.plan.reference)  # the rollback then ends the activation
        method.unsaved = []

    def check_read(self, method: Method, changes: Sequence[str]) -> None:
        found = set(changes) - set(method.made)
        if not method.is_writer:  # a subscription may read what another has written, but then fails
            found -= self.trespasses
        if not TurnsAreAtomic(self.history, found, {name for name in self.history.made if not is_data(name)}):
            self.violations.append(f"ReadersSeeSavepoints: a method has read {changes}")

    def check_entries(self, changes: list[str], found: list[str], limit: int) -> None:
        if not EntriesFollowState(changes, found, limit):
            self.violations.append(f"EntriesFollowState: the first {limit} entries of {changes} are not {found}")

    # -- what the store does

    async def check_commit(self, commit: Commit) -> None:
        if commit.key != self.key:
            return
        rows = await self.list_reminders()
        messages = tuple(
            msgspec.msgpack.decode(decode_row(row).arguments)["name"] for row in rows if is_message(row.name)
        )
        self.is_deleted = commit.delete or (self.is_deleted and commit.value is None)
        stored = await self.store.load(self.key, 0)
        if not self.is_raw:
            keys = await list_stored_entries(self.store, self.key, stored.version, EntryKeys("notes", str))
            self.check_entries(STATE.decode(stored.value), list(keys), 1000)
        if commit.delete:
            self.check_messages(Ledger(messages=messages), has_state=False)
            self.record_commit(Ledger(messages=messages), deletes=True)
            self.deletions += 1
            return
        runs = frozenset(
            name_run(item.name, item.payload, item.due_at_ms) for item in rows if not is_message(item.name)
        )
        changes = (stored.value or b"").decode().splitlines() if self.is_raw else STATE.decode(stored.value)
        found = Ledger(tuple(changes), runs, messages)
        self.check_messages(found, has_state=not self.is_raw)
        before = self.history.stored
        withdrawn = {run for run in before.runs if self.uses[run.split()[0]] > 1}
        if self.is_raw:  # its handlers change no state
            withdrawn.update(self.returned)
        if not DeletionIsFinal(self.history, found):
            self.violations.append(f"DeletionIsFinal: {found} follows the deletion of {sorted(self.history.deleted)}")
        elif not RemindersApplyOnce(self.history, found, withdrawn):
            self.violations.append(f"RemindersApplyOnce: {found} follows {before}")
        elif not self.is_raw and found.changes[: len(before.changes)] != before.changes:
            self.violations.append(f"SeenIsStored: {found} follows {before}")
        self.record_commit(found, deletes=False)

    def record_commit(self, found: Ledger, *, deletes: bool) -> None:
        history = self.history
        history.commit(found, deletes=deletes)
        self.stored_s = dict.fromkeys(found.changes, asyncio.get_running_loop().time()) | self.stored_s
        if not TurnsAreAtomic(history, history.list_stored(), set(filter(self.is_replaced, history.made))):
            self.violations.append(f"TurnsAreAtomic: {found} has only part of a savepoint, or an unsaved change")

    def is_replaced(self, name: str) -> bool:
        """Return whether a later change or a deletion may have taken its place in the same commit."""
        if self.is_raw and is_data(name):
            return any(int(kept.split()[1]) > int(name.split()[1]) for kept in filter(is_data, self.history.kept))
        return self.uses[name.split(maxsplit=1)[0]] > 1 or name in self.history.deleted

    def check_messages(self, found: Ledger, *, has_state: bool) -> None:
        if not MessagesApplyOnce(self.history, found, set(self.returned), has_state=has_state):
            self.violations.append(f"MessagesApplyOnce: {found} follows {self.history.stored}")

    async def list_reminders(self) -> tuple[Reminder, ...]:
        return await list_actor_reminders(self.store, self.key, with_messages=True)

    # -- what callers are told

    def acknowledge(self, names: Collection[str]) -> None:
        """Check that what a result shows is stored."""
        self.acknowledged.update(filter(is_data, names))
        for name in set(names) - self.history.list_stored():
            if name in self.trespasses or not self.is_replaced(name):
                self.violations.append(f"SeenIsStored: {name!r} was acknowledged, but not stored")

    def check_is_current(self, shown: Collection[str], earlier: set[str]) -> None:
        """Check that a reader shows what was acknowledged before its call."""
        if not self.is_raw and (missing := earlier - self.history.deleted - set(shown)):
            self.violations.append(f"SeenIsStored: {missing} was acknowledged, but a later call shows {shown}")

    def check_is_awake(self, shown: Collection[str]) -> None:
        """Check the last result of a subscription that is still open."""
        due_s = asyncio.get_running_loop().time() - WAKEUP_S
        missing = {name for name, at_s in self.stored_s.items() if at_s < due_s and is_data(name)} - set(shown)
        if missing and self.plan.is_healthy:
            self.violations.append(f"ReadersSeeSavepoints: a subscription has slept through {missing}")

    def check_end(self) -> None:
        """Check what failed methods and refused turns have left in the store, before or after their error."""
        history, stored = self.history, self.history.list_stored()
        if not FailedTurnsLeaveNothing(history):
            self.violations.append(f"FailedTurnsLeaveNothing: a commit has stored {history.undone & stored}")
        if not RefusedTurnsLeaveNothing(history):
            self.violations.append(f"RefusedTurnsLeaveNothing: a commit has stored {history.refused & stored}")

    def check_error(self, call: Call, method: Method | None, error: CallError) -> None:
        """Check what an error says, and that only its own exception fails a call on a healthy store."""
        if method is not None:
            if error.definite:
                self.violations.append(f"DefiniteOrUnknown: {call} has begun, but failed with {error!r}")
            cause = error.__cause__
            if isinstance(cause.__cause__ if isinstance(cause, CallError) else cause, MessageLimitError):
                self.history.refused.update(method.last_savepoint)
        if isinstance(error.__cause__, ShowingError):
            self.acknowledge(error.__cause__.args)
        if isinstance(error, SaveFailedError | OutcomeUnknownError) and not self.may_fail:
            self.violations.append(f"NoUnexpectedErrors: {call} failed with {error!r}")
