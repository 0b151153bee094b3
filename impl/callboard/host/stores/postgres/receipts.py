"""Removes expired receipts from a PostgreSQL store."""

from collections.abc import Sequence

from callboard.host.stores.postgres.schema import NOW_MS
from callboard.host.stores.postgres.sessions import Session
from callboard.host.stores.rows.receipts import (
    EXPIRIES,
    EXPIRY_BYTES,
    EXPIRY_START,
    FORGET_MAX,
    GENERATED_KEYS,
    GRACE_MS,
    NAME_START,
    OVERDUE_MS,
    TIME_DIGITS,
)

_KEPT_MS = f"CASE WHEN a.used_ms <= {NOW_MS} - $4 THEN {GRACE_MS} ELSE {OVERDUE_MS} END"
_UNTIL_MS = f"greatest(0, least({NOW_MS}, $8) - {_KEPT_MS})"
_KEYS = "SELECT e.key FROM callboard_entry e WHERE (e.namespace, e.type, e.id) = ($1, a.type, a.id)"
_EXPIRED = f"""
    {_KEYS} AND e.key >= $5 AND e.key < $5 || lpad(to_hex({_UNTIL_MS}), {TIME_DIGITS}, '0')::bytea
    UNION ALL {_KEYS} AND e.key >= $6 AND e.key < $7
        AND substr(e.value, {EXPIRY_START + 1}, {EXPIRY_BYTES}) < int8send({_UNTIL_MS})"""
_REMOVE = f"""
WITH actors AS (
    SELECT locked.* FROM unnest($2::text[], $3::text[]) AS page (type, id), LATERAL (
        SELECT a.type, a.id, a.used_ms FROM callboard_actor a
        WHERE (a.namespace, a.type, a.id) = ($1, page.type, page.id) AND EXISTS ({_EXPIRED})
        FOR UPDATE SKIP LOCKED
    ) locked
), expired AS (
    SELECT a.type, a.id, page.key FROM actors a, LATERAL ({_EXPIRED} LIMIT {FORGET_MAX}) page LIMIT {FORGET_MAX}
), removed AS (
    DELETE FROM callboard_entry e USING expired x WHERE (e.namespace, e.type, e.id, e.key) = ($1, x.type, x.id, x.key)
    RETURNING e.type, e.id, e.key
), unindexed AS (
    DELETE FROM callboard_entry e USING removed x
    WHERE x.key >= $5 AND (e.namespace, e.type, e.id, e.key) = ($1, x.type, x.id, substr(x.key, {NAME_START + 1}))
) SELECT count(*) FROM removed"""  # noqa: S608
"""It locks the actor's row first, as a commit does. A caller's key goes only if this statement has deleted its row in
the index: if a host has done that since the snapshot, the key may have a new receipt."""


async def remove_expired(
    connection: Session, namespace: str, actors: Sequence[Sequence[str]], after_ms: int, expired_by_ms: int | None
) -> int:
    """Remove up to `FORGET_MAX` expired receipts of these actors, given by type and id, and return how many."""
    types, ids = zip(*actors, strict=True)
    ranges = EXPIRIES.first, GENERATED_KEYS.first, GENERATED_KEYS.end
    return int(
        await connection.fetchval(_REMOVE, namespace, types, ids, min(after_ms, GRACE_MS), *ranges, expired_by_ms)
    )
