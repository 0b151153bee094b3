"""`StateStore`, which keeps the state of actors, and checks version and fence in one step with each access.

The store remembers the highest fence that it has seen for each actor, and refuses accesses under lower ones. This stops
a host that was frozen between its last check and its write. Reads raise the fence too: the first read of a new owner
shuts the former one out.

Beside the fence of each actor a store keeps a floor for each namespace. The high half of a fence is its generation, and
the store accepts fences of the floor's generation only. A placement cluster that takes the store over from another one
begins a generation that the store has not seen: hosts of the other cluster can then neither read nor write, and no
number that is left in the store, however high, shuts the new hosts out.

Reminders lie in the same store, under the same fences. They are found by the position of their actor (its slot among
the most slots that there can be), so that a host can look for those of the slots that it was granted.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Mapping
from typing import LiteralString, Protocol, TypeAlias, cast

from attrs import evolve, field, frozen

from callboard.core.state.slot_records import SLOT_BITS_MAX, StoreOwnership, slot_of
from callboard.core.state.store_owners import IN_MEMORY
from callboard.core.state.versions import COUNTER_BITS
from callboard.host.common.errors import (
    StaleFenceError,
    StoreError,
    StoreTakenError,
    StoreUnavailableError,
    VersionConflictError,
)
from callboard.host.common.validation import find_number_problem

UNUSED_KEPT_MS = 30 * 24 * 3600 * 1000
"""The default retention of `forget_unused`."""
VALUE_BYTES_MAX = 16 * 1024 * 1024
WAITING_MAX = 10_000
TYPE_BYTES_MAX = 255
ID_BYTES_MAX = 1024
REMINDER_NAME_BYTES_MAX = 255
REMINDER_PAYLOAD_BYTES_MAX = 64 * 1024
REMINDERS_PER_ACTOR_MAX = 100
PAGE_MAX = 1000
SCHEDULE_BYTES_MAX = 255
TIME_MAX_MS = 1 << 62

SqlValue: TypeAlias = str | bytes | int | None


@frozen
class ActorKey:
    """Names an actor."""

    namespace: str
    actor_type: str
    actor_id: str

    def __str__(self) -> str:
        return f"{self.namespace}/{self.actor_type}/{self.actor_id}"

    @property
    def position(self) -> int:
        """The actor's slot if there were as many slots as there can be."""
        return slot_of(self.actor_type, self.actor_id, SLOT_BITS_MAX)


@frozen
class Stored:
    """The stored state of an actor, None if it has none. `version` rises with each commit, and never falls."""

    value: bytes | None
    version: int


@frozen
class Reminder:
    """To be delivered to its actor at `due_at_ms` (milliseconds since 1970), and then every `period_ms`, or at the next
    time of `schedule`, if one of them is given.

    `token`: changes with every write, so that a host deletes a delivered reminder only if nobody has replaced it.
    `attempts`: how many deliveries have begun for this time. `unfinished`: how many of them in a row have no end,
    because their hosts went away, with the present one. Hosts write both before the handler begins, so that the next
    host knows of a reminder that ends its hosts. `set_ms`: what the host's clock showed when it computed `due_at_ms`.
    """

    key: ActorKey
    name: str
    due_at_ms: int
    period_ms: int | None
    payload: bytes
    token: str
    schedule: str | None = None
    attempts: int = 0
    unfinished: int = 0
    set_ms: int = 0

    @property
    def place(self) -> tuple[int, str, str]:
        """The reminder's place in the order of pages."""
        return self.key.position, self.key.actor_id, self.name


@frozen
class ReminderChange:
    """Sets or deletes one reminder as part of a `Commit`.

    Attributes:
        name: The reminder's name.
        reminder: The new reminder, or None to delete it.
        if_token: If given, this change is skipped unless the stored reminder has this token.
    """

    name: str
    reminder: Reminder | None
    if_token: str | None = None


