"""Removes the expired receipts of idle actors from an SQLite store."""

from __future__ import annotations

import sqlite3
from typing import TypeAlias

from callboard.host.stores.receipts import EXPIRIES, FORGET_MAX, GRACE_MS, encode_expiry, split_expiry
from callboard.host.stores.sqlite_schema import NOW_MS

Place: TypeAlias = tuple[str, str, str, bytes]
"""The namespace, type, id and key of a row in the index of expiries."""

_EXPIRED = """
SELECT namespace, type, id, key FROM callboard_actor CROSS JOIN callboard_entry USING (namespace, type, id)
WHERE namespace = ? AND (type, id) > (?, ?) AND (type, id) <= (?, ?)
    AND used_ms <= ? AND key >= ? AND key < ? LIMIT ?"""
_DELETE = "DELETE FROM callboard_entry WHERE namespace = ? AND type = ? AND id = ? AND key = ?"


def list_expired(
    namespace: str, after: tuple[str, str], last: tuple[str, str], after_ms: int, connection: sqlite3.Connection
) -> list[Place]:
    """Return up to `FORGET_MAX` expired receipts of a range of actors, which is given by types and ids."""
    [now_ms] = connection.execute(f"SELECT {NOW_MS}").fetchone()
    used_ms, end = now_ms - min(after_ms, GRACE_MS), encode_expiry(now_ms - GRACE_MS)
    return connection.execute(_EXPIRED, (namespace, *after, *last, used_ms, EXPIRIES.first, end, FORGET_MAX)).fetchall()


def remove_receipts(expired: list[Place], connection: sqlite3.Connection) -> int:
    """Remove the receipts that `list_expired` has found, and return how many still existed."""
    removed = 0
    for *actor, index in expired:
        if connection.execute(_DELETE, (*actor, index)).rowcount:  # otherwise the key may have a new receipt by now
            removed += connection.execute(_DELETE, (*actor, split_expiry(index)[1])).rowcount
    return removed
