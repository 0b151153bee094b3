"""A PostgreSQL state store, for hosts on multiple machines: `pip install 'callboard[postgres]'`."""

import asyncio
from functools import partial
from typing import Any, LiteralString, cast, override

import msgspec

from callboard.core.state.slot_records import StoreOwnership
from callboard.core.state.store_owners import FAILOVER
from callboard.host.common.errors import StaleFenceError, StoreError, StoreUnavailableError
from callboard.host.stores.base import (
    ALARM,
    MESSAGE_PREFIX,
    MESSAGES_PER_ACTOR_MAX,
    PAGE_MAX,
    UNUSED_KEPT_MS,
    ActorKey,
    ActorQuery,
    Commit,
    FencedActor,
    Reminder,
    ReminderChange,
    ReminderQuery,
    StateStore,
    Stored,
    generate_store_id,
)
from callboard.host.stores.batching import Batcher, RolledBackError
from callboard.host.stores.checks import (
    check_commit,
    check_key,
    check_page,
    check_reminder,
    check_retention,
    make_conflict_error,
    make_message_limit_error,
    make_missing_message_error,
    make_reminder_limit_error,
)
from callboard.host.stores.classes import SEARCH_RECEIPTS, build_search_arguments
from callboard.host.stores.entries import EntryRange
from callboard.host.stores.fencing import build_fence_arguments, find_fence_error, make_missing_token_error, render_sql
from callboard.host.stores.identity import StoreIdentity
from callboard.host.stores.postgres import migration, schema, status
from callboard.host.stores.postgres.batches import (
    UPDATED,
    Request,
    describe_read,
    encode_json,
    encode_requests,
    join_states,
    update_states,
)
from callboard.host.stores.postgres.pool import require_asyncpg
from callboard.host.stores.postgres.receipts import remove_expired
from callboard.host.stores.postgres.scans import read_entry_page, read_state_page
from callboard.host.stores.postgres.sessions import Session, Sessions, format_error
from callboard.host.stores.postgres.url import parse_url
from callboard.host.stores.rows.delayed import TOKEN_PREFIX
from callboard.host.stores.scan import EntryQuery, EntryRow, StateRow
from callboard.util.logs import get_logger
from callboard.util.validation import SettingError, find_number_problem

log = get_logger(__name__)

SERVER_VERSION_MIN = 14
"""Older servers do not report that they have become read-only, so a host could keep reading from a former primary."""
_FAILOVER = f"CASE f.history WHEN callboard_history() THEN '' ELSE '{FAILOVER}' || callboard_history() END"
"""The suffix added to the owner of ownership record `f` after a database failover."""
_SEARCH_TIMEOUT_MS = 300_000
"""Timeout for finding a namespace's highest fencing token, which is needed only until it has an ownership record."""
_LOCK_POLL_MS = 50
_SERVER_FAILURES = ("08", "25", "40003", "53", "57", "58")
"""SQLSTATE prefixes of errors that no single request causes, or that leave the outcome of the commit unknown."""
_LIST_ROWS = (
    "SELECT type, id FROM callboard_actor WHERE namespace = $1 AND (type, id) > ($2, $3) ORDER BY 1, 2 LIMIT $4"
)
_FORGET = "SELECT callboard_forget($1, $2, $3, $4, $5)"
_COUNT_MESSAGES = f"""
SELECT count(*) FROM callboard_reminder WHERE (namespace, type, position, id) = ($1, $2, $3, $4)
    AND starts_with(name, '{MESSAGE_PREFIX}') AND name <> '{ALARM}' AND NOT starts_with(token, '{TOKEN_PREFIX}')"""  # noqa: S608
