"""Tests `PostgresStore` under the restrictions of hosted databases, imitated on a local server."""

import asyncio
import re
import socket
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import asyncpg
import pytest

from callboard.core.state.slot_records import UNFENCED
from callboard.core.state.store_owners import FAILOVER
from callboard.host import (
    ActorKey,
    ActorQuery,
    Commit,
    PostgresStore,
    Reminder,
    StaleFenceError,
    StoreOwnership,
    StoreUnavailableError,
)
from callboard.host.stores.postgres import migration
from callboard.host.stores.postgres import schema as postgres_schema
from harness.cluster.postgres import PgBouncer, PostgresServer
from harness.cluster.processes import wait_until
from tests.host.stores.databases import make_context, open_store

pytestmark = pytest.mark.slow

KEY = ActorKey("shop", "Cart", "ada")
OURS = StoreOwnership("ours", 0, 6000)
GUIDE = Path(__file__).parents[4] / "spec" / "guide" / "stores.md"
CHOOSE_SCHEMA, GRANT = (" ".join(block.split("```")[0].split()) for block in GUIDE.read_text().split("```sql")[1:3])
REVOKE_WAL = "REVOKE EXECUTE ON FUNCTION pg_current_wal_lsn FROM PUBLIC"
DISABLE_WAL = (
    "ALTER FUNCTION pg_current_wal_lsn RENAME TO unavailable; "
    "CREATE FUNCTION pg_catalog.pg_current_wal_lsn() RETURNS pg_lsn LANGUAGE plpgsql "
    "AS 'BEGIN RAISE object_not_in_prerequisite_state;\nEND'"
)


@pytest.fixture(scope="module")
def server() -> Iterator[PostgresServer]:
    with PostgresServer() as server:
        server.run_sql(*(f"CREATE ROLE {role} LOGIN" for role in ("migrator", "app", "anon")))
        yield server


@pytest.fixture
def dsn(server: PostgresServer) -> str:
    """Return the superuser's URL for a new database that belongs to `migrator`."""
    dsn = server.new_database()
    server.run_sql(f"ALTER DATABASE {dsn.rpartition('/')[2]} OWNER TO migrator")
    return dsn


def as_role(dsn: str, role: str) -> str:
    return dsn.replace("callboard@", f"{role}@")


async def run_sql(dsn: str, statements: str) -> Any:
    """Return the first value of the last statement. A semicolon and a space separate statements."""
    connection = await asyncpg.connect(dsn)
    try:
        return [await connection.fetchval(each) for each in statements.split("; ") if each][-1]
    finally:
        await connection.close()


async def write_in_every_way(dsn: str) -> None:
    async with open_store(dsn) as store:
        await store.set_ownership("shop", OURS, replaces="")
        await store.save_class("shop", "Cart", b"record", replaces=None)
        await store.advance_progress("shop", 0)
        await store.load(KEY, 1)
        await store.commit(Commit(KEY, b"v", expected_version=0, fence=1))
        await store.save_reminder(Reminder(KEY, "r", 1, None, b"", "token"), fence=1)
        await store.commit(Commit(KEY, expected_version=1, fence=1, delete=True))


async def test_new_store_is_inaccessible_to_other_database_roles(dsn: str, caplog: pytest.LogCaptureFixture) -> None:
    owner, anon = as_role(dsn, "migrator"), as_role(dsn, "anon")
    for kind in ("TABLES", "FUNCTIONS"):
        await run_sql(owner, f"ALTER DEFAULT PRIVILEGES GRANT ALL ON {kind} TO anon, PUBLIC")
    await run_sql(owner, "CREATE TABLE callboard_notes ()")
    await write_in_every_way(owner)
    tables = "pg_class WHERE relname LIKE 'callboard%' AND has_table_privilege(oid, 'SELECT, UPDATE, TRUNCATE')"
    functions = "pg_proc WHERE proname LIKE 'callboard%' AND has_function_privilege(oid, 'EXECUTE')"
    assert await run_sql(anon, f"SELECT array_agg(relname) FROM {tables}") == ["callboard_notes"]  # noqa: S608
    assert await run_sql(anon, f"SELECT count(*) FROM {functions}") == 0  # noqa: S608
    async with open_store(owner):
        (warning,) = caplog.messages
    assert "PUBLIC, anon" in warning


