"""The SQLite queries of `ScanStore`."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing

from callboard.host.stores.base import ActorQuery
from callboard.host.stores.scan import EntryQuery, EntryRow, StateRow, take_page

_LIST_STATES = """
SELECT id, version, value FROM callboard_actor
WHERE namespace = ? AND type = ? AND id > ? AND value IS NOT NULL ORDER BY id"""
_LIST_ENTRIES = """
SELECT id, key, value FROM callboard_entry
WHERE namespace = ? AND type = ? AND id = ? AND key >= ? AND key < ? ORDER BY key"""


def read_state_page(query: ActorQuery, connection: sqlite3.Connection) -> list[StateRow]:
    """Run `ScanStore.list_states`."""
    with closing(connection.execute(_LIST_STATES, (query.namespace, query.actor_type, query.after))) as cursor:
        rows: Iterator[StateRow] = cursor
        return take_page(rows, query.limit)


def read_entry_page(query: EntryQuery, connection: sqlite3.Connection) -> list[EntryRow]:
    """Run `ScanStore.list_entries`."""
    with closing(connection.cursor()) as cursor:
        rows: Iterator[EntryRow] = (
            row
            for actor_id, first in query.list_starts()
            for row in cursor.execute(_LIST_ENTRIES, (query.namespace, query.actor_type, actor_id, first, query.end))
        )
        return take_page(rows, query.limit)