_COLUMNS = "id, name, due_ms, period_ms, payload, token, schedule, attempts, unfinished, set_ms"
# A locked row is skipped, because it would hold up the whole batch. The requests are JSON, because asyncpg is slow to
# encode arrays, and PostgreSQL would plan the statement again for each short one.
_LOAD_MESSAGES = f"""
WITH first AS (
    SELECT first.*, number, begins FROM ROWS FROM (
        json_to_recordset($1) AS (namespace TEXT, type TEXT, position INTEGER, id TEXT, name TEXT, begins BOOLEAN)
    ) WITH ORDINALITY queue (namespace, type, position, id, name, begins, number)
    LEFT JOIN LATERAL (
        SELECT ctid AS place, {_COLUMNS} FROM callboard_reminder r
        WHERE (r.namespace, r.type, r.position, r.id) = (queue.namespace, queue.type, queue.position, queue.id)
            AND r.name BETWEEN queue.name AND queue.name || '~' ORDER BY r.name LIMIT 1
    ) first ON true
), free AS (
    SELECT ctid AS place FROM callboard_reminder
    WHERE ctid = ANY (ARRAY(SELECT place FROM first WHERE begins AND attempts = 0 AND unfinished = 0))
    FOR UPDATE SKIP LOCKED
), written AS (
    UPDATE callboard_reminder SET attempts = 1, unfinished = 1 WHERE ctid = ANY (ARRAY(SELECT place FROM free))
    RETURNING token
)
SELECT begins AND token IN (SELECT token FROM written) AS begun, {_COLUMNS} FROM first ORDER BY number"""  # noqa: S608
_REJECTIONS = {schema.TOO_MANY_REMINDERS: make_reminder_limit_error, schema.MISSING_MESSAGE: make_missing_message_error}
_sql = partial(render_sql, text="convert_from(decode('{}', 'hex'), 'UTF8')")