async def test_logged_remedy_repairs_backup_role(
    server: PostgresServer, dsn: str, caplog: pytest.LogCaptureFixture
) -> None:
    server.run_sql("CREATE ROLE the_role LOGIN")
    await run_sql(dsn, "ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT SELECT ON TABLES TO the_role")
    await write_in_every_way(dsn)
    with pytest.raises(AssertionError, match="permission denied"):
        server.load_dump_of(as_role(dsn, "the_role"))
    server.run_sql(*re.findall(r"GRANT \w+ TO the_role", caplog.text))
    server.load_dump_of(as_role(dsn, "the_role"))


async def test_schema_is_chosen_through_pooler_and_survives_a_dump(server: PostgresServer, dsn: str) -> None:
    await run_sql(dsn, CHOOSE_SCHEMA.replace("actors", "callboard"))
    with PgBouncer(server) as pooler:
        await write_in_every_way(pooler.dsn(dsn))
        with pytest.raises(StoreUnavailableError, match="ALTER ROLE"):
            await PostgresStore(f"{pooler.dsn(dsn)}?search_path=actors", timeout_ms=60_000).open()
    assert await run_sql(dsn, "SELECT count(*) FROM callboard.callboard_actor") == 1
    async with open_store(server.load_dump_of(dsn)) as copy:
        assert await copy.get_ownership("shop") == OURS


@pytest.mark.parametrize("encoding", ["SQL_ASCII", "LATIN1"])
async def test_new_store_needs_an_encoding_that_holds_every_id(server: PostgresServer, encoding: str) -> None:
    server.run_sql(f"CREATE DATABASE {encoding} ENCODING '{encoding}' TEMPLATE template0")
    dsn, actor = server.dsn(encoding.lower()), make_context(1, "é" if encoding == "LATIN1" else "é 東京 🙂")
    if encoding == "LATIN1":
        with pytest.raises(StoreUnavailableError, match="has the encoding LATIN1") as raised:
            await PostgresStore(dsn, timeout_ms=60_000).open()
        server.run_sql(str(raised.value).partition("use one from: ")[2])
        await write_in_every_way(server.dsn("name"))
        admin = await asyncpg.connect(dsn)
        await admin.execute(migration.build_migration("created by 1.x"))
        await admin.execute("COMMENT ON TABLE callboard_store IS 'revision 5'")
        await admin.close()
    async with open_store(dsn) as store:
        await store.commit(Commit(actor.key, b"v", expected_version=0, fence=1))
        await run_sql(dsn, store.fence_check(actor))
        assert await store.list_actors(ActorQuery("shop", "Account")) == (actor.actor_id,)


@pytest.mark.parametrize("fsync", ["on", "off"])
async def test_server_without_fsync_is_a_risk(fsync: str) -> None:
    with PostgresServer(durable=fsync == "on") as server:
        async with open_store(server.dsn("postgres")) as store:
            at_start = store.list_risks()
            await store.read_identity()
            assert store.list_risks() == at_start
    assert ["fsync=off" in each for each in at_start] == [True] * (fsync == "off")


async def test_permission_error_suggests_grant_statement(dsn: str, caplog: pytest.LogCaptureFixture) -> None:
    owner, app = as_role(dsn, "migrator"), as_role(dsn, "app")
    async with open_store(owner):
        with pytest.raises(StoreUnavailableError, match="As the store's owner, run: GRANT") as raised:
            await PostgresStore(app, timeout_ms=60_000).open()
    await run_sql(owner, str(raised.value).partition("run: ")[2])
    await write_in_every_way(app)
    await run_sql(app, PostgresStore.fence_check(make_context(2)))
    assert not caplog.text


