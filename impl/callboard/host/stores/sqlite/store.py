"""A state store in a single SQLite file.

Hosts share the file, so that state can follow an actor. A process that freezes inside a transaction blocks all other
writers, but hosts on one machine already share its failures.
"""

import sqlite3
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import LiteralString, override

from callboard.core.state.slot_records import StoreOwnership
from callboard.host.stores.base import (
    MESSAGE_PREFIX,
    PAGE_MAX,
    REMINDERS_PER_ACTOR_MAX,
    UNUSED_KEPT_MS,
    ActorKey,
    ActorQuery,
    Commit,
    FencedActor,
    Reminder,
    ReminderQuery,
    StateStore,
    Stored,
)
from callboard.host.stores.checks import (
    check_commit,
    check_key,
    check_page,
    check_reminder,
    check_retention,
    check_row_count,
    count_reminders,
    make_conflict_error,
    make_missing_message_error,
    make_reminder_limit_error,
    select_changes,
)
from callboard.host.stores.classes import SEARCH_RECEIPTS, build_search_arguments
from callboard.host.stores.entries import EntryRange
from callboard.host.stores.fencing import build_fence_arguments, find_fence_error, make_missing_token_error, render_sql
from callboard.host.stores.identity import StoreIdentity
from callboard.host.stores.rows.messages import count_first_attempt
from callboard.host.stores.scan import EntryQuery, EntryRow, StateRow
from callboard.host.stores.sqlite.database import SqliteDatabase
from callboard.host.stores.sqlite.receipts import list_expired, remove_receipts
from callboard.host.stores.sqlite.scans import read_entry_page, read_state_page
from callboard.host.stores.sqlite.schema import FENCED_NAMESPACES, IS_RECEIPT, NOW_MS
from callboard.util.validation import SettingError

WAL_RESET_FIXES = ((3, 44, 6), (3, 50, 7), (3, 51, 3))
"""The first versions without the race in https://sqlite.org/wal.html#walresetbug."""
_READ_ACTOR = """
SELECT value, version, a.fence, f.fence FROM (SELECT ? AS namespace, ? AS type, ? AS id)
    LEFT JOIN callboard_actor a USING (namespace, type, id) LEFT JOIN callboard_floor f USING (namespace)"""
_READ_FORGOTTEN = """
SELECT coalesce(max(fence) FILTER (WHERE generation = ? >> 32), 0), coalesce(max(version), 0)
    FROM callboard_forgotten WHERE namespace = ? AND type = ? AND position = ?"""
_INSERT_ACTOR = (
    f"INTO callboard_actor (namespace, type, id, value, version, fence, used_ms) VALUES (?, ?, ?, ?, ?, ?, {NOW_MS})"
)
_UPSERT_ACTOR = f"INSERT {_INSERT_ACTOR} ON CONFLICT (namespace, type, id) DO UPDATE SET used_ms = excluded.used_ms"
_SET_FENCE = f"{_UPSERT_ACTOR}, fence = excluded.fence"
_SET_VERSION = f"{_UPSERT_ACTOR}, version = excluded.version"
_SET_STATE = f"{_SET_VERSION}, value = excluded.value"
_DELETE_STATE = f"REPLACE {_INSERT_ACTOR}"
"""Inserts a row, which makes a trigger delete the actor's entries."""
_WHERE = "WHERE namespace = ? AND type = ? AND id = ?"
_OF_ACTOR = "WHERE namespace = ? AND type = ? AND position = ? AND id = ?"
_COLUMNS = "id, name, due_ms, period_ms, payload, token, schedule, attempts, unfinished, set_ms"
_sql = partial(render_sql, text="CAST(X'{}' AS TEXT)")