class PostgresStore(StateStore):
    """A state store in PostgreSQL 14 or newer, for hosts on multiple machines. Requires `callboard[postgres]`.

    The first host of each release creates or updates the store's tables and functions. Concurrent loads, commits and
    reminder operations are batched into one statement and one commit, but checked individually.

    After a database failover, the store rejects all fencing tokens until the hosts have rejoined, which they do
    automatically. Calls then wait for the longest lease recorded in the store. After shortening a namespace's lease,
    restart one host once calls succeed, which updates that record. If the server rejects `pg_control_system`,
    `pg_current_wal_lsn` or `pg_walfile_name`, each of its restarts counts as a failover.

    Only the role that creates a store has access to it. Any other role gets an error that names the GRANT to run.
    Where `synchronous_commit` is `off`, the store turns it on for its writes, including transactions that contain
    `fence_check`.

    The DSN may point to a pooler such as PgBouncer with `pool_mode = transaction`. Each batch then runs in an explicit
    transaction and leaves no session state.

    Example:
        ```python
        store = PostgresStore("postgresql://app@db.internal/shop")
        async with Host(actors=[Cart], store=store) as host:
            await host.serve_until_signal()
        ```

    Args:
        dsn: A URL such as "postgresql://user@host/database". The password may come from PGPASSWORD or a password file.
            With several servers (`db1,db2`), the store uses the first that accepts writes, until it fails.
        connections_max: The size of this host's connection pool. If the server refuses more, the open ones are shared.
        timeout_ms: The timeout for each statement and, unless the URL has `connect_timeout`, for connecting to each
            server. An operation waits for a free connection for as long as the database keeps responding on the others.

    Raises:
        ValueError: The URL is ambiguous or has an unsupported parameter, or a number is out of range.
    """

    def __init__(self, dsn: str, *, connections_max: int = 10, timeout_ms: int = 5000) -> None:
        try:
            url = parse_url(dsn)
        except (SettingError, TypeError) as error:
            raise error.with_traceback(None) from None
        finally:
            del dsn  # error trackers upload the local variables of this frame and the parser's
        for name, value in (("connections_max", connections_max), ("timeout_ms", timeout_ms)):
            if problem := find_number_problem(name, value, 1):
                raise SettingError(problem)
        self.name = str(url)
        """The DSN without credentials, for messages."""
        self.rejected = 0
        """The number of operations rejected for a stale fencing token."""
        self._sessions = Sessions(url, connections_max, timeout_ms)
        self._skips_fsync = False
        self._batcher = Batcher(self.name, self._execute_batch, connections=connections_max, timeout_ms=timeout_ms)
        self._reads = Batcher(self.name, self._execute_reads, connections=connections_max, timeout_ms=timeout_ms)
        """Fetches the values that batches have deferred."""
        self._messages = Batcher(self.name, self._load_messages, connections=connections_max, timeout_ms=timeout_ms)
        self._entries = Batcher(self.name, self._read_entries, connections=connections_max, timeout_ms=timeout_ms)

    @staticmethod
    def fence_check(actor: FencedActor) -> LiteralString:
        """Return an SQL statement that fences your own transaction in the store's database.

        Execute it with any driver. It fails if a newer owner has loaded the actor's state or committed its own check.
        If it succeeds, no newer owner can do either until your transaction ends. A check that is rolled back does not
        fence earlier owners. With SQLAlchemy, wrap the statement in `text`.

        Example:
            ```python
            async with connection.transaction():
                await connection.execute(PostgresStore.fence_check(self.context))
                await connection.execute("UPDATE account SET cents = 0 WHERE id = $1", self.context.actor_id)
            ```

        Args:
            actor: An actor's context, or an `OwnedKey`.

        Raises:
            StoreError: The namespace's policy has no fencing tokens.
        """
        return _sql("SELECT callboard_fence_check({})", build_fence_arguments(actor))

    @override
    async def open(self) -> str:
        require_asyncpg(self.name)
        was_open = self._sessions.is_open
        if not was_open:
            await self._sessions.open()
        try:
            if (store_id := await self._read_id()) is None:
                await self._migrate()
                store_id = await self._read_id()
            assert store_id is not None, "migrated"
            if not was_open:
                await self._report_setup()
            return store_id
        except BaseException:
            if not was_open:
                await self.close()
            raise

    async def _read_id(self) -> str | None:
        """Return the store's id, or None if its schema needs a migration."""
        async with self._sessions.borrow() as connection:
            version, encoding, exists, is_outdated = await connection.fetchrow(
                "SELECT current_setting('server_version_num')::int / 10000, current_setting('server_encoding'), "
                "to_regclass('callboard_store') IS NOT NULL, "
                f"{migration.IS_OUTDATED} OR {migration.STORED_REVISION} < {schema.REVISION}"
            )
            if grants := await connection.fetchval(migration.MISSING_GRANTS if exists else migration.MISSING_USAGE):
                raise StoreUnavailableError(
                    f"store {self.name}: permission denied. As the store's owner, run: {grants}"
                )
            row = await connection.fetchrow("SELECT id, format FROM callboard_store") if exists else None
        if version < SERVER_VERSION_MIN:
            text = f"the server runs PostgreSQL {version}; callboard needs {SERVER_VERSION_MIN} or newer"
            raise StoreUnavailableError(f"store {self.name}: {text}")
        if row is None and encoding not in {"UTF8", "SQL_ASCII"}:  # an existing store must still open
            text = f"the database has the encoding {encoding}, which cannot hold every actor id"
            remedy = "use one from: CREATE DATABASE name ENCODING 'UTF8' LOCALE 'C' TEMPLATE template0"
            raise StoreUnavailableError(f"store {self.name}: {text}; {remedy}")
        if row is not None and row["format"] > schema.FORMAT:
            text = f"store {self.name} has format {row['format']}; this callboard knows formats up to {schema.FORMAT}"
            raise StoreUnavailableError(text)
        return None if row is None or is_outdated or not await self._can_read_history() else str(row["id"])

    async def _can_read_history(self) -> bool:
        """Return False if the store relies on WAL functions that this server rejects, as after a move by dump."""
        import asyncpg

        async with self._sessions.borrow() as connection:
            try:
                await connection.execute("SELECT callboard_history()")
            except asyncpg.PostgresError as error:
                if error.sqlstate not in schema.UNAVAILABLE_FUNCTION:
                    raise
                return False
        return True

    async def _report_setup(self) -> None:
        async with self._sessions.borrow() as connection:
            roles, uses_start_time, self._skips_fsync = await connection.fetchrow(
                f"SELECT ({migration.OTHER_ROLES}), {schema.USES_START_TIME}, {status.SKIPS_FSYNC}"
            )
        if roles:
            text = "other database roles have access to actor state; if that is not intended, revoke their privileges"
            log.warning(text, store=self.name, roles=roles)
        if uses_start_time:
            log.info("without WAL functions, each restart of the database counts as a failover", store=self.name)

    async def _migrate(self) -> None:
        import asyncpg

        async with self._sessions.borrow() as connection:
            revoked = await connection.fetchval(migration.DEFAULT_GRANTEES)
            try:
                await connection.execute(migration.build_migration(generate_store_id("postgres")))
            except asyncpg.InsufficientPrivilegeError as error:
                raise StoreUnavailableError(
                    f"store {self.name} needs schema revision {schema.REVISION} for this server, which this role "
                    f"cannot install ({format_error(error)}). To migrate, run `await PostgresStore(dsn).open()` once "
                    "with the role that owns the callboard tables and functions. Running hosts can stay up"
                ) from None
        if revoked:
            text = (
                "the new store is private, so these roles lost their default privileges on it; a backup role's pg_dump "
                "fails until you run: GRANT pg_read_all_data TO the_role"
            )
            log.warning(text, store=self.name, roles=revoked)

    async def read_identity(self) -> StoreIdentity:
        """Return the store's current id, and which server, database and schema it is in.

        Raises:
            StoreUnavailableError: The store cannot be read.
        """
        async with self._sessions.borrow() as connection:
            store_id, has_location, self._skips_fsync = await connection.fetchrow(status.IDENTITY)
            return StoreIdentity(store_id, await connection.fetchval(status.LOCATION) if has_location else "")

    async def ping(self, _namespace: str, /) -> None:
        """Make one round trip to the server, on a temporary connection if the whole pool is in use.

        Raises:
            StoreUnavailableError: The server is not responding.
        """
        await self._sessions.ping()

    def list_risks(self) -> list[str]:
        """Return how this store could lose data, for `callboard doctor`. This does not access the database."""
        text = "PostgreSQL runs with fsync=off, so a crash of its machine can lose commits or corrupt it. Set fsync=on"
        return [text] if self._skips_fsync else []

    # -- ownership ---------------------------------------------------------------------------------------

    @override
    async def get_ownership(self, namespace: str) -> StoreOwnership:
        ownership = f"SELECT owner || {_FAILOVER}, fence, lease_ms FROM callboard_floor f WHERE namespace = $1"  # noqa: S608
        highest = (
            "SELECT greatest(max(fence), (SELECT max(fence) FROM callboard_forgotten WHERE namespace = $1), 0) "
            "FROM callboard_actor WHERE namespace = $1"
        )
        async with self._sessions.borrow() as connection:
            row = await connection.fetchrow(ownership, namespace)
            if row is not None:
                return StoreOwnership(*row)
            fence = await connection.fetchval(highest, namespace, timeout_ms=_SEARCH_TIMEOUT_MS)
            failover = await connection.fetchval(f"SELECT {_FAILOVER} FROM callboard_store f")  # noqa: S608
        return StoreOwnership(failover, fence)  # even a namespace without rows may have lost a claim and its tokens

    @override
    async def set_ownership(self, namespace: str, ownership: StoreOwnership, *, replaces: str) -> bool:
        write = (
            "INSERT INTO callboard_floor AS f (namespace, owner, fence, lease_ms) SELECT $1::text, $2, $3, $4 "  # noqa: S608
            "WHERE EXISTS (SELECT FROM callboard_floor WHERE namespace = $1) "
            f"OR $5 = (SELECT {_FAILOVER} FROM callboard_store f) "  # a claim from before a failover must not hide it
            "ON CONFLICT (namespace) DO UPDATE SET owner = excluded.owner, fence = excluded.fence, "
            f"lease_ms = excluded.lease_ms, history = excluded.history WHERE f.owner || {_FAILOVER} = $5 "
            f"RETURNING {schema.COMMIT_DURABLY}"
        )
        async with self._sessions.borrow() as connection:
            row = (namespace, ownership.owner, ownership.fence, ownership.lease_ms)
            if await connection.execute(write, *row, replaces) == "INSERT 0 1":
                return True
        return await self.get_ownership(namespace) == ownership

    async def read_progress(self, namespace: str) -> int | None:
        """Return the namespace's progress counter, or None if a failover since its claim may have lowered it."""
        async with self._sessions.borrow() as connection:
            return cast("int | None", await connection.fetchval(status.READ_PROGRESS, namespace))

    async def advance_progress(self, namespace: str, seen: int) -> None:
        """Add 1 to the namespace's progress counter, unless it has changed since it was `seen`."""
        async with self._sessions.borrow() as connection:
            await connection.execute(status.ADVANCE_PROGRESS, namespace, seen)

    # -- classes -----------------------------------------------------------------------------------------

    async def load_classes(self, namespace: str) -> dict[str, bytes]:
        """See `ClassStore`."""
        select = "SELECT type, record FROM callboard_class WHERE namespace = $1"
        async with self._sessions.borrow() as connection:
            return dict(await connection.fetch(select, namespace))

    async def save_class(self, namespace: str, actor_type: str, record: bytes, *, replaces: bytes | None) -> bool:
        """See `ClassStore`."""
        write = (
            "INSERT INTO callboard_class AS c (namespace, type, record) SELECT $1::text, $2::text, $3 "  # noqa: S608
            "WHERE $4::bytea IS NULL OR EXISTS (SELECT FROM callboard_class WHERE namespace = $1 AND type = $2) "
            "ON CONFLICT (namespace, type) DO UPDATE SET record = excluded.record WHERE c.record = $4 "
            f"RETURNING {schema.COMMIT_DURABLY}"
        )
        async with self._sessions.borrow() as connection:
            return bool(await connection.execute(write, namespace, actor_type, record, replaces) == "INSERT 0 1")

    async def has_receipts(self, namespace: str, actor_type: str, method: str) -> bool:
        """See `ClassStore`."""
        arguments, after, found = build_search_arguments(namespace, actor_type, method), "", 0
        while after is not None and not found:
            async with self._sessions.borrow() as connection:
                [(after, found)] = await connection.fetch(SEARCH_RECEIPTS, *arguments, after)
        return bool(found)

    # -- state -------------------------------------------------------------------------------------------

    @override
    async def load(self, key: ActorKey, fence: int) -> Stored:
        check_key(key)
        row = await self._access(Request("load", key, fence))
        return Stored(row["value"], row["version"])

    @override
    # @spec: tla/stores/DurableMessages.tla::StoreSend, StoreRun
    async def commit(self, commit: Commit) -> int:
        check_commit(commit)
        kind, expected = "delete" if commit.delete else "commit", commit.expected_version
        request = Request(
            kind, commit.key, commit.fence, expected, commit.value, commit.reminders, entries=commit.entries
        )
        if commit.messages or commit.delivered:
            request.changes = [*commit.reminders, *(ReminderChange(row.name, row) for row in commit.messages)]
            request.delivered = commit.delivered
            request.added_messages = 0 if commit.exempt else len(commit.messages)
        else:
            only_puts = not commit.entries or None not in dict(commit.entries).values()
            request.is_update = commit.value is not None and not commit.reminders and only_puts
        row = await self._access(request, commit.size_bytes)
        if row["outcome"] == "full" and await self._has_room(commit):
            # Only the actor's own commits add messages, so the expected version keeps this count valid.
            request.added_messages = 0
            row = await self._access(request, commit.size_bytes)
        if row["outcome"] == "conflict":
            raise make_conflict_error(commit.key, row["version"], expected)
        if row["outcome"] == "full":
            raise make_message_limit_error(commit.key)
        return expected + 1

    async def _has_room(self, commit: Commit) -> bool:
        """Return whether a commit's messages fit without the delayed ones, which `callboard_batch` counts too."""
        sender = commit.key.namespace, commit.key.actor_type, commit.key.position, commit.key.actor_id
        async with self._sessions.borrow() as connection:
            found = await connection.fetchval(_COUNT_MESSAGES, *sender)
        return bool(found + len(commit.messages) <= MESSAGES_PER_ACTOR_MAX)

    async def read_entries(self, key: ActorKey, version: int, wanted: EntryRange) -> dict[bytes, bytes]:
        """See `EntryStore`."""
        return (await self._select_entries(key, version, wanted))[1]

    async def peek_entries(self, key: ActorKey, wanted: EntryRange) -> tuple[int, dict[bytes, bytes]]:
        """See `EntryStore`."""
        return await self._select_entries(key, None, wanted)

    async def _select_entries(
        self, key: ActorKey, version: int | None, wanted: EntryRange
    ) -> tuple[int, dict[bytes, bytes]]:
        request = describe_read(key, wanted)
        while (row := await self._entries.submit(request))["outcome"] == "deferred":
            pass  # its batch was full. Each batch answers at least its first request.
        if version is not None and row["version"] != version:
            raise make_conflict_error(key, row["version"], version)
        if row["outcome"] == "full":
            raise wanted.make_size_error()
        return row["version"], dict(zip(row["keys"] or (), row["contents"] or (), strict=True))

    async def _read_entries(self, requests: list[dict[str, object]]) -> Any:
        async with self._sessions.borrow() as connection:
            return await connection.fetch("SELECT * FROM callboard_read_entries($1)", encode_json(requests).decode())

    async def forget_unused(
        self, namespace: str, *, after_ms: int = UNUSED_KEPT_MS, expired_by_ms: int | None = None
    ) -> int:
        """Remove expired receipts, and the rows of actors that store nothing and whose fencing token is unused.

        Deleted actors leave such rows, and so do actors that never stored anything. Stale tokens stay rejected: the
        store keeps the highest removed token for each hash position. Safe to call while hosts run. A host does so
        within a minute of becoming the namespace's oldest, and then every hour.

        The receipts of idempotent calls are removed from a minute after their expiry, by the database's clock. If
        their actor was used within the last minute and within `after_ms`, they are removed from ten minutes after it.

        Args:
            namespace: The namespace to clean up.
            after_ms: The minimum time since the actor's last load, commit or fence check. 30 days by default.
            expired_by_ms: A Unix time that is used for receipts while the database's clock is later. Hosts pass their
                own, so that a database whose clock is ahead removes no receipt early.

        Returns:
            The number of actors whose rows were removed.

        Raises:
            ValueError: `after_ms` is not a whole number, or is negative.
            StoreUnavailableError: The database failed. Some rows may have been removed.
        """
        check_retention(after_ms)
        removed, after = 0, ("", "")
        while True:
            # Behind a pooler, each loan is one transaction, which keeps its row locks until it ends.
            async with self._sessions.borrow() as connection:
                page = await connection.fetch(_LIST_ROWS, namespace, *after, PAGE_MAX)
            if not page:
                return removed
            has_more = True
            while has_more:  # each statement removes a bounded number
                async with self._sessions.borrow() as connection:
                    has_more = await remove_expired(connection, namespace, page, after_ms, expired_by_ms) > 0
            actors = [(*row, ActorKey(namespace, *row).position) for row in page]
            async with self._sessions.borrow() as connection:
                removed += await connection.fetchval(_FORGET, namespace, *zip(*actors, strict=True), after_ms)
            after = tuple(page[-1])

    @override
    async def list_actors(self, query: ActorQuery) -> tuple[str, ...]:
        check_page(query)
        async with self._sessions.borrow() as connection:
            rows = await connection.fetch(
                "SELECT id FROM callboard_actor WHERE namespace = $1 AND type = $2 AND id > $3 AND value IS NOT NULL "
                "ORDER BY id LIMIT $4",
                *(query.namespace, query.actor_type, query.after, query.limit),
            )
        return tuple(row["id"] for row in rows)

    async def list_states(self, query: ActorQuery) -> list[StateRow]:
        """See `ScanStore`."""
        check_page(query)
        async with self._sessions.borrow() as connection:
            return await read_state_page(connection, query)

    async def list_entries(self, query: EntryQuery) -> list[EntryRow]:
        """See `ScanStore`."""
        async with self._sessions.borrow() as connection:
            return await read_entry_page(connection, query)

    # -- reminders ---------------------------------------------------------------------------------------

    @override
    async def save_reminder(self, reminder: Reminder, *, fence: int, replaces: str | None = None) -> bool:
        check_reminder(reminder)
        return await self._change_reminder(reminder.key, fence, ReminderChange(reminder.name, reminder, replaces))

    @override
    async def load_reminder(self, key: ActorKey, name: str, *, fence: int) -> Reminder | None:
        check_key(key)
        row = await self._access(Request("load_reminder", key, fence, name=name))
        if row["reminder"] is None:
            return None
        due_ms, period_ms, *rest = msgspec.json.decode(row["reminder"])
        return Reminder(key, name, due_ms, period_ms, row["value"], *rest)

    @override
    async def delete_reminder(self, key: ActorKey, name: str, *, fence: int, token: str | None = None) -> bool:
        check_key(key)
        return await self._change_reminder(key, fence, ReminderChange(name, None, token))

    async def _change_reminder(self, key: ActorKey, fence: int, change: ReminderChange) -> bool:
        # A batch can arrive after its caller has given up. Without a token, this write could then undo a later one.
        request = Request("change_reminder", key, fence, changes=(change,))
        size_bytes = len(change.reminder.payload) if change.reminder else 0
        row = await self._access(request, size_bytes, batched=change.if_token is not None)
        return bool(row["outcome"] == "done")

    @override
    async def list_reminders(self, query: ReminderQuery) -> tuple[Reminder, ...]:
        check_page(query)
        async with self._sessions.borrow() as connection:
            rows = await connection.fetch(
                f"SELECT {_COLUMNS} FROM callboard_reminder WHERE namespace = $1 AND type = $2 "  # noqa: S608
                "AND position >= $3 AND position < $4 AND (position, id, name) > ($5, $6, $7) "
                "AND (due_ms < $8 OR set_ms > $9) AND ($11 OR NOT starts_with(name, $12)) "
                "ORDER BY position, id, name LIMIT $10",
                *(query.namespace, query.actor_type, query.first, query.first + query.count),
                *(query.after if query.after is not None else (-1, "", "")),
                *(query.due_before_ms, query.set_after_ms, query.limit, query.with_messages, MESSAGE_PREFIX),
            )
        return tuple(Reminder(ActorKey(query.namespace, query.actor_type, row[0]), *tuple(row)[1:]) for row in rows)

    # -- messages ----------------------------------------------------------------------------------------

    async def load_message(self, sender: ActorKey, queue: str) -> Reminder | None:
        """See `MessageStore`."""
        return (await self._load_message(sender, queue, begins=False))[0]

    async def begin_message(self, sender: ActorKey, queue: str) -> tuple[Reminder | None, bool]:
        """See `MessageStore`."""
        return await self._load_message(sender, queue, begins=True)

    async def _load_message(self, sender: ActorKey, queue: str, *, begins: bool) -> tuple[Reminder | None, bool]:
        row = await self._messages.submit(
            {
                "namespace": sender.namespace,
                "type": sender.actor_type,
                "position": sender.position,
                "id": sender.actor_id,
                "name": queue,
                "begins": begins,
            }
        )
        return (None, False) if row["name"] is None else (Reminder(sender, *tuple(row)[2:]), row["begun"])

    async def _load_messages(self, queues: list[dict[str, object]]) -> Any:
        async with self._sessions.borrow() as connection:
            return await connection.fetch(_LOAD_MESSAGES, encode_json(queues).decode())

    async def update_message(self, row: Reminder) -> None:
        """See `MessageStore`."""
        change = ReminderChange(row.name, row, if_token=row.token)
        await self._access(Request("update_message", row.key, 0, changes=(change,)), len(row.payload))

    # -- batches -----------------------------------------------------------------------------------------

    async def _access(self, request: Request, size_bytes: int = 0, *, batched: bool = True) -> Any:
        """Run a request, waiting for its actor's row if necessary. Returns its row of `callboard_batch`."""
        deadline_s = 0.0
        while True:
            row = await (self._batcher.submit(request, size_bytes) if batched else self._execute_alone(request))
            if row is UPDATED:
                return row
            if row["outcome"] == "locked" and not self._sessions.lock_waits.exhausted:
                with self._sessions.lock_waits.hold():
                    if await self._sessions.can_spare_connection():
                        row = await self._execute_alone(request)
            while row["outcome"] == "deferred":
                row = await self._reads.submit(request)
            if row["outcome"] == "locked":
                now_s = asyncio.get_running_loop().time()
                deadline_s = deadline_s or now_s + self._sessions.lock_timeout_ms / 1000
                if now_s >= deadline_s:
                    text = (
                        f"lock timeout: another transaction held {request.key} for {self._sessions.lock_timeout_ms} ms"
                    )
                    raise StoreUnavailableError(f"store {self.name}: {text}")
                await asyncio.sleep(_LOCK_POLL_MS / 1000)
            elif row["outcome"] != "retry":
                self._compare(request.key, request.fence, row)
                assert row["outcome"] != "stale", "the database and `find_fence_error` apply the same rule"
                return row

    def _compare(self, key: ActorKey, fence: int, row: Any) -> None:
        problem = find_fence_error(key, fence, row["fence"], row["floor"])
        if fence and row["floor"] < 0:
            text = f"store {self.name} has failed over, and may have lost fencing tokens: hosts are rejoining"
            problem = StaleFenceError(f"{key}: {text}")
        elif not fence and row["outcome"] == "stale":
            problem = make_missing_token_error(key)
        if problem is not None:
            self.rejected += 1
            raise problem

    async def _execute_batch(self, requests: list[Request]) -> Any:
        async with self._sessions.borrow() as connection:
            return await self._send(connection, requests, waits=False)

    async def _execute_reads(self, requests: list[Request]) -> Any:
        async with self._sessions.borrow() as connection:
            return await connection.fetch("SELECT * FROM callboard_read($1)", encode_requests(requests))

    async def _execute_alone(self, request: Request) -> Any:
        """Wait for the row lock, and send COMMIT only while holding it, so that no later write can come first."""
        try:
            async with self._sessions.transaction() as connection:
                return (await self._send(connection, [request], waits=True))[0]
        except RolledBackError as error:
            raise cast("StoreError", error.outcome) from None

    async def _send(self, connection: Session, requests: list[Request], *, waits: bool) -> Any:
        import asyncpg

        try:
            namespace = requests[0].key.namespace
            if not waits and all(each.is_update and each.key.namespace == namespace for each in requests):
                return await update_states(connection, namespace, requests)
            fields, states = encode_requests(requests), join_states(requests)
            return await connection.fetch("SELECT * FROM callboard_batch($1, $2, $3)", fields, states, waits)
        except asyncpg.PostgresError as error:
            rejected = error.severity_en == "ERROR" or isinstance(error, asyncpg.DataError)  # by server or driver
            if not rejected or error.sqlstate.startswith(_SERVER_FAILURES):
                raise
            if error.sqlstate in _REJECTIONS:
                raise RolledBackError(_REJECTIONS[error.sqlstate](requests[0].key)) from None
            if isinstance(error, asyncpg.LockNotAvailableError) and not waits:
                raise RolledBackError({"outcome": "locked"}) from None
            raise RolledBackError(StoreUnavailableError(f"store {self.name}: {format_error(error)}")) from None

    @override
    async def close(self) -> None:
        with self._sessions.closing():
            for batcher in (self._batcher, self._reads, self._messages, self._entries):
                await batcher.abort()