@frozen
class Commit:
    """Changes to one actor that a store applies together or not at all.

    Every commit raises the actor's version, even an empty one, so a delayed commit cannot overtake a later one.

    Attributes:
        key: The actor.
        value: The new state, or None to keep the stored one.
        expected_version: The version that the store must have.
        fence: The writer's fencing token.
        reminders: At most one change for each name.
        delete: Delete the state and all reminders. Excludes `value` and `reminders`. Version and fence remain.
    """

    key: ActorKey
    value: bytes | None = None
    expected_version: int = field(kw_only=True)
    fence: int = field(kw_only=True)
    reminders: tuple[ReminderChange, ...] = field(default=(), kw_only=True)
    delete: bool = field(default=False, kw_only=True)

    @property
    def size_bytes(self) -> int:
        """The size of the state and the reminder payloads."""
        return len(self.value or b"") + sum(len(each.reminder.payload) for each in self.reminders if each.reminder)


@frozen
class Finish:
    """A commit that runs inside a transaction of the application.

    Attributes:
        commit: The changes, including the completion of the reminder.
        required: If given, the transaction fails unless the store still has this reminder with this token.
    """

    commit: Commit
    required: Reminder | None


class FencedActor(Protocol):
    """What `fence_check` needs: an `ActorContext` or an `OwnedKey`."""

    @property
    def namespace(self) -> str: ...

    @property
    def actor_type(self) -> str: ...

    @property
    def actor_id(self) -> str: ...

    @property
    def fence(self) -> int: ...


class FinishingActor(FencedActor, Protocol):
    """What `finish` needs: an `ActorContext`."""

    def _begin_finish(self) -> Finish: ...


@frozen
class ReminderQuery:
    """Reminders of one actor type, of the positions from `first` on: all, or those that are due before `due_before_ms`
    or were set after `set_after_ms`, by a clock that was ahead.

    `after`: the `place` of the last one of the page before. `limit`: of this page, at most 1,000.
    """

    namespace: str
    actor_type: str
    first: int = 0
    count: int = 1 << SLOT_BITS_MAX
    due_before_ms: int = TIME_MAX_MS
    after: tuple[int, str, str] | None = None
    limit: int = PAGE_MAX
    set_after_ms: int = TIME_MAX_MS


@frozen
class ActorQuery:
    """Actors of one type, in the order of their ids. `after`: the last id of the page before. `limit`: of this page, at
    most 1,000."""

    namespace: str
    actor_type: str
    after: str = ""
    limit: int = PAGE_MAX


def compute_positions(first_slot: int, slots: int, slot_bits: int) -> tuple[int, int]:
    """First and count of the positions that consecutive slots have."""
    width = SLOT_BITS_MAX - slot_bits
    return first_slot << width, slots << width


