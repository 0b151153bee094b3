"""Actors' state in a PostgreSQL database, for hosts on several computers: `pip install 'callboard[postgres]'`."""

from __future__ import annotations

import asyncio
import os
import re
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, LiteralString
from urllib.parse import SplitResult, parse_qsl, urlsplit

from callboard.core.state.slot_records import StoreOwnership
from callboard.core.state.store_owners import FAILOVER
from callboard.host.common.errors import StaleFenceError, StoreNotYetError, StoreUnavailableError, VersionConflictError
from callboard.host.common.validation import SettingError, find_number_problem
from callboard.host.stores.base import (
    DELETED_KEPT_MS,
    DELETED_VERSION_MIN,
    REMINDERS_PER_ACTOR_MAX,
    WAITING_MAX,
    ActorKey,
    ActorQuery,
    Commit,
    FencedActor,
    FinishingActor,
    Reminder,
    ReminderQuery,
    StateStore,
    Stored,
    build_fence_arguments,
    build_finish_rows,
    check_commit,
    check_key,
    check_page,
    check_reminder,
    check_row_count,
    find_fence_error,
    make_conflict_error,
    make_reminder_limit_error,
    render_sql,
    select_changes,
)
from callboard.util.futures import TimeLimit
from callboard.util.permits import Permits

