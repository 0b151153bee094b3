"""Installs or updates the schema in a database, and finds the privileges that a role has or lacks on it."""

import re
from itertools import starmap

from callboard.host.stores.postgres import schema

_LOCK = 0x63616C6C62  # serializes schema setup, since concurrent CREATE TABLE IF NOT EXISTS can fail
_LACKS_TABLES = "to_regproc('callboard_batch') IS NULL OR to_regclass('callboard_store') IS NULL"
"""Holds in a new database, and after an operator has dropped the store to start over."""
IS_OUTDATED = f"{_LACKS_TABLES} OR to_regclass('callboard_class') IS NULL OR to_regclass('callboard_progress') IS NULL"
"""A backup that names its tables may have left out those that hosts can write again."""
STORED_REVISION = (
    "coalesce(substring(obj_description(to_regclass('callboard_store'), 'pg_class') FROM '^revision ([0-9]+)')::int, 0)"
)
_DEFINITIONS = schema.HISTORY_FUNCTIONS + schema.TABLES + "".join(schema.ADDED_TABLES.values()) + schema.FUNCTIONS
_NAMES = ",".join(re.findall(r"(?:FUNCTION|TABLE IF NOT EXISTS) (\w+)", _DEFINITIONS))
_OBJECTS = f"""(
    SELECT 'TABLE' AS kind, oid::regclass::text AS name, relowner AS owner, relacl AS acl,
            'SELECT, INSERT, UPDATE, DELETE' AS needs, has_table_privilege(oid, 'SELECT') AS is_usable
        FROM pg_class WHERE relname = ANY ('{{{_NAMES}}}') AND pg_table_is_visible(oid)
    UNION ALL
    SELECT 'FUNCTION', coalesce(to_regproc(proname::text)::text, oid::regprocedure::text), proowner,
            coalesce(proacl, acldefault('f', proowner)), 'EXECUTE', has_function_privilege(oid, 'EXECUTE')
        FROM pg_proc WHERE proname = ANY ('{{{_NAMES}}}') AND pg_function_is_visible(oid)
) object"""  # noqa: S608
"""The store's tables and functions, with their privileges."""
_GRANTS = f"""
SELECT DISTINCT kind, name, owner, grantee, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role
FROM {_OBJECTS}, aclexplode(acl) WHERE grantee <> owner"""  # noqa: S608
MISSING_GRANTS = f"""
SELECT string_agg(statement, ' ') FROM (
    SELECT format('GRANT %s ON %s %s TO %I;', needs, kind, string_agg(name, ', ' ORDER BY name), current_user)
    FROM {_OBJECTS} WHERE NOT is_usable GROUP BY kind, needs ORDER BY kind DESC
) missing (statement)"""  # noqa: S608
"""Selects the statements that give the current role access, or NULL. A role may deliberately be read-only."""
MISSING_USAGE = """
SELECT format('GRANT USAGE ON SCHEMA %I TO %I;', nspname, current_user)
FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
WHERE relname = 'callboard_store' AND NOT has_schema_privilege(relnamespace, 'USAGE')
    AND nspname::text = ANY (regexp_split_to_array(replace(current_setting('search_path'), '"', ''), ' *, *'))"""
"""Selects the grant for a store on the search path that this role cannot see. It would otherwise create a second."""
OTHER_ROLES = f"""
SELECT string_agg(DISTINCT role, ', ') FROM ({_GRANTS}) granted
WHERE kind = 'TABLE' AND (grantee = 0 OR pg_has_role(owner, 'USAGE') OR NOT pg_has_role(grantee, 'USAGE'))"""  # noqa: S608
"""Selects the roles with privileges on the tables, except the owner and those that give the current role its access."""
DEFAULT_GRANTEES = """
SELECT string_agg(DISTINCT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END, ', ')
FROM pg_default_acl LEFT JOIN pg_namespace ON pg_namespace.oid = defaclnamespace, aclexplode(defaclacl)
WHERE to_regclass('callboard_actor') IS NULL AND pg_get_userbyid(defaclrole) = current_user AND grantee <> defaclrole
    AND (defaclnamespace = 0 OR nspname = current_schema())
    AND (defaclobjtype = 'r' OR (defaclobjtype = 'f' AND grantee <> 0))"""
"""Selects the roles whose default privileges the creation of the store will revoke. NULL if the store exists."""


def _build_addition(table: str, definition: str) -> str:
    """Return a part of the migration that adds a table, with the owner and privileges of `callboard_actor`.

    Hosts under other roles then need no new grants. Even a running host may use the table, through a new function.
    """
    return f"""
    IF to_regclass('{table}') IS NULL THEN
        {definition}
        FOR inherited IN {_GRANTS} AND name = '{table}' LOOP
            EXECUTE format('REVOKE ALL ON {table} FROM %s', inherited.role);
        END LOOP;
        EXECUTE format('ALTER TABLE {table} OWNER TO %s', owner_role);
        FOR inherited IN SELECT acl.* FROM pg_class, aclexplode(relacl) acl WHERE oid = 'callboard_actor'::regclass LOOP
            EXECUTE format('GRANT %s ON {table} TO %s', inherited.privilege_type,
                CASE inherited.grantee WHEN 0 THEN 'PUBLIC' ELSE inherited.grantee::regrole::text END);
        END LOOP;
    END IF;"""  # noqa: S608


def build_migration(store_id: str) -> str:
    """Return one statement that brings a database up to this release. `store_id` is used only for a new store."""
    return f"""
DO $migration$ DECLARE is_new BOOLEAN; inherited RECORD; owner_role TEXT;
BEGIN
    PERFORM {schema.COMMIT_DURABLY};
    PERFORM pg_advisory_xact_lock({_LOCK});
    LOCK pg_catalog.pg_description IN ACCESS SHARE MODE;  -- refreshes the catalog cache after the wait
    is_new := to_regclass('callboard_actor') IS NULL;
    -- Otherwise a role with a schema of its own would install private copies of the functions there.
    PERFORM set_config('search_path', relnamespace::regnamespace::text, true)
        FROM pg_class WHERE oid = to_regclass('callboard_actor');
    {schema.HISTORY_FUNCTIONS}
    IF {_LACKS_TABLES} THEN
        {schema.TABLES}
        COMMENT ON TABLE callboard_store IS NULL;
    END IF;
    SELECT relowner::regrole::text INTO owner_role FROM pg_class WHERE oid = 'callboard_actor'::regclass;
    {"".join(starmap(_build_addition, schema.ADDED_TABLES.items()))}
    IF {STORED_REVISION} < {schema.REVISION} THEN
        {schema.FUNCTIONS}
        EXECUTE format('ALTER FUNCTION callboard_read_entries OWNER TO %s', owner_role);
        COMMENT ON TABLE callboard_store IS 'revision {schema.REVISION}';
    END IF;
    -- Default privileges can open new objects to anyone. Running hosts may rely on the grants of an existing store.
    IF is_new THEN
        FOR inherited IN {_GRANTS} LOOP
            EXECUTE format('REVOKE ALL ON %s %s FROM %s', inherited.kind, inherited.name, inherited.role);
        END LOOP;
    END IF;
    INSERT INTO callboard_store (id, format)
        SELECT '{store_id}', {schema.FORMAT} WHERE NOT EXISTS (SELECT FROM callboard_store);
END $migration$"""  # noqa: S608