class StateStore(Protocol):
    """Keeps state and reminders of actors. All hosts of an exclusive namespace must use one: replicas compare its id.

    A `fence` of 0 is not checked. Every access raises StoreUnavailableError if the store cannot do it, StoreTakenError
    if the fence is not of the generation of the namespace's floor (0 if there is no floor), StaleFenceError if the
    store has seen a higher fence of the actor in this generation, and StoreError for keys and values beyond the limits.
    An access that raises changes nothing, also no fence; only after StoreUnavailableError nobody knows.
    `callboard.host.stores.base.find_fence_error` compares fences as each store has to.
    """

    async def open(self) -> str:
        """Ready the store and return its id. Idempotent. Raises StoreUnavailableError."""

    async def get_ownership(self, namespace: str) -> StoreOwnership:
        """The floor of a namespace. If none was set: one without owner, with the highest fence of any actor there."""

    async def set_ownership(self, namespace: str, ownership: StoreOwnership, *, replaces: str) -> bool:
        """Set the floor if its present owner is `replaces` (empty: there is no floor). Returns whether `ownership` is
        the present one now, also if another host has set it."""

    async def load(self, key: ActorKey, fence: int) -> Stored:
        """Read, under `fence`."""

    async def commit(self, commit: Commit) -> int:
        """Apply all changes atomically.

        Returns:
            The new version: `expected_version + 1`.

        Raises:
            VersionConflictError: The stored version is not the expected one.
            StoreError: The actor would have more than 100 reminders.
        """

    async def list_actors(self, query: ActorQuery) -> tuple[str, ...]:
        """One page of the ids of actors that have a value, in their order; shorter than the limit only if it is the
        last. No fence is looked at."""

    async def save_reminder(self, reminder: Reminder, *, fence: int, replaces: str | None = None) -> bool:
        """Write a reminder, in place of one of that name. With `replaces`: only if its token is that one; returns
        whether it was. Raises StoreError if the actor would have more than 100. For attempt counters and tools:
        turns use `commit`."""

    async def load_reminder(self, key: ActorKey, name: str, *, fence: int) -> Reminder | None:
        """Read one reminder, under `fence`."""

    async def delete_reminder(self, key: ActorKey, name: str, *, fence: int, token: str | None = None) -> bool:
        """Delete a reminder, with `token` only if it has that one. Returns whether there was one to delete."""

    async def list_reminders(self, query: ReminderQuery) -> tuple[Reminder, ...]:
        """One page, in the order of `Reminder.place`; shorter than the limit only if it is the last. Checks no fence:
        read a reminder again, under a fence, before you deliver it."""

    async def close(self) -> None:
        """Idempotent. Nothing but another `open` may follow."""


def check_store(store: StateStore) -> None:
    """Raises TypeError if a store lacks methods of `StateStore`."""
    methods = [name for name in vars(StateStore) if not name.startswith("_")]
    missing = [name for name in methods if not callable(getattr(store, name, None))]
    if missing:
        text = f"state store {type(store).__name__} lacks {', '.join(missing)}"
        raise TypeError(f"{text}: add what callboard.host.StateStore describes under these names")


def check_key(key: ActorKey) -> None:
    """Raises StoreError if no store can keep such a key."""
    limits = (
        ("namespace", key.namespace, TYPE_BYTES_MAX),
        ("actor type", key.actor_type, TYPE_BYTES_MAX),
        ("actor id", key.actor_id, ID_BYTES_MAX),
    )
    for what, text, limit in limits:
        _check_text(what, text, limit)


def check_commit(commit: Commit) -> None:
    """Raise StoreError if a part of the commit exceeds a limit or contradicts another part."""
    key, value = commit.key, commit.value
    check_key(key)
    if value is not None:
        _check_bytes(f"state of {key}", value)
        if len(value) > VALUE_BYTES_MAX:
            raise StoreError(f"state of {key} has {len(value)} bytes; the limit is {VALUE_BYTES_MAX}")
    if commit.delete and (value is not None or commit.reminders):
        raise StoreError(f"commit of {key}: delete=True excludes value and reminders")
    names = set()
    for change in commit.reminders:
        check_reminder_name(change.name)
        if change.name in names:
            raise StoreError(f"commit of {key}: reminder {change.name!r} is changed twice")
        names.add(change.name)
        if (reminder := change.reminder) is not None:
            check_reminder(reminder)
            if (reminder.key, reminder.name) != (key, change.name):
                raise StoreError(f"commit of {key}: change {change.name!r} sets {reminder.name!r} of {reminder.key}")


def select_changes(commit: Commit, tokens: Mapping[str, str]) -> list[ReminderChange]:
    """Return the reminder changes that take effect, given the stored tokens by name. Each affects exactly one row.

    Raises:
        StoreError: The actor would have too many reminders.
    """
    if commit.delete:
        return [ReminderChange(name, None) for name in tokens]
    changes = [
        each
        for each in commit.reminders
        if each.if_token in {None, tokens.get(each.name)} and (each.reminder is not None or each.name in tokens)
    ]
    added = sum((each.reminder is not None) - (each.name in tokens) for each in changes)
    if len(tokens) + added > REMINDERS_PER_ACTOR_MAX:
        raise make_reminder_limit_error(commit.key)
    return changes