FORMAT = 1
"""The format of new stores. No host changes that of an existing store: older hosts could not use it any more."""
_LOCK = 0x63616C6C62  # one opening at a time: CREATE TABLE IF NOT EXISTS is no protection against another one
_NOW_MS = "(extract(epoch FROM clock_timestamp()) * 1000)::bigint"
_SCHEMA = f"""
CREATE OR REPLACE FUNCTION callboard_history() RETURNS TEXT LANGUAGE plpgsql AS $$
BEGIN
    RETURN (pg_control_system()).system_identifier || '/' || left(pg_walfile_name(pg_current_wal_lsn()), 8);
END $$;
CREATE TABLE IF NOT EXISTS callboard_store (id TEXT NOT NULL, format INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS callboard_actor (
    namespace TEXT COLLATE "C" NOT NULL, type TEXT COLLATE "C" NOT NULL, id TEXT COLLATE "C" NOT NULL,
    value BYTEA, version BIGINT NOT NULL DEFAULT 0, fence BIGINT NOT NULL DEFAULT 0,
    PRIMARY KEY (namespace, type, id)
);
CREATE TABLE IF NOT EXISTS callboard_reminder (
    namespace TEXT COLLATE "C" NOT NULL, type TEXT COLLATE "C" NOT NULL, position INTEGER NOT NULL,
    id TEXT COLLATE "C" NOT NULL, name TEXT COLLATE "C" NOT NULL,
    due_ms BIGINT NOT NULL, period_ms BIGINT, payload BYTEA NOT NULL, token TEXT NOT NULL,
    schedule TEXT, attempts INTEGER NOT NULL,
    PRIMARY KEY (namespace, type, position, id, name)
);
CREATE TABLE IF NOT EXISTS callboard_floor (
    namespace TEXT COLLATE "C" PRIMARY KEY, owner TEXT NOT NULL, fence BIGINT NOT NULL, lease_ms BIGINT NOT NULL
);
ALTER TABLE callboard_reminder
    ADD IF NOT EXISTS unfinished INTEGER NOT NULL DEFAULT 0, ADD IF NOT EXISTS set_ms BIGINT NOT NULL DEFAULT 0;
ALTER TABLE callboard_store ADD IF NOT EXISTS history TEXT NOT NULL DEFAULT callboard_history();
ALTER TABLE callboard_floor ADD IF NOT EXISTS history TEXT NOT NULL DEFAULT callboard_history();
CREATE OR REPLACE FUNCTION callboard_floor_of(actor_namespace TEXT) RETURNS BIGINT LANGUAGE plpgsql AS $$
BEGIN
    RETURN coalesce(
        (SELECT CASE history WHEN callboard_history() THEN greatest(fence, 0) ELSE -1 END
            FROM callboard_floor WHERE namespace = actor_namespace),
        (SELECT CASE history WHEN callboard_history() THEN 0 ELSE -1 END FROM callboard_store)
    );
END $$;
CREATE OR REPLACE FUNCTION callboard_fence_check(actor_namespace TEXT, actor_type TEXT, actor_id TEXT, ours BIGINT)
RETURNS VOID LANGUAGE plpgsql AS $$
DECLARE newest BIGINT; accepted BIGINT;
BEGIN
    INSERT INTO callboard_actor (namespace, type, id) VALUES (actor_namespace, actor_type, actor_id)
        ON CONFLICT DO NOTHING;
    SELECT fence INTO newest
        FROM callboard_actor WHERE namespace = actor_namespace AND type = actor_type AND id = actor_id FOR UPDATE;
    accepted := callboard_floor_of(actor_namespace);
    IF ours > 0 AND accepted < 0 THEN
        RAISE EXCEPTION '%/%/%: the database has failed over, and may have forgotten fences: hosts join again',
            actor_namespace, actor_type, actor_id;
    END IF;
    IF ours > 0 AND (ours >> 32 <> accepted >> 32 OR (ours >> 32 = newest >> 32 AND ours < newest)) THEN
        RAISE EXCEPTION '%/%/%: fence % is older than %: another host serves the actor now',
            actor_namespace, actor_type, actor_id, ours, greatest(newest, accepted);
    END IF;
    UPDATE callboard_actor SET fence = ours
        WHERE namespace = actor_namespace AND type = actor_type AND id = actor_id AND ours > 0;
END $$;
CREATE OR REPLACE FUNCTION callboard_commit(
    actor_namespace TEXT, actor_type TEXT, actor_id TEXT, ours BIGINT, actor_position INTEGER,
    expected BIGINT, state BYTEA, deletes INTEGER, reminder TEXT, if_token TEXT,
    next_due_ms BIGINT, next_set_ms BIGINT, next_token TEXT, next_period_ms BIGINT, next_schedule TEXT,
    next_payload BYTEA
) RETURNS VOID LANGUAGE plpgsql AS $$
DECLARE matches BOOLEAN;
BEGIN
    IF expected IS NOT NULL THEN
        PERFORM callboard_fence_check(actor_namespace, actor_type, actor_id, ours);
    END IF;
    matches := if_token IS NULL OR EXISTS (
        SELECT FROM callboard_reminder WHERE (namespace, type, position, id, name, token)
            = (actor_namespace, actor_type, actor_position, actor_id, reminder, if_token)
    );
    IF expected IS NOT NULL THEN
        IF NOT matches THEN
            RAISE EXCEPTION '%/%/%: reminder % was already finished, cancelled or redelivered',
                actor_namespace, actor_type, actor_id, reminder;
        END IF;
        UPDATE callboard_actor SET value = CASE deletes WHEN 0 THEN coalesce(state, value) END,
                version = greatest(version + 1, deletes * {_NOW_MS})
            WHERE (namespace, type, id, version) = (actor_namespace, actor_type, actor_id, expected);
        IF NOT FOUND THEN
            RAISE EXCEPTION '%/%/%: the state was saved meanwhile', actor_namespace, actor_type, actor_id;
        END IF;
        DELETE FROM callboard_reminder WHERE deletes = 1
            AND (namespace, type, position, id) = (actor_namespace, actor_type, actor_position, actor_id);
    ELSIF matches THEN
        DELETE FROM callboard_reminder WHERE (namespace, type, position, id, name)
            = (actor_namespace, actor_type, actor_position, actor_id, reminder);
        IF next_token IS NOT NULL THEN
            INSERT INTO callboard_reminder
                    (namespace, type, position, id, name, due_ms, set_ms, token, period_ms, schedule, payload, attempts)
                SELECT actor_namespace, actor_type, actor_position, actor_id, reminder,
                    next_due_ms, next_set_ms, next_token, next_period_ms, next_schedule, next_payload, 0
                FROM callboard_reminder
                WHERE (namespace, type, position, id) = (actor_namespace, actor_type, actor_position, actor_id)
                HAVING count(*) < {REMINDERS_PER_ACTOR_MAX};
            IF NOT FOUND THEN
                RAISE EXCEPTION '%/%/% has {REMINDERS_PER_ACTOR_MAX} reminders, the most allowed',
                    actor_namespace, actor_type, actor_id;
            END IF;
        END IF;
    END IF;
END $$;
"""  # noqa: S608
"""Only adds what a database lacks, and only what hosts of older releases can ignore (see FORMAT).

The history of a database is its system identifier and its timeline: a standby that takes over begins another timeline.
A floor holds for the history in which it was set; in another one `callboard_floor_of` is -1, which fits no fence.

`callboard_fence_check` writes its row also if the fence stays. Under REPEATABLE READ, a later host that has waited for
that row then fails; after a mere lock it would go on, and read without the earlier host's last commit."""
_LACKS_SCHEMA = "SELECT to_regproc('callboard_commit') IS NULL OR to_regclass('callboard_store') IS NULL"
"""Names the newest part of the schema, and a table that somebody may have dropped to begin anew. Only the first host of
a release that adds to the schema needs the right to do so."""
_NO_DSN = (
    "dsn is no address of a database: in a password, write / as %2F, ? as %3F, # as %23 and % as %25; "
    "a port is a number up to 65535"
)
_MARK = "callboard.session"
"""A setting of a session that PostgreSQL accepts, and poolers refuse or ignore: so the store recognizes a pooler."""
_OWNERSHIP = "callboard_floor_of($1)"
_FAILOVER = f"CASE f.history WHEN callboard_history() THEN '' ELSE '{FAILOVER}' || callboard_history() END"
"""What the store adds to the owner of floor `f`."""
_SEARCH_TIMEOUT_MS = 300_000
"""The time limit of a search through all actors: for the highest fence of a namespace, which runs once in the life of a
store, and for deleted ones."""
_WHERE = "WHERE namespace = $1 AND type = $2 AND id = $3"
_OF_ACTOR = "WHERE namespace = $1 AND type = $2 AND position = $3 AND id = $4"
_COLUMNS = "id, name, due_ms, period_ms, payload, token, schedule, attempts, unfinished, set_ms"
_sql = partial(render_sql, text="convert_from(decode('{}', 'hex'), 'UTF8')", binary="decode('{}', 'hex')")


