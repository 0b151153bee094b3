"""Tests that a ping distinguishes a broken store connection from a lock held by the application."""

import asyncio
import sqlite3
from contextlib import closing
from pathlib import Path

import asyncpg
import pytest

from callboard.host import ActorKey, PostgresStore, SqliteStore, StoreUnavailableError
from callboard.host.stores.ping import ping_store
from harness.cluster.postgres import PostgresServer
from harness.cluster.processes import wait_until

KEY = ActorKey("shop", "Cart", "ada")


@pytest.mark.slow
async def test_postgres_ping_succeeds_while_pool_is_blocked() -> None:
    with PostgresServer() as server:
        server.run_sql("CREATE ROLE application LOGIN", "CREATE DATABASE shop OWNER application")
        dsn = f"postgresql://application@127.0.0.1:{server.port}/shop"
        store, application = PostgresStore(dsn, connections_max=1, timeout_ms=60_000), await asyncpg.connect(dsn)
        await store.open()
        await application.execute("BEGIN; LOCK callboard_actor")
        loading = asyncio.ensure_future(store.load(KEY, 1))

        async def is_blocked() -> bool:
            return bool(await application.fetchval("SELECT count(*) FROM pg_locks WHERE NOT granted"))

        await wait_until(is_blocked, deadline_s=30, what="an access that waits for the lock")
        await ping_store(store, "shop")
        assert not loading.done()
        await application.close()
        await loading
        await ping_store(store, "shop")
    with pytest.raises(StoreUnavailableError):
        await ping_store(store, "shop")
    await store.close()


async def test_sqlite_ping_succeeds_while_write_lock_is_held(tmp_path: Path) -> None:
    store = SqliteStore(tmp_path / "state.db")
    await store.open()
    with closing(sqlite3.connect(store.path, isolation_level=None)) as application:
        application.execute("BEGIN IMMEDIATE")
        loading = asyncio.ensure_future(store.load(KEY, 1))
        await asyncio.sleep(0)
        await ping_store(store, "shop")
        assert not loading.done()
    await loading
    store.path.unlink()
    with pytest.raises(StoreUnavailableError, match="deleted"):
        await ping_store(store, "shop")
    await store.close()