def check_row_count(key: ActorKey, count: int) -> None:
    """Raise StoreUnavailableError unless a write affected exactly one row. A trigger or policy can suppress it."""
    if count != 1:
        raise StoreUnavailableError(f"{key}: a write affected {count} rows instead of 1, and was rolled back")


def _check_bytes(what: str, value: object) -> None:
    if not isinstance(value, bytes):
        raise StoreError(f"{what} is of type {type(value).__name__}: stores keep bytes")


def check_reminder_name(name: str) -> None:
    """Raises StoreError if no store can keep a reminder of this name."""
    _check_text("reminder", name, REMINDER_NAME_BYTES_MAX)


def check_reminder(reminder: Reminder) -> None:
    """Raises StoreError if it is too large, or its times are no times."""
    check_key(reminder.key)
    check_reminder_name(reminder.name)
    who = f"reminder {reminder.name!r} of {reminder.key}"
    _check_bytes(f"payload of {who}", reminder.payload)
    if len(reminder.payload) > REMINDER_PAYLOAD_BYTES_MAX:
        size = len(reminder.payload)
        raise StoreError(f"{who}: payload has {size} bytes; the limit is {REMINDER_PAYLOAD_BYTES_MAX}")
    if reminder.schedule is not None:
        _check_text("schedule", reminder.schedule, SCHEDULE_BYTES_MAX)
    for name, value, least in (("due_at_ms", reminder.due_at_ms, 0), ("period_ms", reminder.period_ms, 1)):
        if value is not None and (find_number_problem(name, value, least) or value >= TIME_MAX_MS):
            raise StoreError(f"{who}: {name} {value} is not a whole number between {least} and 2^62")


def check_page(query: ReminderQuery | ActorQuery) -> None:
    """Raises StoreError if the page is too large."""
    if not 1 <= query.limit <= PAGE_MAX:
        raise StoreError(f"a page of {query.limit}: the limit is between 1 and {PAGE_MAX}")


def check_retention(after_ms: int) -> None:
    """Raise ValueError unless `after_ms` is a valid argument of `forget_unused`."""
    if problem := find_number_problem("after_ms", after_ms, 0):
        raise ValueError(problem)


def _check_text(what: str, text: str, limit: int) -> None:
    try:
        size = len(text.encode())
    except AttributeError:
        raise StoreError(f"{what} {text!r:.80} is of type {type(text).__name__}: it has to be a str") from None
    except UnicodeEncodeError:
        raise StoreError(f"{what} {text!r} is no valid text: no store can keep it") from None
    if size > limit:
        raise StoreError(f"{what} {text[:20]!r}... has {size} bytes; the limit is {limit}")
    if not text or "\0" in text:
        raise StoreError(f"{what} {text!r} is empty or has a zero character: no store can keep it")


async def list_actor_reminders(store: StateStore, key: ActorKey) -> tuple[Reminder, ...]:
    """All reminders of one actor. Raises StoreError."""
    check_key(key)
    found: list[Reminder] = []
    query = ReminderQuery(key.namespace, key.actor_type, key.position, 1, after=(key.position, key.actor_id, ""))
    while True:
        page = await store.list_reminders(query)
        found += [reminder for reminder in page if reminder.key == key]
        if len(page) < query.limit or page[-1].key != key:
            return tuple(found)
        query = evolve(query, after=page[-1].place)


def build_fence_arguments(actor: FencedActor) -> tuple[SqlValue, ...]:
    """What `fence_check` passes to the database: namespace, type, id, fence and position. Raises StoreError."""
    if not actor.fence:
        raise StoreError(f"fence_check needs policy `exclusive`: namespace {actor.namespace!r} has no fencing tokens")
    key = ActorKey(actor.namespace, actor.actor_type, actor.actor_id)
    check_key(key)
    return actor.namespace, actor.actor_type, actor.actor_id, actor.fence, key.position