class SqliteStore(StateStore):
    """A state store in an SQLite file, shared by the hosts on one machine. Requires SQLite 3.34 or newer.

    Args:
        path: The database file. If it does not exist, it is created with mode 600.
        timeout_ms: How long to wait for a database lock.

    Raises:
        ValueError: `path` is ":memory:".
    """

    def __init__(self, path: str | Path, *, timeout_ms: int = 5000) -> None:
        self.path = Path(path)
        if str(self.path) == ":memory:":
            raise SettingError("path is ':memory:', but SqliteStore needs a file: use MemoryStore() instead")
        self.rejected = 0
        """The number of operations rejected for a stale fencing token."""
        self._database = SqliteDatabase(self.path, timeout_ms)

    @staticmethod
    def fence_check(actor: FencedActor) -> LiteralString:
        """Return an SQL statement that fences your own transaction in the store's file.

        Execute it after `BEGIN IMMEDIATE`, and await nothing until you commit: all hosts wait for the file's lock.
        See `PostgresStore.fence_check` for the guarantees and errors.

        Args:
            actor: An actor's context, or an `OwnedKey`.
        """
        return _sql("INSERT INTO callboard_fence_check VALUES ({})", build_fence_arguments(actor))

    @override
    async def open(self) -> str:
        return await self._database.open()

    async def ping(self, _namespace: str, /) -> None:
        """Check that the files are still there, without waiting for a lock.

        Raises:
            StoreUnavailableError: The store is closed, or one of its files was deleted or replaced.
        """
        await self._database.check()

    async def read_identity(self) -> StoreIdentity:
        """Return the store's current id, and which file this is.

        Raises:
            StoreUnavailableError: The store cannot be read.
        """

        def read(connection: sqlite3.Connection) -> StoreIdentity:
            (store_id,) = connection.execute("SELECT id FROM callboard_store").fetchone()
            inode = self._database.inode  # containers that share the file may see other paths and device numbers
            return StoreIdentity(store_id, f"the file with inode {inode}" if inode else "")

        return await self._database.run_in_transaction(read, begin="BEGIN")

    def list_risks(self) -> list[str]:
        """Return how this store could lose data, for `callboard doctor`. This does not access the database."""
        version = sqlite3.sqlite_version_info
        if version >= max(WAL_RESET_FIXES) or any(fix[:2] == version[:2] and fix <= version for fix in WAL_RESET_FIXES):
            return []
        return [
            (
                f"SQLite {sqlite3.sqlite_version} can, rarely, corrupt a file that the application writes too "
                "(the WAL-reset bug). Use a Python with SQLite 3.51.3 or newer, 3.50.7 or 3.44.6, or use PostgreSQL"
            )
        ]

    # -- ownership ---------------------------------------------------------------------------------------

    @override
    async def get_ownership(self, namespace: str) -> StoreOwnership:
        return await self._database.run_in_transaction(
            lambda connection: _read_ownership(connection, namespace), begin="BEGIN"
        )

    @override
    async def set_ownership(self, namespace: str, ownership: StoreOwnership, *, replaces: str) -> bool:
        def write(connection: sqlite3.Connection) -> bool:
            if _read_ownership(connection, namespace).owner == replaces:
                row = (namespace, ownership.owner, ownership.fence, ownership.lease_ms)
                connection.execute(
                    "INSERT OR REPLACE INTO callboard_floor (namespace, owner, fence, lease_ms) VALUES (?, ?, ?, ?)",
                    row,
                )
            return _read_ownership(connection, namespace) == ownership

        return await self._database.run_in_transaction(write)

    async def read_progress(self, namespace: str) -> int:
        """Return the namespace's progress counter."""
        select = "SELECT coalesce(max(progress), 0) FROM callboard_progress WHERE namespace = ?"
        row = await self._database.run_in_transaction(
            lambda each: each.execute(select, (namespace,)).fetchone(), begin="BEGIN"
        )
        return int(row[0])

    async def advance_progress(self, namespace: str, seen: int) -> None:
        """Add 1 to the namespace's progress counter, unless it has changed since it was `seen`."""
        write = (
            "INSERT INTO callboard_progress VALUES (?, 1) "
            "ON CONFLICT (namespace) DO UPDATE SET progress = progress + 1 WHERE progress = ?"
        )
        await self._database.run_in_transaction(lambda each: each.execute(write, (namespace, seen)).rowcount)

    # -- classes -----------------------------------------------------------------------------------------

    async def load_classes(self, namespace: str) -> dict[str, bytes]:
        """See `ClassStore`."""
        select = "SELECT type, record FROM callboard_class WHERE namespace = ?"
        return await self._database.run_in_transaction(
            lambda connection: dict(connection.execute(select, (namespace,))), begin="BEGIN"
        )

    async def save_class(self, namespace: str, actor_type: str, record: bytes, *, replaces: bytes | None) -> bool:
        """See `ClassStore`."""
        write = (
            "REPLACE INTO callboard_class (namespace, type, record) SELECT :namespace, :type, :record "
            "WHERE :replaces IS (SELECT record FROM callboard_class WHERE namespace = :namespace AND type = :type)"
        )
        row = {"namespace": namespace, "type": actor_type, "record": record, "replaces": replaces}
        return await self._database.run_in_transaction(lambda connection: connection.execute(write, row).rowcount == 1)

    async def has_receipts(self, namespace: str, actor_type: str, method: str) -> bool:
        """See `ClassStore`."""
        select, arguments = SEARCH_RECEIPTS.replace("$", "?"), build_search_arguments(namespace, actor_type, method)

        def search(after: str, connection: sqlite3.Connection) -> tuple[str | None, int]:
            last, found = connection.execute(select, (*arguments, after)).fetchone()
            return last, found

        after: str | None = ""
        while after is not None:
            after, found = await self._database.run_in_transaction(partial(search, after), begin="BEGIN")
            if found:
                return True
        return False

    # -- state -------------------------------------------------------------------------------------------

    @override
    async def load(self, key: ActorKey, fence: int) -> Stored:
        check_key(key)

        def load(connection: sqlite3.Connection) -> Stored:
            value, version, _ = self._check_fence(connection, key, fence)
            if fence and value is None:
                touch = f"UPDATE callboard_actor SET used_ms = {NOW_MS} {_WHERE} AND used_ms < {NOW_MS} - 1000"  # noqa: S608
                connection.execute(touch, (key.namespace, key.actor_type, key.actor_id))
            return Stored(value, version)

        return await self._database.run_in_batch(load)

    @override
    # @spec: tla/stores/DurableMessages.tla::StoreSend, StoreRun
    async def commit(self, commit: Commit) -> int:
        check_commit(commit)
        return await self._database.run_in_batch(partial(self._apply_commit, commit), commit.size_bytes)

    def _apply_commit(self, commit: Commit, connection: sqlite3.Connection) -> int:
        key = commit.key
        self._require_token(connection, key, commit.fence)
        _, version, newest = self._check_fence(connection, key, commit.fence)
        if version != commit.expected_version:
            raise make_conflict_error(key, version, commit.expected_version)
        version += 1
        row = (key.namespace, key.actor_type, key.actor_id, commit.value, version, newest)
        write = _DELETE_STATE if commit.delete else _SET_VERSION if commit.value is None else _SET_STATE
        written = connection.execute(write, row)
        check_row_count(key, written.rowcount)
        if commit.delete or commit.reminders or commit.messages:
            actor = (key.namespace, key.actor_type, key.position, key.actor_id)
            tokens = dict(connection.execute(f"SELECT name, token FROM callboard_reminder {_OF_ACTOR}", actor))  # noqa: S608
            for change in select_changes(commit, tokens):
                _write_reminder(connection, key, change.name, change.reminder)
        if not all(_delete_row(connection, each.sender, each.name, each.token) for each in commit.delivered):
            raise make_missing_message_error(key)
        for entry_key, value in commit.entries:
            place = (key.namespace, key.actor_type, key.actor_id, entry_key)
            if value is None:
                connection.execute(f"DELETE FROM callboard_entry {_WHERE} AND key = ?", place)  # noqa: S608
            else:
                written = connection.execute("REPLACE INTO callboard_entry VALUES (?, ?, ?, ?, ?)", (*place, value))
                check_row_count(key, written.rowcount)
        return version

    async def read_entries(self, key: ActorKey, version: int, wanted: EntryRange) -> dict[bytes, bytes]:
        """See `EntryStore`."""
        return (await self._read_entries(key, version, wanted))[1]

    async def peek_entries(self, key: ActorKey, wanted: EntryRange) -> tuple[int, dict[bytes, bytes]]:
        """See `EntryStore`."""
        return await self._read_entries(key, None, wanted)

    async def _read_entries(
        self, key: ActorKey, version: int | None, wanted: EntryRange
    ) -> tuple[int, dict[bytes, bytes]]:
        actor = (key.namespace, key.actor_type, key.actor_id)
        select = f"SELECT key, value FROM callboard_entry {_WHERE} AND key >= ? AND key < ? ORDER BY key"  # noqa: S608
        select += " DESC" if wanted.reverse else ""

        def read(connection: sqlite3.Connection) -> tuple[int, dict[bytes, bytes]]:
            [found] = connection.execute(f"SELECT max(version) FROM callboard_actor {_WHERE}", actor).fetchone()  # noqa: S608
            if found is None:  # as in `load`
                _, found = connection.execute(_READ_FORGOTTEN, (0, *actor[:2], key.position)).fetchone()
            if version is not None and found != version:
                raise make_conflict_error(key, found, version)
            with closing(connection.execute(select, (*actor, wanted.first, wanted.end))) as rows:
                return found, wanted.take(rows)

        return await self._database.run_in_batch(read)

    async def forget_unused(
        self, namespace: str, *, after_ms: int = UNUSED_KEPT_MS, expired_by_ms: int | None = None
    ) -> int:
        """Remove expired receipts, and the rows of unused actors. See `PostgresStore.forget_unused`."""
        check_retention(after_ms)
        removed, after = 0, ("", "")
        while page := await self._database.run_in_transaction(partial(_list_rows, namespace, after), begin="BEGIN"):
            find_expired = partial(list_expired, namespace, (*after, *page[-1][:2]), after_ms, expired_by_ms)
            while expired := await self._database.run_in_transaction(find_expired, begin="BEGIN"):
                if not await self._database.run_in_transaction(partial(remove_receipts, expired)):
                    break
            if keys := [ActorKey(namespace, actor_type, actor_id) for actor_type, actor_id, empty in page if empty]:
                removed += await self._database.run_in_transaction(partial(_forget_rows, keys, after_ms))
            after = page[-1][:2]
        return removed

    @override
    async def list_actors(self, query: ActorQuery) -> tuple[str, ...]:
        check_page(query)
        select = (
            "SELECT id FROM callboard_actor WHERE namespace = ? AND type = ? AND id > ? AND value IS NOT NULL "
            "ORDER BY id LIMIT ?"
        )
        place = (query.namespace, query.actor_type, query.after, query.limit)
        return await self._database.run_in_transaction(
            lambda connection: tuple(row[0] for row in connection.execute(select, place)), begin="BEGIN"
        )

    async def list_states(self, query: ActorQuery) -> list[StateRow]:
        """See `ScanStore`."""
        check_page(query)
        return await self._database.run_in_transaction(partial(read_state_page, query), begin="BEGIN")

    async def list_entries(self, query: EntryQuery) -> list[EntryRow]:
        """See `ScanStore`."""
        return await self._database.run_in_transaction(partial(read_entry_page, query), begin="BEGIN")

    def _require_token(self, connection: sqlite3.Connection, key: ActorKey, fence: int) -> None:
        is_fenced = f"SELECT 1 FROM {FENCED_NAMESPACES} AND namespace = ?"  # noqa: S608
        if not fence and connection.execute(is_fenced, (key.namespace,)).fetchone():
            self.rejected += 1
            raise make_missing_token_error(key)

    def _check_fence(self, connection: sqlite3.Connection, key: ActorKey, fence: int) -> tuple[bytes | None, int, int]:
        """Check and record `fence`, and return the actor's value, version and latest token."""
        identity = (key.namespace, key.actor_type, key.actor_id)
        value, version, own, floor = connection.execute(_READ_ACTOR, identity).fetchone()
        newest = own = own or 0
        if version is None or (fence and not own):
            place = (fence, key.namespace, key.actor_type, key.position)
            newest, first_version = connection.execute(_READ_FORGOTTEN, place).fetchone()
            version = first_version if version is None else version
        problem = find_fence_error(key, fence, newest, floor or 0)
        if problem is not None:
            self.rejected += 1
            raise problem
        if fence in {0, own}:
            return value, version, own
        written = connection.execute(_SET_FENCE, (*identity, None, version, fence))
        check_row_count(key, written.rowcount)
        return value, version, fence

    # -- messages ----------------------------------------------------------------------------------------

    async def load_message(self, sender: ActorKey, queue: str) -> Reminder | None:
        """See `MessageStore`."""
        return await self._database.run_in_batch(lambda connection: _read_message(connection, sender, queue))

    async def begin_message(self, sender: ActorKey, queue: str) -> tuple[Reminder | None, bool]:
        """See `MessageStore`."""

        def begin(connection: sqlite3.Connection) -> tuple[Reminder | None, bool]:
            row = _read_message(connection, sender, queue)
            if (begun := count_first_attempt(row)) is not None:
                _write_reminder(connection, sender, begun.name, begun)
            return row, begun is not None

        return await self._database.run_in_batch(begin)

    async def update_message(self, row: Reminder) -> None:
        """See `MessageStore`."""

        def update(connection: sqlite3.Connection) -> None:
            present = _parse_reminder(connection, row.key, row.name)
            if present is not None and present.token == row.token:
                _write_reminder(connection, row.key, row.name, row)

        await self._database.run_in_batch(update, len(row.payload))

    # -- reminders ---------------------------------------------------------------------------------------

    @override
    async def save_reminder(self, reminder: Reminder, *, fence: int, replaces: str | None = None) -> bool:
        check_reminder(reminder)

        def save(connection: sqlite3.Connection) -> bool:
            key = reminder.key
            self._require_token(connection, key, fence)
            self._check_fence(connection, key, fence)
            present = _parse_reminder(connection, key, reminder.name)
            if replaces is not None and (present is None or present.token != replaces):
                return False
            actor = (key.namespace, key.actor_type, key.position, key.actor_id)
            if present is None:
                names = connection.execute(f"SELECT name FROM callboard_reminder {_OF_ACTOR}", actor)  # noqa: S608
                if count_reminders(name for (name,) in names) >= REMINDERS_PER_ACTOR_MAX:
                    raise make_reminder_limit_error(key)
            _write_reminder(connection, key, reminder.name, reminder)
            return True

        return await self._database.run_in_batch(save, len(reminder.payload))

    @override
    async def load_reminder(self, key: ActorKey, name: str, *, fence: int) -> Reminder | None:
        check_key(key)

        def load(connection: sqlite3.Connection) -> Reminder | None:
            self._check_fence(connection, key, fence)
            return _parse_reminder(connection, key, name)

        return await self._database.run_in_batch(load)

    @override
    async def delete_reminder(self, key: ActorKey, name: str, *, fence: int, token: str | None = None) -> bool:
        check_key(key)

        def delete(connection: sqlite3.Connection) -> bool:
            self._check_fence(connection, key, fence)
            return _delete_row(connection, key, name, token)

        return await self._database.run_in_batch(delete)

    @override
    async def list_reminders(self, query: ReminderQuery) -> tuple[Reminder, ...]:
        check_page(query)
        after = query.after if query.after is not None else (-1, "", "")

        def page(connection: sqlite3.Connection) -> tuple[Reminder, ...]:
            rows = connection.execute(
                f"SELECT {_COLUMNS} FROM callboard_reminder WHERE namespace = ? AND type = ? "  # noqa: S608
                "AND position >= ? AND position < ? AND (position, id, name) > (?, ?, ?) "
                "AND (due_ms < ? OR set_ms > ?) AND (? OR instr(name, ?) <> 1) ORDER BY position, id, name LIMIT ?",
                (
                    *(query.namespace, query.actor_type, query.first, query.first + query.count),
                    *(*after, query.due_before_ms, query.set_after_ms, query.with_messages, MESSAGE_PREFIX),
                    query.limit,
                ),
            )
            return tuple(
                Reminder(ActorKey(query.namespace, query.actor_type, actor_id), *rest) for actor_id, *rest in rows
            )

        return await self._database.run_in_transaction(page, begin="BEGIN")

    @override
    async def close(self) -> None:
        await self._database.close()