async def test_store_in_inaccessible_schema_is_not_recreated(dsn: str) -> None:
    await run_sql(dsn, "CREATE SCHEMA actors AUTHORIZATION migrator; GRANT CREATE ON SCHEMA public TO app")
    dsn += "?search_path=actors,public"
    await write_in_every_way(as_role(dsn, "migrator"))
    with pytest.raises(StoreUnavailableError, match="GRANT USAGE ON SCHEMA actors TO app"):
        await write_in_every_way(as_role(dsn, "app"))


async def test_function_planted_by_other_role_is_not_run(dsn: str) -> None:
    await run_sql(dsn, "GRANT CREATE ON SCHEMA public TO anon")
    await run_sql(as_role(dsn, "anon"), "CREATE FUNCTION callboard_history() RETURNS TEXT RETURN 'start 1'")
    with pytest.raises(StoreUnavailableError, match="must be owner"):
        await write_in_every_way(as_role(dsn, "migrator"))


async def test_restricted_role_cannot_install_functions(dsn: str) -> None:
    await write_in_every_way(as_role(dsn, "migrator"))
    await run_sql(dsn, f"{GRANT} CREATE SCHEMA AUTHORIZATION app; {REVOKE_WAL}")
    with pytest.raises(StoreUnavailableError, match="this role cannot install"):
        await write_in_every_way(as_role(dsn, "app"))


@pytest.mark.parametrize(
    ("revision", "lacking"),
    [
        (3, "callboard_class, callboard_entry, callboard_progress"),
        (5, "callboard_class, callboard_progress"),
        (postgres_schema.REVISION, "callboard_class"),
        (postgres_schema.REVISION, "callboard_progress"),
    ],
)
async def test_added_tables_get_the_privileges_of_the_store(dsn: str, revision: int, lacking: str) -> None:
    async with open_store(as_role(dsn, "migrator")):
        await run_sql(dsn, f"{GRANT} DROP TABLE {lacking}; COMMENT ON TABLE callboard_store IS 'revision {revision}'")
    await run_sql(dsn, "ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO anon")
    async with open_store(dsn):  # a superuser migrates
        await write_in_every_way(as_role(dsn, "app"))
    tables = "pg_tables WHERE tablename LIKE 'callboard%'"
    assert await run_sql(dsn, f"SELECT array_agg(DISTINCT tableowner) FROM {tables}") == ["migrator"]  # noqa: S608
    assert not await run_sql(dsn, f"SELECT bool_or(has_table_privilege('anon', tablename, 'SELECT')) FROM {tables}")  # noqa: S608


async def test_existing_grants_are_kept_and_reported(dsn: str, caplog: pytest.LogCaptureFixture) -> None:
    owner = as_role(dsn, "migrator")
    await write_in_every_way(owner)
    await run_sql(owner, "GRANT SELECT ON callboard_actor TO anon; COMMENT ON TABLE callboard_store IS 'revision 2'")
    async with open_store(owner):
        assert await run_sql(as_role(dsn, "anon"), "SELECT count(*) FROM callboard_actor") == 1
    assert "roles='anon'" in caplog.text