def build_finish_rows(actor: FinishingActor) -> list[tuple[SqlValue, ...]]:
    """Return the arguments of `callboard_commit`: a row for the actor, then one for each reminder change.

    Raises what `ActorContext._begin_finish` does.
    """
    finish = actor._begin_finish()  # noqa: SLF001
    commit, required = finish.commit, finish.required
    identity = (actor.namespace, actor.actor_type, actor.actor_id, commit.fence, commit.key.position)
    columns = ("due_at_ms", "set_ms", "token", "period_ms", "schedule", "payload")
    condition = (None, None) if required is None else (required.name, required.token)
    rows = [(*identity, commit.expected_version, commit.value, int(commit.delete), *condition, *[None] * len(columns))]
    # Deletions come first, because the limit on reminders is checked after each row.
    for change in sorted(commit.reminders, key=lambda each: each.reminder is not None):
        values = (None if change.reminder is None else getattr(change.reminder, name) for name in columns)
        rows.append((*identity, None, None, 0, change.name, change.if_token, *values))
    return rows


def render_sql(template: str, arguments: Iterable[SqlValue], *, text: str, binary: str) -> LiteralString:
    """Put arguments into an SQL statement. `text`, `binary`: how the dialect writes these by hexadecimal digits.

    Such digits mean nothing to any driver, so that the statement is as safe as a literal, which psycopg asks for."""

    def literal(value: SqlValue) -> str:
        if isinstance(value, str):
            return text.format(value.encode().hex())
        if isinstance(value, bytes):
            return binary.format(value.hex())
        return "NULL" if value is None else f"{value:d}"

    return cast("LiteralString", template.format(", ".join(map(literal, arguments))))  # type: ignore[redundant-cast]


def find_fence_error(key: ActorKey, fence: int, newest: int, min_fence: int) -> StaleFenceError | None:
    """The error for an access under an old fence, or None if the store may carry the access out and remember its fence.
    `newest`: the fence of the last access to the actor; `min_fence`: of the namespace, 0 if it has none.

    Generations are compared for equality: so a former host stays out even if its generation was higher."""
    if fence == 0:
        return None
    ours, theirs = fence >> COUNTER_BITS, min_fence >> COUNTER_BITS
    if ours != theirs:
        return StoreTakenError(
            f"{key}: this host's placement cluster (generation {ours}) has lost the state store to another cluster "
            f"(generation {theirs}): stop the hosts of one of them; `callboard namespace take-store {key.namespace}` "
            "gives the store to the cluster that it is sent to"
        )
    if fence < newest and ours == newest >> COUNTER_BITS:
        return StaleFenceError(f"{key}: fence {fence} is older than {newest}: another host serves the actor now")
    return None


def make_conflict_error(key: ActorKey, version: int, expected: int) -> VersionConflictError:
    """The error for a write that expected another version."""
    return VersionConflictError(f"{key} has version {version}, not {expected}")


def make_reminder_limit_error(key: ActorKey) -> StoreError:
    """The error for one reminder more than an actor may have."""
    return StoreError(f"{key} has {REMINDERS_PER_ACTOR_MAX} reminders, the most allowed")


