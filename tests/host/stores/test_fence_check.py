"""Tests that `fence_check` fails a stale owner's transaction, and blocks other hosts until a transaction ends."""

import asyncio
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import asyncpg
import pytest

from callboard.host import (
    Commit,
    PostgresStore,
    SqliteStore,
    StaleFenceError,
    Stored,
    StoreError,
    StoreOwnership,
    StoreTakenError,
    StoreUnavailableError,
)
from harness.cluster.postgres import PostgresServer
from harness.cluster.processes import wait_until
from tests.host.stores.databases import make_context

STALE_OWNER_ERROR = "another host serves the actor now"


async def test_fence_check_aborts_postgres_transaction_of_stale_owner(database_server: PostgresServer) -> None:
    dsn = database_server.new_database()
    store, hasty = PostgresStore(dsn), PostgresStore(dsn, timeout_ms=1_000)
    await store.open()
    await hasty.open()
    application = await asyncpg.connect(dsn)
    await application.execute("CREATE TABLE payment (amount INTEGER)")

    async def pay(amount: int, actor: Any) -> None:
        async with application.transaction():
            await application.execute("INSERT INTO payment VALUES ($1)", amount)
            await application.execute(PostgresStore.fence_check(actor))

    await pay(1, make_context(5))
    with pytest.raises(StaleFenceError):
        await store.load(make_context(4).key, 4)
    async with application.transaction():
        await application.execute(PostgresStore.fence_check(make_context(5)))
        with pytest.raises(StoreUnavailableError, match=r"lock timeout|did not respond to a statement"):
            await hasty.load(make_context(6).key, 6)
    await store.load(make_context(6).key, 6)
    with pytest.raises(asyncpg.RaiseError, match=f"fence 5 is older than 6: {STALE_OWNER_ERROR}"):
        await pay(10, make_context(5))
    with pytest.raises(StoreError, match="needs policy `exclusive`"):
        await pay(100, make_context(0))
    await pay(100, make_context(6))
    await store.set_ownership("shop", StoreOwnership("new", 1 << 32, 1), replaces="")
    with pytest.raises(asyncpg.RaiseError, match=STALE_OWNER_ERROR):
        await pay(1000, make_context(6))
    with pytest.raises(asyncpg.RaiseError, match=STALE_OWNER_ERROR):
        await pay(1000, make_context(6, "somebody else"))
    assert await application.fetchval("SELECT sum(amount) FROM payment") == 101
    await application.close()
    await store.close()
    await hasty.close()


async def test_a_lock_waiter_sees_the_newest_ownership_record(database_server: PostgresServer) -> None:
    """Accesses that are waiting for a row lock are rejected if another cluster takes over the store meanwhile."""
    dsn, actor = database_server.new_database(), make_context(5)
    store = PostgresStore(dsn)
    await store.open()
    await store.commit(Commit(actor.key, b"old", expected_version=0, fence=5))
    successor, application, watcher = [await asyncpg.connect(dsn) for _ in range(3)]
    using = successor.transaction()
    await using.start()
    await successor.execute("UPDATE callboard_actor SET fence = $1", (1 << 32) + 1)
    late = [
        asyncio.ensure_future(access)
        for access in (
            store.commit(Commit(actor.key, b"late", expected_version=1, fence=5)),
            store.commit(Commit(actor.key, b"late", expected_version=1, fence=6)),
            store.load(actor.key, 6),
            application.execute(PostgresStore.fence_check(actor)),
        )
    ]
    waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()"

    async def are_all_waiting() -> bool:
        return bool(await watcher.fetchval(waiting) == len(late))

    await wait_until(are_all_waiting, what="all accesses wait for the lock")
    await store.set_ownership("shop", StoreOwnership("new", 1 << 32, 1), replaces="")
    await using.commit()
    for access in late:
        with pytest.raises((StoreTakenError, asyncpg.RaiseError)):
            await access
    assert await store.load(actor.key, (1 << 32) + 1) == Stored(b"old", 1)
    for each in (successor, application, watcher, store):
        await each.close()


async def test_fence_check_aborts_transaction_with_stale_snapshot(database_server: PostgresServer) -> None:
    dsn = database_server.new_database()
    store = PostgresStore(dsn)
    await store.open()
    await store.load(make_context(5).key, 5)
    earlier, later, watcher = [await asyncpg.connect(dsn) for _ in range(3)]
    await earlier.execute(f"BEGIN; {PostgresStore.fence_check(make_context(5))}")
    await later.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
    checking = asyncio.ensure_future(later.execute(PostgresStore.fence_check(make_context(6))))

    async def is_waiting() -> bool:
        return bool(await watcher.fetchval("SELECT pg_blocking_pids($1)", later.get_server_pid()))

    await wait_until(is_waiting, what="the later host waits for the lock")
    await earlier.execute("COMMIT")
    with pytest.raises(asyncpg.SerializationError):
        await checking
    for each in (earlier, later, watcher, store):
        await each.close()


async def test_store_overrides_default_isolation_level(database_server: PostgresServer) -> None:
    dsn = database_server.new_database()
    owner = await asyncpg.connect(dsn)
    name = await owner.fetchval("SELECT current_database()")
    await owner.execute(f"ALTER DATABASE {name} SET default_transaction_isolation = serializable")
    stores = [PostgresStore(dsn) for _ in range(3)]
    assert len(set(await asyncio.gather(*(store.open() for store in stores)))) == 1
    async with stores[0]._sessions.borrow() as session:
        assert await session.fetchval("SHOW transaction_isolation") == "read committed"
    for each in (owner, *stores):
        await each.close()


async def test_fence_check_aborts_sqlite_transaction_of_stale_owner(tmp_path: Path) -> None:
    store = SqliteStore(tmp_path / "state.db", timeout_ms=20)
    await store.open()
    with closing(sqlite3.connect(tmp_path / "state.db", isolation_level=None)) as application:
        application.execute("CREATE TABLE payment (amount INTEGER)")

        def pay(amount: int, actor: Any) -> None:
            with application:
                application.execute("BEGIN IMMEDIATE")
                application.execute("INSERT INTO payment VALUES (?)", (amount,))
                application.execute(SqliteStore.fence_check(actor))

        pay(1, make_context(5))
        with pytest.raises(StaleFenceError):
            await store.load(make_context(4).key, 4)
        application.execute("BEGIN IMMEDIATE")
        application.execute(SqliteStore.fence_check(make_context(5)))
        with pytest.raises(StoreUnavailableError, match="locked"):
            await store.load(make_context(6).key, 6)
        application.execute("COMMIT")
        await store.load(make_context(6).key, 6)
        with pytest.raises(sqlite3.IntegrityError, match=STALE_OWNER_ERROR):
            pay(10, make_context(5))
        with pytest.raises(StoreError, match="needs policy `exclusive`"):
            pay(100, make_context(0))
        pay(100, make_context(6))
        await store.set_ownership("shop", StoreOwnership("new", 1 << 32, 1), replaces="")
        for actor in (make_context(6), make_context(6, "somebody else")):
            with pytest.raises(sqlite3.IntegrityError, match=STALE_OWNER_ERROR):
                pay(1000, actor)
        assert application.execute("SELECT sum(amount) FROM payment").fetchone() == (101,)
    await store.close()
