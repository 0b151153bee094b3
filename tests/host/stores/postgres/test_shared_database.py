"""Tests `PostgresStore` on a shared database: paused hosts, connection limits, stale statistics and upgrades."""

import asyncio
import hashlib
import secrets
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, closing
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlsplit

import asyncpg
import pytest
from attrs import asdict, evolve

from callboard.host import (
    ActorKey,
    Commit,
    PostgresStore,
    Reminder,
    ReminderQuery,
    StaleFenceError,
    Stored,
    StoreOwnership,
    StoreUnavailableError,
    VersionConflictError,
)
from callboard.host.stores.entries import EntryRange
from callboard.host.stores.postgres import schema as postgres_schema
from callboard.host.stores.postgres.pool import PostgresPool
from harness.cluster.postgres import PgBouncer, PostgresServer
from tests.host.stores.databases import PausingProxy, open_store

KEYS = [ActorKey("shop", "Cart", str(number)) for number in range(40)]


@pytest.fixture
def dsn(database_server: PostgresServer) -> str:
    return database_server.new_database()


@pytest.fixture(params=["direct", "pgbouncer"])
def route(request: pytest.FixtureRequest, database_server: PostgresServer, dsn: str) -> Iterator[str]:
    if request.param == "direct":
        yield dsn
    else:
        with PgBouncer(database_server, "default_pool_size = 30") as pooler:
            yield pooler.dsn(dsn)


@pytest.fixture
async def admin(dsn: str) -> AsyncIterator[Any]:
    connection = await asyncpg.connect(dsn)
    yield connection
    await connection.close()


async def create_role(admin: Any, dsn: str, connections_max: int = -1) -> str:
    """Return the DSN of a new role that may use the store's tables, but not change its schema."""
    role = f"app_{secrets.token_hex(4)}"
    async with open_store(dsn):
        await admin.execute(f"CREATE ROLE {role} LOGIN CONNECTION LIMIT {connections_max}")
        await admin.execute(f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}")
        await admin.execute(f"GRANT ALL ON ALL FUNCTIONS IN SCHEMA public TO {role}")
    return dsn.replace("callboard@", f"{role}@")


@pytest.mark.slow
async def test_paused_host_releases_its_row_locks(dsn: str, route: str) -> None:
    """A new owner must be able to load an actor, wherever in a database exchange the former owner was paused."""
    # The host pauses after each message of two commits, a batch with a large result, and a cleanup.
    documents = KEYS[:8]

    async def work(store: PostgresStore, key: ActorKey) -> None:
        await store.commit(Commit(key, expected_version=0, fence=2))
        await store.commit(Commit(key, b"v", expected_version=1, fence=2))
        commit = store.commit(Commit(key, expected_version=2, fence=2, delete=True))
        await asyncio.gather(commit, *(store.load(each, 1) for each in documents))
        await store.forget_unused(key.namespace, after_ms=0)

    async with open_store(dsn) as successor, AsyncExitStack() as stack:
        for each in documents:
            await successor.commit(Commit(each, bytes(1 << 20), expected_version=0, fence=1))
        keys: list[ActorKey] = []
        while True:
            keys.append(ActorKey(f"shop{len(keys)}", "Cart", "a"))
            await successor.load(keys[-1], 1)
            proxy = PausingProxy(stack)
            store = await stack.enter_async_context(open_store(await proxy.start(route), 1))
            proxy.writes_left = len(keys)
            working, pausing = asyncio.ensure_future(work(store, keys[-1])), asyncio.ensure_future(proxy.paused.wait())
            done, pending = await asyncio.wait([working, pausing], return_when=asyncio.FIRST_COMPLETED)
            for task in pending:
                task.cancel()
            await asyncio.gather(*pending, return_exceptions=True)
            if working in done:
                working.result()
                break
        assert len(keys) > 3
        await asyncio.gather(*(successor.load(key, 3) for key in keys))


