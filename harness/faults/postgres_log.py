"""PostgreSQL's own log of the accesses that it accepted, written by a trigger in the transaction of each."""

import json
from typing import Any

from callboard.host.stores.postgres.store import PostgresStore
from harness.cluster.postgres import PostgresServer

SCHEMA = """
CREATE TABLE access (number BIGSERIAL PRIMARY KEY, entry JSON NOT NULL);
CREATE FUNCTION log_access() RETURNS TRIGGER LANGUAGE plpgsql AS $$
DECLARE saved JSON;
BEGIN
    IF NEW.value IS DISTINCT FROM OLD.value THEN -- after an unknown outcome, a host commits only a new version
        saved := convert_from(NEW.value, 'UTF8');
    END IF;
    IF saved IS NOT NULL OR NEW.fence <> coalesce(OLD.fence, 0) THEN
        INSERT INTO access (entry) VALUES (json_build_array(
            (extract(epoch FROM clock_timestamp()) * 1000)::bigint, NEW.type || '/' || NEW.id,
            coalesce((saved->>'fence')::bigint, NEW.fence), true, CASE WHEN saved IS NULL THEN 'load' ELSE 'save' END,
            coalesce(saved->>'host', ''), coalesce((saved->>'incarnation')::bigint, 0), saved->'values'->(-1)
        ));
    END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER logged AFTER INSERT OR UPDATE ON callboard_actor FOR EACH ROW
WHEN (NEW.type = 'Journal') EXECUTE FUNCTION log_access();
"""
"""The row lock orders the entries of one actor. A save is logged with the fencing token embedded in its state:
the row's own token would hide a stale write that leaves it unchanged."""


async def install_access_log(server: PostgresServer) -> None:
    """Create the store's tables and the log in the database `postgres`."""
    store = PostgresStore(server.dsn("postgres"), timeout_ms=60_000)
    await store.open()
    await store.close()
    server.run_sql(SCHEMA)


def read_access_log(server: PostgresServer) -> list[list[Any]]:
    """Return the accesses in order, each with the values of `workload_host.COLUMNS`."""
    return [json.loads(line) for line in server.run_sql("SELECT entry FROM access ORDER BY number").splitlines()]