def _read_ownership(connection: sqlite3.Connection, namespace: str) -> StoreOwnership:
    row = connection.execute(
        "SELECT owner, fence, lease_ms FROM callboard_floor WHERE namespace = ?", (namespace,)
    ).fetchone()
    if row is not None:
        return StoreOwnership(*row)
    (highest,) = connection.execute(
        "SELECT max(fence) FROM (SELECT namespace, fence FROM callboard_actor "
        "UNION ALL SELECT namespace, fence FROM callboard_forgotten) WHERE namespace = ?",
        (namespace,),
    ).fetchone()
    return StoreOwnership(fence=highest or 0)


def _list_rows(namespace: str, after: tuple[str, str], connection: sqlite3.Connection) -> list[tuple[str, str, bool]]:
    """Return a page of actors: type, id, and whether the actor has no state."""
    return connection.execute(
        "SELECT type, id, value IS NULL FROM callboard_actor WHERE namespace = ? AND (type, id) > (?, ?) "
        "ORDER BY type, id LIMIT ?",
        (namespace, *after, PAGE_MAX),
    ).fetchall()


def _forget_rows(keys: list[ActorKey], after_ms: int, connection: sqlite3.Connection) -> int:
    """Delete the unused actors among `keys`, and return how many there were."""
    select = (
        f"SELECT fence >> 32, fence, version FROM callboard_actor {_WHERE} AND value IS NULL "  # noqa: S608
        f"AND used_ms <= {NOW_MS} - ? AND NOT EXISTS (SELECT 1 FROM callboard_reminder {_OF_ACTOR}) "
        f"AND NOT EXISTS (SELECT 1 FROM callboard_entry {_WHERE} AND {IS_RECEIPT})"
    )
    removed = []
    for key in keys:
        actor, place = (key.namespace, key.actor_type, key.actor_id), (key.namespace, key.actor_type, key.position)
        if row := connection.execute(select, (*actor, after_ms, *place, key.actor_id, *actor)).fetchone():
            connection.execute(f"DELETE FROM callboard_actor {_WHERE}", actor)  # noqa: S608
            removed.append((*place, *row))
    connection.executemany(
        "INSERT INTO callboard_forgotten (namespace, type, position, generation, fence, version) "
        "VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT (namespace, type, position, generation) "
        "DO UPDATE SET fence = max(fence, excluded.fence), version = max(version, excluded.version)",
        removed,
    )
    return len(removed)