@pytest.mark.slow
@pytest.mark.parametrize("flaw", ["none", "token", "no token", "version", "twice", "lock", "missing", "namespace"])
async def test_concurrent_commits_share_one_update_statement(route: str, admin: Any, flaw: str) -> None:
    """A commit that cannot join the batched UPDATE must succeed or fail on its own, without affecting the others."""
    odd, keys = KEYS[0], KEYS[1:6]
    commit = Commit(odd, b"odd", expected_version=0, fence=2)
    commits, expected = {
        "token": ([evolve(commit, fence=1)], [StaleFenceError]),
        "no token": ([evolve(commit, fence=0)], [StaleFenceError]),
        "version": ([evolve(commit, expected_version=1)], [VersionConflictError]),
        "twice": ([commit, evolve(commit, value=b"late")], [int, VersionConflictError]),
        "missing": ([evolve(commit, key=KEYS[-1])], [int]),
        "namespace": ([evolve(commit, key=evolve(odd, namespace="blog"))], [int]),
    }.get(flaw, ([commit], [int]))
    async with open_store(route) as store:
        await store.set_ownership("shop", StoreOwnership("ours", 0, 1), replaces="")
        await asyncio.gather(*(store.load(key, 2) for key in (odd, *keys)))
        await admin.execute(
            "CREATE TABLE updates (rows BIGINT); CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS "
            "'BEGIN INSERT INTO updates SELECT count(*) FROM written; RETURN NULL; END'; CREATE TRIGGER note "
            "AFTER UPDATE ON callboard_actor REFERENCING NEW TABLE AS written EXECUTE FUNCTION note()"
        )
        values = {key: key.actor_id.encode() * size for size, key in enumerate(keys)}
        async with admin.transaction():
            await admin.execute("SELECT FROM callboard_actor WHERE id = $1 AND $2 FOR UPDATE", "0", flaw == "lock")
            outcomes = asyncio.gather(*map(store.commit, commits), return_exceptions=True)
            await asyncio.gather(*(store.commit(evolve(commit, key=key, value=values[key])) for key in keys))
        assert list(map(type, await outcomes)) == expected
        assert [await store.load(key, 2) for key in keys] == [Stored(value, 1) for value in values.values()]
        assert await store.load(commits[0].key, 2) == (Stored(b"odd", 1) if int in expected else Stored(None, 0))
    if flaw != "namespace":
        assert await admin.fetchval("SELECT max(rows) FROM updates") == len(keys) + (flaw in ("none", "twice"))


@pytest.mark.slow
async def test_large_values_are_loaded_and_fenced(route: str) -> None:
    async with open_store(route, 1) as store:
        values = {key: key.actor_id.encode() * 200_000 for key in KEYS}
        reminder = Reminder(KEYS[0], "large", 1, None, bytes(60_000), "token")
        await asyncio.gather(*(store.commit(Commit(key, values[key], expected_version=0, fence=1)) for key in KEYS))
        await store.save_reminder(reminder, fence=1)
        assert await asyncio.gather(*(store.load(key, 2) for key in KEYS)) == [Stored(values[key], 1) for key in KEYS]
        assert await store.load_reminder(KEYS[0], "large", fence=2) == reminder
        with pytest.raises(StaleFenceError):
            await store.commit(Commit(KEYS[-1], expected_version=1, fence=1))


@pytest.mark.slow
@pytest.mark.parametrize("allowed", [1, 3])
async def test_server_connection_limit_fails_no_operation(dsn: str, admin: Any, allowed: int) -> None:
    async def use(key: ActorKey) -> None:
        for version in range(5):
            await store.commit(Commit(key, b"v", expected_version=version, fence=1))
            await store.ping("shop")

    async with open_store(await create_role(admin, dsn, allowed)) as store:
        await asyncio.gather(*(store.load(key, 1) for key in KEYS[:5]))
        async with admin.transaction():  # waiting for these rows must not take the last connection
            await admin.execute("SELECT FROM callboard_actor FOR UPDATE")
            locked = asyncio.gather(*(store.load(key, 2) for key in KEYS[:5]))
            await asyncio.gather(*map(use, KEYS[5:]))
        await locked


