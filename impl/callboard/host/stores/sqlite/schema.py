"""The tables of `SqliteStore`, and the migration of existing files."""

import sqlite3

from callboard.core.state.slot_records import UNFENCED
from callboard.host.stores.base import generate_store_id
from callboard.host.stores.fencing import TOKEN_REQUIRED
from callboard.host.stores.rows.receipts import RESERVED_END, RESERVED_FIRST
from callboard.util.logs import get_logger

log = get_logger(__name__)

FORMAT = 1
"""The format version of new stores. Existing stores keep theirs, so that older hosts can still use them."""
NOW_MS = "CAST((julianday('now') - 2440587.5) * 86400000 AS INTEGER)"
_NEW_FORGOTTEN = "callboard_forgotten WHERE (namespace, type, position) = (NEW.namespace, NEW.type, NEW.position)"
_NEW_ENTRIES = "callboard_entry WHERE (namespace, type, id) = (NEW.namespace, NEW.type, NEW.id)"
FENCED_NAMESPACES = f"callboard_floor WHERE instr(owner, '{UNFENCED}') = 0"
IS_RECEIPT = f"(key >= X'{RESERVED_FIRST.hex()}' AND key < X'{RESERVED_END.hex()}')"
_SCHEMA = f"""
CREATE TABLE IF NOT EXISTS callboard_store (id TEXT NOT NULL, format INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS callboard_actor (
    namespace TEXT NOT NULL, type TEXT NOT NULL, id TEXT NOT NULL,
    value BLOB, version INTEGER NOT NULL DEFAULT 0, fence INTEGER NOT NULL DEFAULT 0,
    used_ms INTEGER NOT NULL DEFAULT ({NOW_MS}),
    PRIMARY KEY (namespace, type, id)
);
CREATE TABLE IF NOT EXISTS callboard_reminder (
    namespace TEXT NOT NULL, type TEXT NOT NULL, position INTEGER NOT NULL, id TEXT NOT NULL, name TEXT NOT NULL,
    due_ms INTEGER NOT NULL, period_ms INTEGER, payload BLOB NOT NULL, token TEXT NOT NULL, schedule TEXT,
    attempts INTEGER NOT NULL, unfinished INTEGER NOT NULL DEFAULT 0, set_ms INTEGER NOT NULL DEFAULT 0,
    PRIMARY KEY (namespace, type, position, id, name)
);
CREATE TABLE IF NOT EXISTS callboard_floor (
    namespace TEXT PRIMARY KEY, owner TEXT NOT NULL, fence INTEGER NOT NULL, lease_ms INTEGER NOT NULL
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS callboard_forgotten (
    namespace TEXT NOT NULL, type TEXT NOT NULL, position INTEGER NOT NULL,
    generation INTEGER NOT NULL, fence INTEGER NOT NULL, version INTEGER NOT NULL,
    PRIMARY KEY (namespace, type, position, generation)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS callboard_entry (
    namespace TEXT NOT NULL, type TEXT NOT NULL, id TEXT NOT NULL, key BLOB NOT NULL, value BLOB NOT NULL,
    PRIMARY KEY (namespace, type, id, key)
);
CREATE TABLE IF NOT EXISTS callboard_class (
    namespace TEXT NOT NULL, type TEXT NOT NULL, record BLOB NOT NULL, PRIMARY KEY (namespace, type)
);
CREATE TABLE IF NOT EXISTS callboard_progress (namespace TEXT PRIMARY KEY, progress INTEGER NOT NULL) WITHOUT ROWID;
-- A deletion replaces the actor's row. Running hosts of earlier releases rely on this trigger too.
DROP TRIGGER IF EXISTS callboard_deleted;
CREATE TRIGGER callboard_deleted AFTER INSERT ON callboard_actor WHEN NEW.value IS NULL BEGIN
    -- As two ranges of the index, so that the reserved entries between them are not visited.
    DELETE FROM {_NEW_ENTRIES} AND key < X'{RESERVED_FIRST.hex()}';
    DELETE FROM {_NEW_ENTRIES} AND key >= X'{RESERVED_END.hex()}';
END;
DROP VIEW IF EXISTS callboard_fence_check;
CREATE VIEW callboard_fence_check (namespace, type, id, fence, position) AS SELECT 0, 0, 0, 0, 0 WHERE 0;
CREATE TRIGGER callboard_fence_checked INSTEAD OF INSERT ON callboard_fence_check BEGIN
    SELECT RAISE(ABORT, 'another host serves the actor now: this one has an old fence') FROM (
        SELECT coalesce(
            (SELECT nullif(fence, 0) FROM callboard_actor
                WHERE (namespace, type, id) = (NEW.namespace, NEW.type, NEW.id)),
            (SELECT fence FROM {_NEW_FORGOTTEN} AND generation = NEW.fence >> 32)
        ) AS newest
    ) WHERE NEW.fence > 0 AND (
        NEW.fence >> 32 <> coalesce((SELECT fence FROM callboard_floor WHERE namespace = NEW.namespace), 0) >> 32
        OR (newest >> 32 = NEW.fence >> 32 AND newest > NEW.fence)
    );
    INSERT INTO callboard_actor (namespace, type, id, fence, version, used_ms)
        SELECT NEW.namespace, NEW.type, NEW.id, NEW.fence, coalesce(max(version), 0), {NOW_MS} FROM {_NEW_FORGOTTEN}
        ON CONFLICT (namespace, type, id) DO UPDATE SET fence = excluded.fence, used_ms = excluded.used_ms
        WHERE excluded.fence > 0;
END;
CREATE TRIGGER callboard_token_required INSTEAD OF INSERT ON callboard_fence_check WHEN NEW.fence = 0 BEGIN
    SELECT RAISE(ABORT, '{TOKEN_REQUIRED}') FROM {FENCED_NAMESPACES} AND namespace = NEW.namespace;
END;
"""  # noqa: S608
"""The counterpart of `postgres.schema`, which explains `callboard_forgotten`."""
_LACKS_SCHEMA = """
SELECT count(*) < 4 FROM sqlite_master WHERE name IN ('callboard_class', 'callboard_progress', 'callboard_store')
    OR (name = 'callboard_deleted' AND NOT instr(sql, ' AND NOT '))"""