def _write_reminder(connection: sqlite3.Connection, key: ActorKey, name: str, reminder: Reminder | None) -> None:
    """Set a reminder, or delete an existing one if `reminder` is None."""
    identity = (key.namespace, key.actor_type, key.position, key.actor_id, name)
    if reminder is None:
        written = connection.execute(f"DELETE FROM callboard_reminder {_OF_ACTOR} AND name = ?", identity)  # noqa: S608
    else:
        values = (reminder.due_at_ms, reminder.period_ms, reminder.payload, reminder.token, reminder.schedule)
        written = connection.execute(
            f"INSERT OR REPLACE INTO callboard_reminder (namespace, type, position, {_COLUMNS}) "  # noqa: S608
            "VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
            (*identity, *values, reminder.attempts, reminder.unfinished, reminder.set_ms),
        )
    check_row_count(key, written.rowcount)


def _delete_row(connection: sqlite3.Connection, key: ActorKey, name: str, token: str | None) -> bool:
    """Delete a reminder or message unless it has another token, and return whether a row was deleted."""
    deleted = connection.execute(
        f"DELETE FROM callboard_reminder {_OF_ACTOR} AND name = ? AND (? IS NULL OR token = ?)",  # noqa: S608
        (key.namespace, key.actor_type, key.position, key.actor_id, name, token, token),
    )
    return deleted.rowcount == 1


def _read_message(connection: sqlite3.Connection, sender: ActorKey, queue: str) -> Reminder | None:
    row = connection.execute(
        f"SELECT {_COLUMNS} FROM callboard_reminder {_OF_ACTOR} AND name > ? ORDER BY name LIMIT 1",  # noqa: S608
        (sender.namespace, sender.actor_type, sender.position, sender.actor_id, queue),
    ).fetchone()
    return Reminder(sender, *row[1:]) if row is not None and row[1].startswith(queue) else None


def _parse_reminder(connection: sqlite3.Connection, key: ActorKey, name: str) -> Reminder | None:
    row = connection.execute(
        f"SELECT {_COLUMNS} FROM callboard_reminder {_OF_ACTOR} AND name = ?",  # noqa: S608
        (key.namespace, key.actor_type, key.position, key.actor_id, name),
    ).fetchone()
    return None if row is None else Reminder(key, *row[1:])