def _parse_dsn(dsn: str) -> SplitResult:
    """The parts of the address. Raises TypeError, or SettingError, whose message has no part of the password."""
    if not isinstance(dsn, str):
        raise TypeError(f"dsn is {type(dsn).__name__}, not a str such as 'postgresql://user@host/database'")
    try:
        parts = urlsplit(dsn)
    except ValueError:  # whose message may have the password
        raise SettingError(_NO_DSN) from None
    scheme, plus, driver = parts.scheme.partition("+")
    if scheme not in {"postgresql", "postgres"}:
        raise SettingError(f"dsn begins with {parts.scheme[:20]!r}, not with postgresql://")
    if plus:
        raise SettingError(f"dsn begins with {parts.scheme[:40]!r}, as for SQLAlchemy: remove +{driver[:20]}")
    ports = re.findall(r":([^\]:,]+)(?=,|$)", parts.netloc.rpartition("@")[2])
    if "#" in dsn or "@" in parts.path or not all(port.isdecimal() and int(port) < 65536 for port in ports):
        raise SettingError(_NO_DSN)
    return parts


class _Session:
    """One connection for one access. It cuts the connection if a statement takes too long, or its task is cancelled.

    asyncpg would ask the server to cancel the statement. If that is a commit which waits for a synchronous standby, the
    server then shows it to everybody although no standby has it, and a failover takes it back.
    """

    def __init__(self, connection: Any, timeout_ms: int) -> None:
        self._borrow_connection = connection
        self._timeout_ms = timeout_ms
        self._in_transaction = self._is_cut = False
        self.execute = partial(self._run, "execute")
        self.fetch = partial(self._run, "fetch")
        self.fetchrow = partial(self._run, "fetchrow")
        self.fetchval = partial(self._run, "fetchval")

    async def _run(self, how: str, statement: str, *arguments: Any, timeout_ms: int = 0) -> Any:
        timeout_ms = timeout_ms or self._timeout_ms
        try:
            async with TimeLimit(timeout_ms / 1000):
                return await getattr(self._borrow_connection, how)(statement, *arguments)
        except (TimeoutError, asyncio.CancelledError) as error:
            # Before the next iteration of the event loop, in which asyncpg would begin to send its request.
            self.terminate()
            if isinstance(error, TimeoutError):
                raise TimeoutError(f"the server did not answer a statement within {timeout_ms} ms") from None
            raise

    def is_read_only(self) -> bool:
        """Whether the server has reported that it accepts no writes, as PostgreSQL 14 and later do with any reply."""
        import asyncpg

        try:
            settings = self._borrow_connection.get_settings()
        except asyncpg.InterfaceError:  # the pool has taken a broken connection back
            return False
        return getattr(settings, "default_transaction_read_only", "off") == "on"

    def terminate(self) -> None:
        """Close the connection without waiting for the server."""
        import asyncpg

        self._is_cut = True
        with suppress(asyncpg.InterfaceError):  # the pool has taken a broken connection back
            self._borrow_connection.terminate()

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[None]:
        """Run the block in a transaction: in the present one, if there is one."""
        if self._in_transaction:
            yield
            return
        await self.execute("BEGIN ISOLATION LEVEL READ COMMITTED")  # whatever the default of the database is
        self._in_transaction = True
        try:
            yield
        except Exception:
            try:
                if not self._is_cut:
                    await self.execute("ROLLBACK")
            except Exception:  # noqa: BLE001  # the first error names the cause
                self.terminate()
            raise
        except BaseException:
            self.terminate()
            raise
        finally:
            self._in_transaction = False
        await self.execute("COMMIT")


