"""Opens, queries and pauses the databases of the SQL stores."""

import asyncio
import sqlite3
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlsplit

import asyncpg
import pytest

from callboard.host import ActorKey, PostgresStore, SqliteStore, StateStore, StoreUnavailableError


def make_context(fence: int, actor_id: str = """a:b %s 'ä' "c" \\x :d ? $1 {e} --""") -> Any:
    """Return a fake actor context with the attributes that `fence_check` reads."""
    key = ActorKey("shop", "Account", actor_id)
    return SimpleNamespace(key=key, fence=fence, namespace="shop", actor_type="Account", actor_id=actor_id)


@asynccontextmanager
async def open_store(dsn: str, connections_max: int = 10) -> AsyncIterator[PostgresStore]:
    store = PostgresStore(dsn, connections_max=connections_max, timeout_ms=30_000)
    await store.open()
    try:
        yield store
    finally:
        await store.close()


async def get_open_error(store: StateStore) -> str:
    """Check that opening the store fails, and return the error message."""
    with pytest.raises(StoreUnavailableError) as caught:
        await store.open()
    await store.close()
    return str(caught.value)


class PausingProxy:
    """Stops reading in both directions after `writes_left` writes of the client, as a paused host does."""

    def __init__(self, stack: AsyncExitStack) -> None:
        self.writes_left = -1
        self.paused = asyncio.Event()
        self._stack = stack

    async def start(self, dsn: str) -> str:
        target = urlsplit(dsn)

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            results, queries = await asyncio.open_connection(target.hostname, target.port)
            self._stack.callback(writer.close)
            self._stack.callback(queries.close)
            for task in map(asyncio.ensure_future, (self._copy(reader, queries, 1), self._copy(results, writer, 0))):
                self._stack.callback(task.cancel)

        server = await asyncio.start_server(serve, "127.0.0.1")
        self._stack.callback(server.close)
        return dsn.replace(f":{target.port}/", f":{server.sockets[0].getsockname()[1]}/")

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, writes: int) -> None:
        with suppress(ConnectionError):
            while (data := await reader.read(1 << 20)) and self.writes_left:
                writer.write(data)
                self.writes_left -= writes
                if not self.writes_left:
                    self.paused.set()


class Database:
    """A store, and the application's own access to its database. `place` is a PostgreSQL DSN or an SQLite path."""

    def __init__(self, place: str | Path) -> None:
        self.place = place
        self.store = SqliteStore(place) if isinstance(place, Path) else PostgresStore(place, timeout_ms=60_000)

    async def run(self, *statements: str, end: str = "COMMIT") -> list[tuple[Any, ...]]:
        """Run a transaction, and return the rows of its last statement."""
        if isinstance(self.place, Path):
            with closing(sqlite3.connect(self.place, timeout=60, isolation_level=None)) as file:
                file.execute("BEGIN IMMEDIATE")
                rows = [file.execute(statement).fetchall() for statement in statements][-1]
                file.execute(end)
                return rows
        connection = await asyncpg.connect(self.place)
        try:
            await connection.execute("BEGIN")
            rows = [await connection.fetch(statement) for statement in statements][-1]
            await connection.execute(end)
            return [tuple(row) for row in rows]
        finally:
            await connection.close()
