"""Tests that no commit can coincide with a host's checkpoint, as SQLite's WAL-reset bug requires."""

import sqlite3
from contextlib import AsyncExitStack, closing
from pathlib import Path

from callboard.host import ActorKey, Commit, SqliteStore
from callboard.host.stores.sqlite.database import LOG_BYTES_MAX

VALUE_BYTES = 400_000


async def test_two_hosts_change_the_database_only_under_the_write_lock_and_bound_the_log(tmp_path: Path) -> None:
    path, log, was_locked = tmp_path / "state.db", tmp_path / "state.db-wal", list[bool]()

    def try_to_write(_statement: str) -> None:
        try:
            rival.executescript("BEGIN IMMEDIATE; ROLLBACK")
        except sqlite3.OperationalError:
            was_locked.append(True)
        else:
            was_locked.append(False)

    async with AsyncExitStack() as stack:
        stores = [SqliteStore(path), SqliteStore(path)]
        for store in stores:
            await store.open()
            stack.push_async_callback(store.close)
            store._database._checkpointer.set_trace_callback(try_to_write)
        rival = stack.enter_context(closing(sqlite3.connect(path, timeout=0, check_same_thread=False)))
        for number in range(30):
            size, checkpoints = path.stat().st_size, len(was_locked)
            value = bytes(VALUE_BYTES * (12 if number == 20 else 1))  # that one would cause an automatic checkpoint
            await stores[number % 2].commit(Commit(ActorKey("n", "T", str(number)), value, expected_version=0, fence=0))
            assert (path.stat().st_size > size) == (len(was_locked) > checkpoints)
            assert log.stat().st_size < LOG_BYTES_MAX + 2 * len(value)
        assert len(was_locked) >= 3
        assert all(was_locked)