class PostgresStore(StateStore):
    """One database, at `dsn` ("postgresql://user@host/database"; passwords also by PGPASSWORD or a password file).

    Its tables are made by the first host that opens it. `connections_max`: of this host. `timeout_ms`: of each
    statement, and of making a connection. An access waits for a free connection as long as the database answers on the
    others. `rejected` counts accesses under old fences.

    After a failover the store refuses all fences, until the hosts have joined again, which they do by themselves.

    The address may be that of a pooler, as PgBouncer with `pool_mode = transaction`. Then each access is a transaction,
    and keeps nothing in its session.
    """

    def __init__(self, dsn: str, *, connections_max: int = 10, timeout_ms: int = 5000) -> None:
        parts = _parse_dsn(dsn)
        for name, value in (("connections_max", connections_max), ("timeout_ms", timeout_ms)):
            if problem := find_number_problem(name, value, 1):
                raise SettingError(problem)
        servers = parts.netloc.rpartition("@")[2]
        if not re.search(r":\d+$", servers):
            query = dict(parse_qsl(parts.query))
            port = query.get("port") or os.environ.get("PGPORT", "5432")
            servers = f"{servers or query.get('host', 'localhost')}:{port}"
        self.name = f"postgresql://{servers}{parts.path}"
        """Without user and password."""
        self.rejected = 0
        self._dsn = dsn
        self._connections_max = connections_max
        self._timeout_ms = timeout_ms
        self._lock_timeout_ms = timeout_ms - timeout_ms // 10
        """Shorter, so that the database names the cause, and the connection lives on."""
        self._limits_ms = {"lock_timeout": self._lock_timeout_ms, "idle_in_transaction_session_timeout": timeout_ms}
        """Settings of PostgreSQL. The limit on idle transactions unlocks the rows of a host that has frozen or died."""
        self._pool: Any = None
        self._pooler = False
        """Whether each transaction may have another session."""
        self._waiting = Permits("store accesses", WAITING_MAX)
        self._connections = Permits("database connections", connections_max)
        self._answered_s = 0.0
        """When the database last answered an access to its end, by the event loop's clock."""

    @staticmethod
    def fence_check(actor: FencedActor) -> LiteralString:
        """An SQL statement for a transaction of the application in the store's database, with any driver. `actor`: the
        context of an actor.

        The statement fails once a later host has loaded the actor's state, or has committed the statement. If it
        succeeds, a later host can do neither before the transaction ends.

        Raises StoreError under policy `eventual`, which has no fencing tokens.
        """
        return _sql("SELECT callboard_fence_check({})", build_fence_arguments(actor))

    @staticmethod
    def finish(actor: FinishingActor) -> LiteralString:
        """An SQL statement by which `on_reminder` ends its reminder in a transaction of the application in the store's
        database, with any driver. `actor`: the context of the actor.

        The statement does what `fence_check` does, deletes the reminder or moves a repeating one on, and commits the
        turn's changes so far. It fails if this has happened before. If the transaction does not commit, the
        host undoes these changes, and delivers the reminder again.

        Raises RuntimeError outside of `on_reminder`; StateError, StoreError, OutcomeUnknownError as `save_state` does.
        """
        return "SELECT " + ", ".join(_sql("callboard_commit({})", row) for row in build_finish_rows(actor))

    async def open(self) -> str:
        try:
            import asyncpg  # noqa: F401
        except ImportError:
            text = (
                f"store {self.name}: the package asyncpg is missing; install it with: pip install 'callboard[postgres]'"
            )
            raise StoreUnavailableError(text) from None
        was_open = self._pool is not None
        if not was_open:
            self._pool = await self._connect()
        try:
            async with self._open_transaction() as connection:
                return await self._prepare_schema(connection)
        except BaseException:
            if not was_open:
                await self.close()
            raise

    async def _connect(self) -> Any:
        """Make the pool of connections, and find out whether they lead to a pooler: poolers refuse or ignore settings
        of a session that they do not know."""
        import asyncpg

        name = {"application_name": "callboard"}
        settings = {**name, **{limit: str(ms) for limit, ms in self._limits_ms.items()}, _MARK: "direct"}
        settings["default_transaction_isolation"] = "read committed"  # for single statements
        not_yet = (asyncpg.CannotConnectNowError, asyncpg.TooManyConnectionsError)
        try:
            with suppress(asyncpg.ProtocolViolationError):
                pool, self._pooler = await self._create_pool(server_settings=settings)
                if not self._pooler:
                    return pool
                await pool.close()
            pool, self._pooler = await self._create_pool(server_settings=name, statement_cache_size=0)
        except (OSError, asyncpg.TargetServerAttributeNotMatched, *not_yet) as error:
            raise StoreNotYetError(f"store {self.name}: {self._describe_connect_error(error)}") from None
        except (asyncpg.PostgresError, asyncpg.InterfaceError) as error:
            raise StoreUnavailableError(f"store {self.name}: {_format_error(error)}") from None
        return pool

    async def _create_pool(self, **options: Any) -> tuple[Any, bool]:
        """Returns the pool, and whether its sessions lack _MARK."""
        import asyncpg

        async def keep(_connection: Any) -> None:
            """Accesses leave nothing in a session. asyncpg's reset would cost a statement without a time limit."""

        seconds = self._timeout_ms / 1000
        # With a least size, asyncpg logs a traceback for each attempt to connect while the database is away.
        sizes = {"min_size": 0, "max_size": self._connections_max}
        # After a failover the address may still lead to a standby. The pool would keep such a connection for ever.
        options["target_session_attrs"] = "read-write"
        pool = await asyncpg.create_pool(self._dsn, reset=keep, timeout=seconds, **sizes, **options)
        try:
            return pool, await pool.fetchval("SELECT current_setting($1, true)", _MARK, timeout=seconds) != "direct"
        except BaseException:
            pool.terminate()
            raise

    def _describe_connect_error(self, error: BaseException) -> str:
        slow = isinstance(error, TimeoutError)
        return f"the server accepted no connection within {self._timeout_ms} ms" if slow else _format_error(error)

    async def _prepare_schema(self, connection: _Session) -> str:
        await connection.execute("SELECT pg_advisory_xact_lock($1)", _LOCK)
        if await connection.fetchval(_LACKS_SCHEMA):
            await connection.execute(_SCHEMA)
        row = await connection.fetchrow("SELECT id, format FROM callboard_store")
        if row is None:
            row = await connection.fetchrow(
                "INSERT INTO callboard_store (id, format) VALUES ($1, $2) RETURNING id, format",
                f"postgres-{secrets.token_hex(8)}",
                FORMAT,
            )
        if row["format"] > FORMAT:
            text = f"store {self.name} has format {row['format']}; this callboard knows formats up to {FORMAT}"
            raise StoreUnavailableError(text)
        return str(row["id"])

    # -- floors ------------------------------------------------------------------------------------------

    async def get_ownership(self, namespace: str) -> StoreOwnership:
        ownership = f"SELECT owner || {_FAILOVER}, fence, lease_ms FROM callboard_floor f WHERE namespace = $1"  # noqa: S608
        highest = "SELECT coalesce(max(fence), 0) FROM callboard_actor WHERE namespace = $1"
        async with self._borrow_connection() as connection:
            row = await connection.fetchrow(ownership, namespace)
            if row is not None:
                return StoreOwnership(*row)
            fence = await connection.fetchval(highest, namespace, timeout_ms=_SEARCH_TIMEOUT_MS)
            failover = await connection.fetchval(f"SELECT {_FAILOVER} FROM callboard_store f")  # noqa: S608
        return StoreOwnership(failover if fence else "", fence)

    async def set_ownership(self, namespace: str, ownership: StoreOwnership, *, replaces: str) -> bool:
        write = (
            "INSERT INTO callboard_floor AS f (namespace, owner, fence, lease_ms) VALUES ($1, $2, $3, $4) "  # noqa: S608
            "ON CONFLICT (namespace) DO UPDATE SET owner = excluded.owner, fence = excluded.fence, "
            f"lease_ms = excluded.lease_ms, history = excluded.history WHERE f.owner || {_FAILOVER} = $5"
        )
        async with self._borrow_connection() as connection:
            row = (namespace, ownership.owner, ownership.fence, ownership.lease_ms)
            if await connection.execute(write, *row, replaces) == "INSERT 0 1":
                return True
        return await self.get_ownership(namespace) == ownership

    # -- state -------------------------------------------------------------------------------------------

    async def load(self, key: ActorKey, fence: int) -> Stored:
        # Only the first read under a new fence writes.
        check_key(key)
        select = f"SELECT value, version, fence, {_OWNERSHIP} AS floor FROM callboard_actor {_WHERE}"  # noqa: S608
        async with self._borrow_connection() as connection:
            row = await connection.fetchrow(select, *_unpack_key(key))
            if fence not in {0, 0 if row is None else row["fence"]}:
                async with connection.transaction():
                    await self._check_fence(connection, key, fence)
                    row = await connection.fetchrow(select, *_unpack_key(key))
            if row is None:
                return Stored(None, 0)
            self._compare(key, fence, row)
            return Stored(row["value"], row["version"])

    async def commit(self, commit: Commit) -> int:
        check_commit(commit)
        key, changes_reminders = commit.key, commit.delete or bool(commit.reminders)
        async with self._borrow_connection() as connection:
            # Most commits change only the state, under a fence that the row already has: one statement suffices.
            if not changes_reminders and (version := await _update_actor(connection, commit)) is not None:
                return version
            async with connection.transaction():
                found = await self._check_fence(connection, key, commit.fence)
                if found != commit.expected_version:
                    raise make_conflict_error(key, found, commit.expected_version)
                version = await _update_actor(connection, commit)
                if version is None:  # the row is locked, but another cluster may have taken the store
                    await self._check_fence(connection, key, commit.fence)
                    check_row_count(key, 0)
                assert version is not None
                if changes_reminders:
                    for change in select_changes(commit, await _read_tokens(connection, key)):
                        await _write_reminder(connection, key, change.name, change.reminder)
        return version

    async def forget_deleted(self, namespace: str, *, after_ms: int = DELETED_KEPT_MS) -> int:
        """Remove id, version and fence of actors that were deleted at least `after_ms` ago. Returns how many.

        Until then the fence refuses writes of hosts that were frozen before the deletion. Raises StoreUnavailableError.
        """
        old = f"namespace = $1 AND value IS NULL AND version BETWEEN {DELETED_VERSION_MIN} AND {_NOW_MS} - $2"
        # An id that was reused may have reminders but no state.
        reminders = "SELECT 1 FROM callboard_reminder r WHERE r.namespace = $1 AND r.type = a.type AND r.id = a.id"
        async with self._borrow_connection() as connection:
            done = await connection.execute(
                f"DELETE FROM callboard_actor a WHERE {old} AND NOT EXISTS ({reminders})",  # noqa: S608
                *(namespace, after_ms),
                timeout_ms=_SEARCH_TIMEOUT_MS,
            )
        return int(done.removeprefix("DELETE "))

    async def list_actors(self, query: ActorQuery) -> tuple[str, ...]:
        check_page(query)
        async with self._borrow_connection() as connection:
            rows = await connection.fetch(
                "SELECT id FROM callboard_actor WHERE namespace = $1 AND type = $2 AND id > $3 AND value IS NOT NULL "
                "ORDER BY id LIMIT $4",
                *(query.namespace, query.actor_type, query.after, query.limit),
            )
        return tuple(row["id"] for row in rows)

    async def _check_fence(self, connection: _Session, key: ActorKey, fence: int) -> int:
        """The version, after the fence was compared and raised. The row is there, and locked until the commit."""
        insert = "INSERT INTO callboard_actor (namespace, type, id) VALUES ($1, $2, $3) ON CONFLICT DO NOTHING"
        select = f"SELECT version, fence, {_OWNERSHIP} AS floor FROM callboard_actor {_WHERE} FOR UPDATE"  # noqa: S608
        row = await connection.fetchrow(select, *_unpack_key(key))
        if row is None:
            await connection.execute(insert, *_unpack_key(key))
            row = await connection.fetchrow(select, *_unpack_key(key))
        self._compare(key, fence, row)
        if fence not in {0, row["fence"]}:
            # The row is locked only now: another cluster may have taken the store since the floor was read.
            write = f"UPDATE callboard_actor SET fence = $4 {_WHERE} AND $4::bigint >> 32 = {_OWNERSHIP} >> 32"  # noqa: S608
            if await connection.execute(write, *_unpack_key(key), fence) != "UPDATE 1":
                self._compare(key, fence, await connection.fetchrow(select, *_unpack_key(key)))
                check_row_count(key, 0)
        return int(row["version"])

    def _compare(self, key: ActorKey, fence: int, row: Any) -> None:
        problem = find_fence_error(key, fence, row["fence"], row["floor"])
        if fence and row["floor"] < 0:
            text = f"store {self.name} has failed over, and may have forgotten fences: hosts join again"
            problem = StaleFenceError(f"{key}: {text}")
        if problem is not None:
            self.rejected += 1
            raise problem

    # -- reminders ---------------------------------------------------------------------------------------

    async def save_reminder(self, reminder: Reminder, *, fence: int, replaces: str | None = None) -> bool:
        check_reminder(reminder)
        key = reminder.key
        async with self._open_transaction() as connection:
            await self._check_fence(connection, key, fence)
            tokens = await _read_tokens(connection, key)
            present = tokens.get(reminder.name)
            if replaces is not None and present != replaces:
                return False
            if present is None and len(tokens) >= REMINDERS_PER_ACTOR_MAX:
                raise make_reminder_limit_error(key)
            await _write_reminder(connection, key, reminder.name, reminder)
        return True

    async def load_reminder(self, key: ActorKey, name: str, *, fence: int) -> Reminder | None:
        check_key(key)
        actor = (key.namespace, key.actor_type, key.position, key.actor_id)
        select = f"SELECT {_COLUMNS} FROM callboard_reminder {_OF_ACTOR} AND name = $5"  # noqa: S608
        async with self._open_transaction() as connection:
            await self._check_fence(connection, key, fence)
            row = await connection.fetchrow(select, *actor, name)
        return None if row is None else Reminder(key, *tuple(row)[1:])

    async def delete_reminder(self, key: ActorKey, name: str, *, fence: int, token: str | None = None) -> bool:
        check_key(key)
        delete = f"DELETE FROM callboard_reminder {_OF_ACTOR} AND name = $5 AND ($6::text IS NULL OR token = $6)"  # noqa: S608
        async with self._open_transaction() as connection:
            await self._check_fence(connection, key, fence)
            actor = (key.namespace, key.actor_type, key.position, key.actor_id)
            return bool(await connection.execute(delete, *actor, name, token) == "DELETE 1")

    async def list_reminders(self, query: ReminderQuery) -> tuple[Reminder, ...]:
        check_page(query)
        async with self._borrow_connection() as connection:
            rows = await connection.fetch(
                f"SELECT {_COLUMNS} FROM callboard_reminder WHERE namespace = $1 AND type = $2 "  # noqa: S608
                "AND position >= $3 AND position < $4 AND (position, id, name) > ($5, $6, $7) "
                "AND (due_ms < $8 OR set_ms > $9) ORDER BY position, id, name LIMIT $10",
                *(query.namespace, query.actor_type, query.first, query.first + query.count),
                *(query.after if query.after is not None else (-1, "", "")),
                *(query.due_before_ms, query.set_after_ms, query.limit),
            )
        return tuple(Reminder(ActorKey(query.namespace, query.actor_type, row[0]), *tuple(row)[1:]) for row in rows)

    # -- connections -------------------------------------------------------------------------------------

    @asynccontextmanager
    async def _borrow_connection(self) -> AsyncIterator[_Session]:
        import asyncpg

        if self._waiting.exhausted:
            raise StoreUnavailableError(f"store {self.name}: {self._waiting.held} accesses wait already")
        self._waiting.take()
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        try:
            async with self._connections.reserve(), self._acquire(began_s) as session:
                if not self._pooler:
                    yield session
                else:
                    async with session.transaction():
                        limits = (f"SET LOCAL {limit} = {ms:d}" for limit, ms in self._limits_ms.items())
                        await session.execute("; ".join(limits))
                        yield session
            self._answered_s = loop.time()
        except (StaleFenceError, VersionConflictError):
            self._answered_s = loop.time()
            raise
        except (OSError, asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError) as error:
            raise StoreUnavailableError(f"store {self.name}: {_format_error(error)}") from None
        finally:
            self._waiting.release()

    @asynccontextmanager
    async def _acquire(self, began_s: float) -> AsyncIterator[_Session]:
        """Take a connection that is free, or make one. `began_s`: since when the access has waited for that."""
        pool = self._pool
        if pool is None:
            raise StoreUnavailableError(f"store {self.name} is not open")
        if asyncio.get_running_loop().time() - max(began_s, self._answered_s) >= self._timeout_ms / 1000:
            text = f"all {self._connections_max} connections of the pool were busy for {self._timeout_ms} ms"
            raise StoreUnavailableError(f"store {self.name}: {text}, and the server answered on none")
        try:
            connection = await pool.acquire()
        except TimeoutError as error:
            raise TimeoutError(self._describe_connect_error(error)) from None
        session = _Session(connection, self._timeout_ms)
        try:
            yield session
        finally:
            # After a switchover the former primary may keep running. Only new connections look for the writable server.
            if session.is_read_only():
                session.terminate()
                await pool.expire_connections()
            await pool.release(connection, timeout=self._timeout_ms / 1000)

    @asynccontextmanager
    async def _open_transaction(self) -> AsyncIterator[_Session]:
        async with self._borrow_connection() as connection, connection.transaction():
            yield connection

    async def close(self) -> None:
        if self._pool is None:
            return
        pool, self._pool = self._pool, None
        try:
            async with TimeLimit(self._timeout_ms / 1000):
                await pool.close()
        except TimeoutError:
            pool.terminate()