"""Checks for the newest tables and trigger, and for a table that an operator may have dropped to start over."""
_LACKING_ROWIDS = """
SELECT name, sql FROM sqlite_master
WHERE name IN ('callboard_actor', 'callboard_reminder') AND sql LIKE '%WITHOUT ROWID'"""
"""Selects the tables of 1.x that hold large values. Without rowids, a search reads each whole row that it passes."""
_DEPENDENTS = "SELECT sql FROM sqlite_master WHERE tbl_name = ? COLLATE NOCASE AND type <> 'table' AND sql IS NOT NULL"
_WRITABLE_COLUMNS = """SELECT group_concat(printf('"%w"', name)) FROM pragma_table_info(?)"""
"""Selects a table's quoted column names, without those of generated columns."""


def read_format(connection: sqlite3.Connection) -> int:
    """Return the store's format, or 0 for a new file. `PRAGMA user_version` is left to the application."""
    if connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'callboard_store'").fetchone() is None:
        return 0
    return int(connection.execute("SELECT coalesce(max(format), 0) FROM callboard_store").fetchone()[0])


def rewrite_unparsable_trigger(connection: sqlite3.Connection) -> None:
    """Let SQLite 3.34 read a file of 1.x, in which it cannot parse a trigger, and so would run no statement."""
    found = "name = 'callboard_fence_checked' AND instr(sql, 'ON CONFLICT DO')"
    connection.execute("PRAGMA writable_schema = ON")  # also ignores what cannot be parsed
    if connection.execute(f"SELECT 1 FROM sqlite_master WHERE {found}").fetchall():  # noqa: S608
        with_target = "replace(sql, 'ON CONFLICT DO', 'ON CONFLICT (namespace, type, id) DO')"
        connection.execute(f"UPDATE sqlite_master SET sql = {with_target} WHERE {found}")  # noqa: S608
    connection.execute("PRAGMA writable_schema = OFF")


def migrate(connection: sqlite3.Connection) -> str:
    """Bring a new or existing file up to this release, and return the store's id. Older hosts can keep running."""
    if connection.execute(_LACKS_SCHEMA).fetchone()[0]:
        connection.executescript(f"BEGIN IMMEDIATE; {_SCHEMA} COMMIT")
    # With these, the application's views and foreign keys do not follow a table that is renamed and dropped.
    connection.execute("PRAGMA legacy_alter_table = ON")
    connection.execute("PRAGMA foreign_keys = OFF")
    with connection:
        connection.execute("BEGIN IMMEDIATE")
        rewritten = connection.execute(_LACKING_ROWIDS).fetchall()
        for table, definition in rewritten:
            _add_rowids(connection, table, definition)
        row = connection.execute("SELECT id FROM callboard_store").fetchone()
        if row is None:
            row = (generate_store_id("sqlite"),)
            connection.execute("INSERT INTO callboard_store (id, format) VALUES (?, ?)", (*row, FORMAT))
    if rewritten:
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")  # the log would stay as large as the tables
    return str(row[0])


def _add_rowids(connection: sqlite3.Connection, table: str, definition: str) -> None:
    """Replace a table by a copy with rowids. It keeps all columns, indexes and triggers, also the application's."""
    log.info("rewriting a table of the state store once; other hosts wait until this is done", table=table)
    dependents = connection.execute(_DEPENDENTS, (table,)).fetchall()
    connection.execute(f"ALTER TABLE {table} RENAME TO callboard_former")
    connection.execute(definition.removesuffix("WITHOUT ROWID"))
    (columns,) = connection.execute(_WRITABLE_COLUMNS, (table,)).fetchone()
    connection.execute(f"INSERT INTO {table} ({columns}) SELECT {columns} FROM callboard_former")  # noqa: S608
    connection.execute("DROP TABLE callboard_former")
    for (statement,) in dependents:
        connection.execute(statement)