@pytest.mark.slow
async def test_small_tables_are_not_scanned(database_server: PostgresServer, dsn: str, admin: Any) -> None:
    async def count_scans() -> int:
        others = f"datname = '{urlsplit(dsn).path[1:]}' AND pid <> {admin.get_server_pid()}"
        # Sessions report their statistics when they end.
        await asyncio.to_thread(database_server.await_true, f"SELECT count(*) = 0 FROM pg_stat_activity WHERE {others}")  # noqa: S608
        query = "SELECT sum(seq_tup_read) FROM pg_stat_user_tables WHERE relname <> 'callboard_store'"
        return int(await admin.fetchval(query))

    async def use(keys: list[ActorKey]) -> None:
        application = await asyncpg.connect(dsn)
        async with open_store(dsn) as store:
            for key in keys:
                await store.load(key, 1)
                await store.commit(Commit(key, b"v", expected_version=0, fence=1, entries=((b"k", b"v"),)))
                await store.save_reminder(Reminder(key, "r", 1, None, b"", "token"), fence=1)
                await store.read_entries(key, 1, EntryRange(b"a", b"z", 1))
                await application.execute(store.fence_check(SimpleNamespace(**asdict(key), fence=1)))
            await asyncio.gather(*(store.commit(Commit(key, b"w", expected_version=1, fence=1)) for key in keys))
        await application.close()

    await use(KEYS[:10])
    await admin.execute("ANALYZE callboard_actor, callboard_entry, callboard_reminder")
    await use(KEYS[10:])
    assert await count_scans() == 0


@pytest.mark.slow
async def test_changed_sql_functions_are_installed_in_existing_databases(dsn: str, admin: Any) -> None:
    restricted = await create_role(admin, dsn)
    await admin.execute("DROP FUNCTION callboard_requires_token; COMMENT ON TABLE callboard_store IS NULL")
    with pytest.raises(StoreUnavailableError, match=r"needs schema revision .* To migrate"):
        await PostgresStore(restricted).open()
    async with admin.transaction():  # the migration must not wait for running transactions
        await admin.execute("LOCK callboard_actor, callboard_reminder IN ROW EXCLUSIVE MODE")
        async with open_store(dsn), open_store(restricted) as store:
            assert await store.commit(Commit(KEYS[0], b"v", expected_version=0, fence=0)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("parameters", ["rejected", "ignored"])
async def test_nothing_stays_in_a_poolers_session(database_server: PostgresServer, dsn: str, parameters: str) -> None:
    """Other clients get the same server connection. The store must also detect a pooler that ignores its settings."""
    traces = (
        "SELECT name FROM pg_settings WHERE source = 'session' "
        "AND name NOT IN ('application_name', 'client_encoding') "  # PgBouncer sets these for each client
        "UNION ALL SELECT statement FROM pg_prepared_statements"
    )
    names = ", ".join(PostgresStore(dsn)._sessions._direct_settings) if parameters == "ignored" else ""
    with PgBouncer(database_server, "default_pool_size = 1", f"ignore_startup_parameters = {names}") as pooler:
        async with open_store(pooler.dsn(dsn)) as store:
            key = KEYS[0]
            await store.save_class("shop", "Cart", b"record", replaces=None)
            await store.commit(Commit(key, b"v", expected_version=0, fence=1, entries=((b"k", b"v"),)))
            assert await store.read_entries(key, 1, EntryRange(b"a", b"z", 1)) == {b"k": b"v"}
            await store.load_message(key, "queue")
            await store.list_reminders(ReminderQuery("shop", "Cart"))
            await store.forget_unused("shop")
            await store.read_identity()
            async with store._sessions.borrow() as session:
                assert await session.fetchval("SHOW idle_in_transaction_session_timeout") == "5s"
        neighbor = await asyncpg.connect(pooler.dsn(dsn), statement_cache_size=0)
        found = await neighbor.fetch(traces)
        await neighbor.close()
    assert found == []


def test_changing_sql_functions_requires_new_schema_revision() -> None:
    digest = hashlib.sha256((postgres_schema.HISTORY_FUNCTIONS + postgres_schema.FUNCTIONS).encode()).hexdigest()[:12]
    assert (postgres_schema.REVISION, digest) == (7, "82ec9a4f2377"), "raise REVISION, and update both values here"


@pytest.mark.slow
async def test_empty_pool_waits_for_its_first_connection(dsn: str, admin: Any) -> None:
    limited, refused = await create_role(admin, dsn, 1), asyncio.Event()
    first = [await asyncpg.connect(limited)]

    async def connect() -> Any:
        if first:
            connection = first.pop()
            await refused.wait()
            return connection
        try:
            return await asyncpg.connect(limited)
        finally:
            refused.set()

    async def borrow() -> None:
        pool.release(await pool.acquire())

    with closing(PostgresPool("test", connect, 2)) as pool:
        await asyncio.gather(borrow(), borrow())