@pytest.mark.parametrize(
    ("restriction", "is_failover"),
    [
        (REVOKE_WAL, True),
        (DISABLE_WAL, True),
        ("REVOKE EXECUTE ON FUNCTION pg_control_system FROM PUBLIC", True),
        (f"{REVOKE_WAL}; GRANT EXECUTE ON FUNCTION pg_current_wal_lsn TO migrator", False),
    ],
    ids=["revoked", "disabled", "no control file", "owner only"],
)
async def test_database_restart_counts_as_failover_if_wal_position_is_unreadable(
    server: PostgresServer, dsn: str, restriction: str, is_failover: bool
) -> None:
    app, eventual = as_role(dsn, "app"), ActorKey("blog", "Post", "a")
    await run_sql(dsn, restriction)
    async with open_store(as_role(dsn, "migrator")) as store:
        await store.set_ownership("shop", OURS, replaces="")
        await store.set_ownership("blog", StoreOwnership(f"ours{UNFENCED}"), replaces="")
    await run_sql(dsn, f"{GRANT} COMMENT ON TABLE callboard_store IS NULL")
    for each in (dsn, f"{app}?options=-cTimeZone=Asia/Tokyo+-cDateStyle=German"):  # the superuser migrates again
        async with open_store(each) as store:
            assert await store.get_ownership("shop") == OURS
    server.stop()
    server.start()
    async with open_store(app) as store:
        assert (FAILOVER in (await store.get_ownership("shop")).owner) == is_failover
        assert await store.commit(Commit(eventual, b"v", expected_version=0, fence=0)) == 1
        accesses = store.load(KEY, 1), run_sql(app, store.fence_check(make_context(1)))
        for outcome in await asyncio.gather(*accesses, return_exceptions=True):
            assert ("has failed over" in str(outcome)) == isinstance(outcome, Exception) == is_failover


@pytest.mark.parametrize("has_pooler", [False, True])
async def test_losing_access_to_postgres_wal_functions_counts_as_failover(
    server: PostgresServer, dsn: str, has_pooler: bool
) -> None:
    await write_in_every_way(dsn)
    await run_sql(dsn, DISABLE_WAL)
    with ExitStack() as stack:
        async with open_store(stack.enter_context(PgBouncer(server)).dsn(dsn) if has_pooler else dsn) as store:
            with pytest.raises(StaleFenceError, match="has failed over"):
                await store.load(KEY, 1)


@pytest.mark.parametrize("has_pooler", [False, True])
@pytest.mark.parametrize(("default", "expected"), [("off", "on"), ("remote_apply", "remote_apply")])
async def test_commits_are_synchronous(
    server: PostgresServer, dsn: str, default: str, expected: str, has_pooler: bool
) -> None:
    """The store must override `synchronous_commit = off`, but keep a stricter setting."""
    # A deferred trigger records the setting at each commit.
    server.run_sql(f"ALTER DATABASE {dsn.rpartition('/')[2]} SET synchronous_commit = {default}")
    async with open_store(dsn):
        await run_sql(
            dsn,
            "CREATE TABLE commits (level TEXT); CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN\n"
            "INSERT INTO commits VALUES (current_setting('synchronous_commit'));\nRETURN NULL;\nEND $$",
        )
    for table in ("actor", "class", "floor", "progress", "reminder"):
        trigger = f"AFTER INSERT OR UPDATE ON callboard_{table} INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note()"
        await run_sql(dsn, f"CREATE CONSTRAINT TRIGGER note {trigger}")
    with ExitStack() as stack:
        await write_in_every_way(stack.enter_context(PgBouncer(server)).dsn(dsn) if has_pooler else dsn)
    assert await run_sql(dsn, f"{PostgresStore.fence_check(make_context(2))}; SHOW synchronous_commit") == default
    assert await run_sql(dsn, "SELECT array_agg(DISTINCT level) FROM commits") == [expected]


@pytest.mark.parametrize("patience_s", [None, 1])
async def test_silent_first_server_is_skipped(dsn: str, patience_s: int | None) -> None:
    """The store must reach the second server in its URL, even if callers give up before the first server times out."""
    # The first server drops packets because its accept queue is full.
    with socket.create_server(("127.0.0.1", 0), backlog=0) as silent, socket.create_connection(silent.getsockname()):
        store = PostgresStore(dsn.replace("@", f"@127.0.0.1:{silent.getsockname()[1]},"), timeout_ms=2_000)

        async def try_open() -> bool:
            with suppress(TimeoutError, StoreUnavailableError):
                return bool(await asyncio.wait_for(store.open(), patience_s))
            return False

        await wait_until(try_open, deadline_s=30, what="the store reaches the second server")
        await store.close()
