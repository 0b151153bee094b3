"""The queries that tell whether a server accepts writes, which copy of the store it has, and how far that has got."""

from callboard.host.stores.postgres.schema import COMMIT_DURABLY

IF_WRITABLE = "SELECT WHERE current_setting('transaction_read_only') = 'off'"
"""Has the command tag `SELECT 1` if the server accepts writes. Behind a pooler, only a query can tell: the pooler
accepts a login without its server, and repeats the parameters that the server once reported."""
READ_PROGRESS = """
SELECT coalesce((SELECT progress FROM callboard_progress WHERE namespace = $1), 0) WHERE NOT EXISTS (
    SELECT FROM callboard_floor WHERE namespace = $1 AND history <> callboard_history()
        AND substring(history FROM '^[^/ ]*') = substring(callboard_history() FROM '^[^/ ]*')
)"""
"""Selects nothing if the same database system has failed over since the namespace's claim. A dump has another one."""
ADVANCE_PROGRESS = f"""
INSERT INTO callboard_progress AS p VALUES ($1, 1)
ON CONFLICT (namespace) DO UPDATE SET progress = p.progress + 1 WHERE p.progress = $2 RETURNING {COMMIT_DURABLY}"""  # noqa: S608
SKIPS_FSYNC = "current_setting('fsync') = 'off'"
IDENTITY = f"""
SELECT id, current_setting('transaction_read_only') = 'off'
    AND has_function_privilege(to_regprocedure('pg_postmaster_start_time()'), 'EXECUTE'), {SKIPS_FSYNC}
FROM callboard_store"""  # noqa: S608
"""Selects the id, whether to run `LOCATION`, and `SKIPS_FSYNC`, which a reload or a failover can change.

A standby is not a copy, and a denied call fills the server's log."""
LOCATION = """
SELECT format('database %s, schema %s, server started at %s UTC', current_database(), nspname,
    to_char(pg_postmaster_start_time() AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS.US'))
FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
WHERE pg_class.oid = to_regclass('callboard_store')"""
"""The start time tells even a physical clone from its original. The leader compares the texts of all hosts, so this one
must depend on no session setting, and stay the same in later releases."""