async def _update_actor(connection: _Session, commit: Commit) -> int | None:
    """Write the actor's row if its version and fence match. Returns the new version, or None if no row changed."""
    changes = "value = coalesce($4, value), version = version + 1"
    if commit.delete:
        changes = f"value = $4, version = greatest(version + 1, {_NOW_MS})"  # see `forget_deleted`
    version: int | None = await connection.fetchval(
        f"UPDATE callboard_actor SET {changes} {_WHERE} AND version = $5 "  # noqa: S608
        f"AND ($6::bigint = 0 OR (fence = $6 AND $6 >> 32 = {_OWNERSHIP} >> 32)) RETURNING version",
        *(*_unpack_key(commit.key), commit.value, commit.expected_version, commit.fence),
    )
    return version


async def _read_tokens(connection: _Session, key: ActorKey) -> dict[str, str]:
    actor = (key.namespace, key.actor_type, key.position, key.actor_id)
    return dict(await connection.fetch(f"SELECT name, token FROM callboard_reminder {_OF_ACTOR}", *actor))  # noqa: S608


async def _write_reminder(connection: _Session, key: ActorKey, name: str, reminder: Reminder | None) -> None:
    """Set a reminder, or delete an existing one if `reminder` is None."""
    actor = (key.namespace, key.actor_type, key.position, key.actor_id)
    if reminder is None:
        status = await connection.execute(f"DELETE FROM callboard_reminder {_OF_ACTOR} AND name = $5", *actor, name)  # noqa: S608
    else:
        status = await connection.execute(
            f"INSERT INTO callboard_reminder (namespace, type, position, {_COLUMNS}) "  # noqa: S608
            "VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13) "
            "ON CONFLICT (namespace, type, position, id, name) DO UPDATE SET due_ms = excluded.due_ms, "
            "period_ms = excluded.period_ms, payload = excluded.payload, token = excluded.token, "
            "schedule = excluded.schedule, attempts = excluded.attempts, unfinished = excluded.unfinished, "
            "set_ms = excluded.set_ms",
            *(*actor, reminder.name, reminder.due_at_ms, reminder.period_ms, reminder.payload, reminder.token),
            *(reminder.schedule, reminder.attempts, reminder.unfinished, reminder.set_ms),
        )
    check_row_count(key, int(status.rpartition(" ")[2]))


def _unpack_key(key: ActorKey) -> tuple[str, str, str]:
    return key.namespace, key.actor_type, key.actor_id


def _format_error(error: BaseException) -> str:
    if type(error).__name__ == "TargetServerAttributeNotMatched":
        return "the server is a standby, or takes no writes"
    return str(error).partition("\n")[0] or type(error).__name__