class MemoryStore(StateStore):
    """Keeps everything in memory: for tests, and for hosts of one process."""

    def __init__(self) -> None:
        self.store_id = IN_MEMORY + secrets.token_hex(8)
        self._values: dict[ActorKey, Stored] = {}
        self._fences: dict[ActorKey, int] = {}
        self._reminders: dict[ActorKey, dict[str, Reminder]] = {}
        self._ownerships: dict[str, StoreOwnership] = {}

    async def open(self) -> str:
        return self.store_id

    async def get_ownership(self, namespace: str) -> StoreOwnership:
        fences = (fence for key, fence in self._fences.items() if key.namespace == namespace)
        return self._ownerships.get(namespace) or StoreOwnership(fence=max(fences, default=0))

    async def set_ownership(self, namespace: str, ownership: StoreOwnership, *, replaces: str) -> bool:
        if self._ownerships.get(namespace, StoreOwnership()).owner == replaces:
            self._ownerships[namespace] = ownership
        return self._ownerships.get(namespace) == ownership

    async def load(self, key: ActorKey, fence: int) -> Stored:
        check_key(key)
        self._check(key, fence)
        self._advance_fence(key, fence)
        return self._values.get(key, Stored(None, 0))

    async def commit(self, commit: Commit) -> int:
        check_commit(commit)
        key = commit.key
        self._check(key, commit.fence)
        present = self._values.get(key, Stored(None, 0))
        if present.version != commit.expected_version:
            raise make_conflict_error(key, present.version, commit.expected_version)
        reminders = self._reminders.get(key, {})
        for change in select_changes(commit, {name: each.token for name, each in reminders.items()}):
            if change.reminder is None:
                del reminders[change.name]
            else:
                reminders[change.name] = change.reminder
        if reminders:
            self._reminders[key] = reminders
        else:
            self._reminders.pop(key, None)
        self._advance_fence(key, commit.fence)
        value = present.value if commit.value is None and not commit.delete else commit.value
        self._values[key] = Stored(value, present.version + 1)
        return present.version + 1

    async def list_actors(self, query: ActorQuery) -> tuple[str, ...]:
        check_page(query)
        found = sorted(
            key.actor_id
            for key, stored in self._values.items()
            if (key.namespace, key.actor_type) == (query.namespace, query.actor_type)
            and stored.value is not None
            and key.actor_id > query.after
        )
        return tuple(found[: query.limit])

    async def save_reminder(self, reminder: Reminder, *, fence: int, replaces: str | None = None) -> bool:
        check_reminder(reminder)
        self._check(reminder.key, fence)
        of_actor = self._reminders.get(reminder.key, {})
        present = of_actor.get(reminder.name)
        if replaces is None and present is None and len(of_actor) >= REMINDERS_PER_ACTOR_MAX:
            raise make_reminder_limit_error(reminder.key)
        self._advance_fence(reminder.key, fence)
        if replaces is not None and (present is None or present.token != replaces):
            return False
        self._reminders.setdefault(reminder.key, of_actor)[reminder.name] = reminder
        return True

    async def load_reminder(self, key: ActorKey, name: str, *, fence: int) -> Reminder | None:
        check_key(key)
        self._check(key, fence)
        self._advance_fence(key, fence)
        return self._reminders.get(key, {}).get(name)

    async def delete_reminder(self, key: ActorKey, name: str, *, fence: int, token: str | None = None) -> bool:
        check_key(key)
        self._check(key, fence)
        self._advance_fence(key, fence)
        of_actor = self._reminders.get(key, {})
        present = of_actor.get(name)
        if present is None or (token is not None and present.token != token):
            return False
        del of_actor[name]
        if not of_actor:
            del self._reminders[key]
        return True

    async def list_reminders(self, query: ReminderQuery) -> tuple[Reminder, ...]:
        check_page(query)
        found = sorted(self._iter_matching(query), key=lambda reminder: reminder.place)
        return tuple(found[: query.limit])

    def _iter_matching(self, query: ReminderQuery) -> Iterable[Reminder]:
        for key, of_actor in self._reminders.items():
            if (key.namespace, key.actor_type) != (query.namespace, query.actor_type):
                continue
            if not query.first <= key.position < query.first + query.count:
                continue
            for reminder in of_actor.values():
                wanted = reminder.due_at_ms < query.due_before_ms or reminder.set_ms > query.set_after_ms
                if wanted and (query.after is None or reminder.place > query.after):
                    yield reminder

    def _check(self, key: ActorKey, fence: int) -> None:
        ownership = self._ownerships.get(key.namespace, StoreOwnership())
        problem = find_fence_error(key, fence, self._fences.get(key, 0), ownership.fence)
        if problem is not None:
            raise problem

    def _advance_fence(self, key: ActorKey, fence: int) -> None:
        if fence:
            self._fences[key] = fence

    async def close(self) -> None:
        """Does nothing: the next `open` finds all values."""
