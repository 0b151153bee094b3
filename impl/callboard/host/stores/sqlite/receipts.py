"""Removes expired receipts from an SQLite store."""

import sqlite3

from callboard.host.stores.rows.receipts import (
    EXPIRIES,
    EXPIRY_BYTES,
    EXPIRY_START,
    FORGET_MAX,
    GENERATED_KEYS,
    GRACE_MS,
    OVERDUE_MS,
    encode_expiry,
    list_rows,
)
from callboard.host.stores.sqlite.schema import NOW_MS

type Place = tuple[str, str, str, bytes]
"""The namespace, type, id and key of a generated key's receipt, or of a row in the index of expiries."""

_ROWS = """
SELECT namespace, type, id, key FROM callboard_actor CROSS JOIN callboard_entry USING (namespace, type, id)
WHERE namespace = ? AND (type, id) > (?, ?) AND (type, id) <= (?, ?) AND key >= ?"""
_UNTIL = "iif(used_ms <= ?, ?, ?)"
_EXPIRY = f"substr(callboard_entry.value, {EXPIRY_START + 1}, {EXPIRY_BYTES})"
_EXPIRED = f"{_ROWS} AND key < {_UNTIL} UNION ALL {_ROWS} AND key < ? AND {_EXPIRY} < {_UNTIL} LIMIT {FORGET_MAX}"
_DELETE = "DELETE FROM callboard_entry WHERE namespace = ? AND type = ? AND id = ? AND key = ?"


def list_expired(
    namespace: str,
    bounds: tuple[str, str, str, str],
    after_ms: int,
    expired_by_ms: int | None,
    connection: sqlite3.Connection,
) -> list[Place]:
    """Return up to `FORGET_MAX` expired receipts of the actors after one type and id, and up to another."""
    [now_ms] = connection.execute(f"SELECT {NOW_MS}").fetchone()
    actors, idle_ms = (namespace, *bounds), now_ms - min(after_ms, GRACE_MS)
    until_ms = now_ms if expired_by_ms is None else min(now_ms, expired_by_ms)
    times = [max(0, until_ms - kept_ms) for kept_ms in (GRACE_MS, OVERDUE_MS)]
    indexed = (*actors, EXPIRIES.first, idle_ms, *map(encode_expiry, times))
    generated = (
        *actors,
        GENERATED_KEYS.first,
        GENERATED_KEYS.end,
        idle_ms,
        *(each.to_bytes(EXPIRY_BYTES) for each in times),
    )
    return connection.execute(_EXPIRED, (*indexed, *generated)).fetchall()


def remove_receipts(expired: list[Place], connection: sqlite3.Connection) -> int:
    """Remove the receipts that `list_expired` has found, and return how many still existed."""
    # If a row of the index is gone, its key may have a new receipt by now, so `all` stops there.
    return sum(
        all(connection.execute(_DELETE, (*actor, row)).rowcount for row in list_rows(entry))
        for *actor, entry in expired
    )
