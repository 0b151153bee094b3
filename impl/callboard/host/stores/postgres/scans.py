"""The PostgreSQL queries of `ScanStore`."""

from callboard.host.stores.base import ActorQuery
from callboard.host.stores.postgres.sessions import Session
from callboard.host.stores.scan import PAGE_BYTES, EntryQuery, EntryRow, StateRow

# `length` does not fetch a large value, so the rows beyond PAGE_BYTES cost little.
_LIST_STATES = """
SELECT id, version, value FROM (
    SELECT *, sum(length(value)) OVER (ORDER BY id ROWS UNBOUNDED PRECEDING) - length(value) AS preceding_bytes FROM (
        SELECT id, version, value FROM callboard_actor
        WHERE namespace = $1 AND type = $2 AND id > $3 AND value IS NOT NULL ORDER BY id LIMIT $4
    ) page
) measured WHERE preceding_bytes < $5 ORDER BY id"""
# One search for each actor skips its other maps and its receipts, which a single range over all actors would read.
_LIST_ENTRIES = """
SELECT id, key, value FROM (
    SELECT *, sum(length(value)) OVER (ORDER BY number, key ROWS UNBOUNDED PRECEDING) - length(value) AS preceding_bytes
    FROM (
        SELECT a.number, a.id, e.key, e.value FROM unnest($3::text[]) WITH ORDINALITY a (id, number), LATERAL (
            SELECT key, value FROM callboard_entry WHERE namespace = $1 AND type = $2 AND id = a.id
                AND key >= CASE a.number WHEN 1 THEN $4::bytea ELSE $5::bytea END AND key < $6 ORDER BY key LIMIT $7
        ) e ORDER BY a.number, e.key LIMIT $7
    ) page
) measured WHERE preceding_bytes < $8 ORDER BY number, key"""


async def read_state_page(connection: Session, query: ActorQuery) -> list[StateRow]:
    """Run `ScanStore.list_states`."""
    rows = await connection.fetch(_LIST_STATES, query.namespace, query.actor_type, query.after, query.limit, PAGE_BYTES)
    return list(map(tuple, rows))


async def read_entry_page(connection: Session, query: EntryQuery) -> list[EntryRow]:
    """Run `ScanStore.list_entries`."""
    actors, keys = (query.namespace, query.actor_type, query.ids), (query.resumed, query.first, query.end)
    return list(map(tuple, await connection.fetch(_LIST_ENTRIES, *actors, *keys, query.limit, PAGE_BYTES)))
