"""Tests that `fence_check` fails a stale owner's transaction, and blocks other hosts until a transaction ends."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import asyncpg
import pytest

from callboard.host import (
    ActorKey,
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
from harness.cluster.postgres import PgBouncer, PostgresServer
from harness.cluster.processes import wait_until
from tests.host.stores.databases import context

NEWER = "another host serves the actor now"


async def test_fence_check_in_postgres(database_server: PostgresServer) -> None:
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

    await pay(1, context(5))
    with pytest.raises(StaleFenceError):
        await store.load(context(4).key, 4)
    async with application.transaction():
        await application.execute(PostgresStore.fence_check(context(5)))
        with pytest.raises(StoreUnavailableError, match=r"lock timeout|did not respond to a statement"):
            await hasty.load(context(6).key, 6)
    await store.load(context(6).key, 6)
    with pytest.raises(asyncpg.RaiseError, match=f"fence 5 is older than 6: {NEWER}"):
        await pay(10, context(5))
    with pytest.raises(StoreError, match="needs policy `exclusive`"):
        await pay(100, context(0))
    await pay(100, context(6))
    await store.set_ownership("shop", StoreOwnership("new", 1 << 32, 1), replaces="")
    with pytest.raises(asyncpg.RaiseError, match=NEWER):
        await pay(1000, context(6))
    with pytest.raises(asyncpg.RaiseError, match=NEWER):
        await pay(1000, context(6, "somebody else"))
    assert await application.fetchval("SELECT sum(amount) FROM payment") == 101
    await application.close()
    await store.close()
    await hasty.close()


async def test_a_lock_waiter_sees_the_newest_ownership_record(database_server: PostgresServer) -> None:
    """Another cluster takes the store, and uses the actor, while accesses of the former one wait for the same row."""
    dsn, actor = database_server.new_database(), context(5)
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

    async def all_wait() -> bool:
        return bool(await watcher.fetchval(waiting) == len(late))

    await wait_until(all_wait, what="all accesses wait for the lock")
    await store.set_ownership("shop", StoreOwnership("new", 1 << 32, 1), replaces="")
    await using.commit()
    for access in late:
        with pytest.raises((StoreTakenError, asyncpg.RaiseError)):
            await access
    assert await store.load(actor.key, (1 << 32) + 1) == Stored(b"old", 1)
    for each in (successor, application, watcher, store):
        await each.close()


async def test_a_later_host_never_reads_from_a_snapshot_before_the_last_commit(database_server: PostgresServer) -> None:
    dsn = database_server.new_database()
    store = PostgresStore(dsn)
    await store.open()
    await store.load(context(5).key, 5)
    earlier, later, watcher = [await asyncpg.connect(dsn) for _ in range(3)]
    await earlier.execute(f"BEGIN; {PostgresStore.fence_check(context(5))}")
    await later.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
    checking = asyncio.ensure_future(later.execute(PostgresStore.fence_check(context(6))))

    async def waits() -> bool:
        return bool(await watcher.fetchval("SELECT pg_blocking_pids($1)", later.get_server_pid()))

    await wait_until(waits, what="the later host waits for the lock")
    await earlier.execute("COMMIT")
    with pytest.raises(asyncpg.SerializationError):
        await checking
    for each in (earlier, later, watcher, store):
        await each.close()


async def test_the_store_does_not_take_the_isolation_level_of_its_database(database_server: PostgresServer) -> None:
    dsn = database_server.new_database()
    owner = await asyncpg.connect(dsn)
    name = await owner.fetchval("SELECT current_database()")
    await owner.execute(f"ALTER DATABASE {name} SET default_transaction_isolation = serializable")
    stores = [PostgresStore(dsn) for _ in range(3)]
    assert len(set(await asyncio.gather(*(store.open() for store in stores)))) == 1
    async with stores[0]._borrow_connection() as session:
        assert await session.fetchval("SHOW transaction_isolation") == "read committed"
    for each in (owner, *stores):
        await each.close()


async def test_fence_check_in_sqlite(tmp_path: Path) -> None:
    store = SqliteStore(tmp_path / "state.db", timeout_ms=20)
    await store.open()
    with closing(sqlite3.connect(tmp_path / "state.db", isolation_level=None)) as application:
        application.execute("CREATE TABLE payment (amount INTEGER)")

        def pay(amount: int, actor: Any) -> None:
            with application:
                application.execute("BEGIN IMMEDIATE")
                application.execute("INSERT INTO payment VALUES (?)", (amount,))
                application.execute(SqliteStore.fence_check(actor))

        pay(1, context(5))
        with pytest.raises(StaleFenceError):
            await store.load(context(4).key, 4)
        application.execute("BEGIN IMMEDIATE")
        application.execute(SqliteStore.fence_check(context(5)))
        with pytest.raises(StoreUnavailableError, match="locked"):
            await store.load(context(6).key, 6)
        application.execute("COMMIT")
        await store.load(context(6).key, 6)
        with pytest.raises(sqlite3.IntegrityError, match=NEWER):
            pay(10, context(5))
        with pytest.raises(StoreError, match="needs policy `exclusive`"):
            pay(100, context(0))
        pay(100, context(6))
        await store.set_ownership("shop", StoreOwnership("new", 1 << 32, 1), replaces="")
        for actor in (context(6), context(6, "somebody else")):
            with pytest.raises(sqlite3.IntegrityError, match=NEWER):
                pay(1000, actor)
        assert application.execute("SELECT sum(amount) FROM payment").fetchone() == (101,)
    await store.close()


async def test_a_pooler_that_ignores_settings_is_detected(database_server: PostgresServer) -> None:
    """Statements that asyncpg had prepared in one session would be missing in the next one."""
    ignored = "lock_timeout, idle_in_transaction_session_timeout, callboard.session"
    with PgBouncer(database_server, f"ignore_startup_parameters = {ignored}") as pooler:
        store = PostgresStore(pooler.dsn(database_server.new_database()), timeout_ms=60_000)
        await store.open()

        async def count(actor_id: str) -> int:
            key, version = ActorKey("shop", "Cart", actor_id), 0
            for _ in range(5):
                version = await store.commit(Commit(key, b"v", expected_version=version, fence=1))
            return (await store.load(key, 1)).version

        assert await asyncio.gather(*(count(str(number)) for number in range(20))) == [5] * 20
        await store.close()
