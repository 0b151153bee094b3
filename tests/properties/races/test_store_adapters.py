"""Sweeps of the SQLite and PostgreSQL stores. See sweep.py."""

import asyncio
import sqlite3
from contextlib import AsyncExitStack, closing
from itertools import count
from pathlib import Path

import pytest

from callboard.host import (
    ActorKey,
    Commit,
    PostgresStore,
    Reminder,
    SqliteStore,
    StateStore,
    StoreUnavailableError,
    VersionConflictError,
)
from callboard.host.stores.base import ReminderChange
from harness.cluster.postgres import PostgresServer
from harness.seeded_bugs import BUGS, inject_bug
from tests.properties.races.sweep import LONG_MS, SHORT_MS, Adapter, Disruption, TcpAdapter, sweep

KEY = ActorKey("shop", "Cart", "alice")


class StoreAdapter(Adapter):
    """All callers use one actor, so a transaction that is left open blocks the next one."""

    operations = ("write", "conflict")
    errors = (StoreUnavailableError,)
    store: StateStore
    numbers = count()

    def __init__(self) -> None:
        self.acknowledged, self.rejected = set[bytes](), set[bytes]()

    async def close(self) -> None:
        await self.store.close()

    async def write(self, _timeout_ms: int) -> None:
        """Append a number to the state, and copy the state to a reminder. Earlier trials' outcomes must hold."""
        number, acknowledged = b"%d" % next(self.numbers), set(self.acknowledged)
        stored = await self.store.load(KEY, 1)
        numbers = (stored.value or b"").split()
        assert acknowledged.issubset(numbers), "an acknowledged commit is missing"
        assert self.rejected.isdisjoint(numbers), "a rejected commit was applied"
        value, version = b" ".join([*numbers, number]), stored.version
        change = ReminderChange("wake", Reminder(KEY, "wake", 1, None, value, number.decode()))
        commit = Commit(KEY, value, expected_version=version, fence=1, reminders=(change,))
        try:
            assert await self.store.commit(commit) == version + 1
        except VersionConflictError:  # the other caller was first
            self.rejected.add(number)
        else:
            self.acknowledged.add(number)

    async def conflict(self, _timeout_ms: int) -> None:
        with pytest.raises(VersionConflictError):
            await self.store.commit(Commit(KEY, expected_version=1 << 60, fence=1, delete=True))

    async def check(self) -> None:
        stored = await self.store.load(KEY, 1)
        reminder = await self.store.load_reminder(KEY, "wake", fence=1)
        if stored == await self.store.load(KEY, 1):  # an abandoned commit can still arrive between the reads
            assert stored.value == (reminder and reminder.payload), "a commit was applied in part"


class SqliteAdapter(StoreAdapter):
    """Another connection stalls the store by holding the write lock."""

    isolated = ()  # the timeout is a setting of the store

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.path = directory / "state.db"

    async def open(self, stack: AsyncExitStack) -> None:
        self.store = self.sqlite = SqliteStore(self.path, timeout_ms=SHORT_MS)
        await self.store.open()
        self.other = stack.enter_context(closing(sqlite3.connect(self.path, timeout=LONG_MS / 1000)))

    def stall(self) -> None:
        if not self.other.in_transaction:
            self.other.execute("BEGIN IMMEDIATE")

    def resume(self) -> None:
        self.other.rollback()

    def disconnect(self) -> None:
        assert self.sqlite._database._connection is not None
        self.sqlite._database._connection.interrupt()


class PostgresAdapter(StoreAdapter, TcpAdapter):
    """Timeouts expire through a jump of the event loop's clock, so a slow machine causes none."""

    isolated = (Disruption.CANCEL,)

    def __init__(self, server: PostgresServer, patched: pytest.MonkeyPatch) -> None:
        super().__init__()
        self.port, self.dsn, self.skipped_s = server.port, server.new_database(), 0.0
        clock = asyncio.get_running_loop().time
        patched.setattr(asyncio.get_running_loop(), "time", lambda: clock() + self.skipped_s)

    async def open(self, stack: AsyncExitStack) -> None:
        dsn = self.dsn.replace(f"127.0.0.1:{self.port}", await self.start_proxy(stack, self.port))
        assert dsn != self.dsn
        self.store = PostgresStore(dsn, connections_max=1, timeout_ms=LONG_MS)
        await self.store.open()

    async def pass_timers(self) -> None:
        self.skipped_s += LONG_MS / 1000
        await asyncio.sleep(0.001)


@pytest.mark.parametrize("disruption", Disruption)
async def test_sqlite_store_recovers_from_a_disruption_at_any_await(disruption: Disruption, tmp_path: Path) -> None:
    await sweep(SqliteAdapter(tmp_path), disruption)


@pytest.mark.parametrize("disruption", Disruption)
async def test_postgres_store_recovers_from_a_disruption_at_any_await(
    disruption: Disruption, database_server: PostgresServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    await sweep(PostgresAdapter(database_server, monkeypatch), disruption)


@pytest.mark.slow
@pytest.mark.catches("failed_access_keeps_its_permit")
async def test_permit_leak_after_a_failed_store_access_is_detected(tmp_path: Path) -> None:
    with inject_bug(BUGS["failed_access_keeps_its_permit"]), pytest.raises(AssertionError, match="permits for store"):
        await sweep(SqliteAdapter(tmp_path), Disruption.CLOSE)
