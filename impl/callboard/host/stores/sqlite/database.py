"""The connection of `SqliteStore`: its thread, its transactions and its checkpoints.

A host keeps the file open while it runs actors, so the first process to open it resets the recorded leases, and a
takeover need not wait. PostgreSQL cannot do that: a partitioned host has no connection, but still runs.
"""

import asyncio
import sqlite3
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from time import monotonic, sleep

from callboard.host.common.errors import StoreError, StoreNotYetError, StoreUnavailableError
from callboard.host.stores.base import WAITING_MAX
from callboard.host.stores.batching import Batcher, RolledBackError
from callboard.host.stores.sqlite.files import OpenFiles, check_unmounted, create_private, find_access_problem
from callboard.host.stores.sqlite.schema import FORMAT, migrate, read_format, rewrite_unparsable_trigger
from callboard.util.permits import Permits

VERSION_MIN = (3, 34)
"""The SQLite of RHEL 9. It lacks RETURNING, and its ON CONFLICT DO UPDATE needs a target."""
LOG_BYTES_MAX = 3 * 1024 * 1024
"""A larger log gets a checkpoint. The application's own connections would make theirs at 4 MB, without a lock."""


class SqliteDatabase:
    """Runs functions of a connection in one thread. A failure of SQLite or of its files raises StoreUnavailableError.

    Args:
        path: The database file.
        timeout_ms: How long to wait for a database lock.
    """

    def __init__(self, path: Path, timeout_ms: int) -> None:
        self.path = path
        self._timeout_ms = timeout_ms
        self._thread = _create_thread()
        self._waiting = Permits("store accesses", WAITING_MAX)
        self._batcher = Batcher(str(path), self._execute_batch, connections=1, timeout_ms=timeout_ms)
        self._connection: sqlite3.Connection | None = None
        self._checkpointer: sqlite3.Connection | None = None
        self._files: OpenFiles | None = None

    @property
    def inode(self) -> int:
        """That of the open database file."""
        assert self._files is not None, "a connection is open"
        return self._files.inode

    async def open(self) -> str:
        """Create or migrate the file, and return the store's id. Idempotent."""
        return await self._run(self._open)

    def _open(self) -> str:
        if self._connection is not None:
            return self._prepare_schema(self._connection)
        if sqlite3.sqlite_version_info < VERSION_MIN:
            text = f"this Python has SQLite {sqlite3.sqlite_version}; callboard needs 3.34 or newer"
            raise StoreUnavailableError(f"store {self.path}: {text}. Use another Python, or PostgresStore")
        check_unmounted(self.path)
        create_private(self.path)
        if sqlite3.sqlite_version_info < (3, 35):
            with closing(sqlite3.connect(self.path, timeout=self._timeout_ms / 1000, isolation_level=None)) as first:
                rewrite_unparsable_trigger(first)
        self._end_leases_if_unused()
        with ExitStack() as opened:
            try:
                connection = self._connect(opened)
                store_id = self._prepare_schema(connection)
                checkpointer = self._connect(opened)
                self._files = OpenFiles(self.path)
            except sqlite3.Error as error:
                if getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_BUSY:  # another host may be migrating it
                    raise StoreNotYetError(f"store {self.path}: {error}") from None
                if problem := find_access_problem(self.path, writes=True):
                    raise StoreUnavailableError(f"store {self.path}: {problem}") from None
                raise
            opened.pop_all()
        self._connection, self._checkpointer = connection, checkpointer
        return store_id

    def _connect(self, opened: ExitStack) -> sqlite3.Connection:
        connection = sqlite3.connect(
            self.path, timeout=self._timeout_ms / 1000, isolation_level=None, check_same_thread=False
        )
        opened.callback(connection.close)
        connection.execute("PRAGMA synchronous = FULL")
        connection.execute("PRAGMA fullfsync = ON")  # only affects macOS; see `portability.sync`
        connection.execute("PRAGMA wal_autocheckpoint = 0")  # see `_checkpoint_if_due`
        connection.execute(f"PRAGMA journal_size_limit = {LOG_BYTES_MAX}")
        return connection

    def _checkpoint_if_due(self, connection: sqlite3.Connection) -> None:
        """Copy a full log into the database, so that the next write restarts the log.

        SQLite's automatic checkpoints run beside other connections' commits, which the WAL-reset bug needs. This one
        excludes them with the write lock. The connection that holds that lock cannot make a checkpoint itself.
        """
        assert self._files is not None, "a connection is open"
        if self._files.log_bytes > LOG_BYTES_MAX and self._checkpointer is not None:
            with connection:
                connection.execute("BEGIN IMMEDIATE")
                self._checkpointer.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()

    def _end_leases_if_unused(self) -> None:
        """Clear the recorded leases if no other process has the file open.

        No host can be running actors in that case, so a cluster that takes over need not wait. Joining hosts record
        their lease again. SQLite denies the exclusive lock while any other connection is open, even in a frozen
        process.
        """
        with suppress(sqlite3.Error), closing(sqlite3.connect(self.path, timeout=0)) as alone, alone:
            alone.execute("PRAGMA locking_mode = EXCLUSIVE")
            if read_format(alone) == FORMAT:
                alone.execute("UPDATE callboard_floor SET lease_ms = 0 WHERE lease_ms <> 0")

    async def check(self) -> None:
        """Raise StoreUnavailableError if the database is closed or has lost a file. This waits for no lock."""
        if self._connection is None or self._files is None:
            raise StoreUnavailableError(f"store {self.path} is not open")
        if self._files.find_lost():
            await self.run_in_transaction(lambda _: None, begin="BEGIN")  # reports it

    def _check_files(self, connection: sqlite3.Connection) -> None:
        """Raise StoreUnavailableError if a file was deleted or replaced, since further writes would be lost."""
        assert self._files is not None, "a connection is open"
        if (lost := self._files.find_lost()) is None:
            return
        text = f"store {self.path}: {lost} was deleted or replaced while in use: restart the hosts"
        if lost == str(self._files.log):
            text += ". If a host's process opens the database file, as a copy does, SQLite itself may delete the log"
            if not self._files.log.exists():  # otherwise another process may have changed the database since
                connection.execute("PRAGMA wal_checkpoint(FULL)")  # saves the commits that only the deleted log has
        raise StoreUnavailableError(text)

    def _use_wal(self, connection: sqlite3.Connection) -> None:
        """Enable the write-ahead log, with retries because SQLite does not wait for a concurrent switch."""
        ends_s = monotonic() + self._timeout_ms / 1000
        while True:
            try:
                connection.execute("PRAGMA journal_mode = WAL")
            except sqlite3.OperationalError as error:
                if error.sqlite_errorcode != sqlite3.SQLITE_BUSY or monotonic() >= ends_s:
                    raise
                sleep(0.01)
            else:
                return

    def _prepare_schema(self, connection: sqlite3.Connection) -> str:
        found = read_format(connection)
        if found > FORMAT:
            text = f"store {self.path} has format {found}; this callboard knows formats up to {FORMAT}"
            raise StoreUnavailableError(text)
        self._use_wal(connection)
        return migrate(connection)

    def run_in_batch[Result](
        self, work: Callable[[sqlite3.Connection], Result], size_bytes: int = 0
    ) -> Awaitable[Result]:
        """Run `work` in a transaction that concurrent accesses share. `size_bytes` counts towards a batch's size."""
        return self._batcher.submit(work, size_bytes)

    async def _execute_batch(self, batch: list[Callable[[sqlite3.Connection], object]]) -> list[object]:
        return await self.run_in_transaction(lambda connection: [self._attempt(work, connection) for work in batch])

    def _attempt(self, work: Callable[[sqlite3.Connection], object], connection: sqlite3.Connection) -> object:
        """Return the result or rejection of one access. A savepoint for each would double the number of statements."""
        changes = connection.total_changes
        try:
            return work(connection)
        except StoreError as error:
            if connection.total_changes == changes:
                return error
            raise RolledBackError(error) from None
        except Exception as error:  # noqa: BLE001 - reported to the caller of this access only
            raise RolledBackError(StoreUnavailableError(f"store {self.path}: {error}")) from None

    async def run_in_transaction[Result](
        self, work: Callable[[sqlite3.Connection], Result], *, begin: str = "BEGIN IMMEDIATE"
    ) -> Result:
        """Run `work` in a transaction of its own. One that only reads passes `begin="BEGIN"`, and takes no lock."""

        def run() -> Result:
            connection = self._connection
            if connection is None:
                raise StoreUnavailableError(f"store {self.path} is not open")
            self._check_files(connection)
            if begin != "BEGIN":
                self._checkpoint_if_due(connection)
            connection.execute(begin)
            try:
                result = work(connection)
                connection.execute("COMMIT")
            except BaseException:
                if connection.in_transaction:  # some errors roll back automatically
                    connection.execute("ROLLBACK")
                raise
            self._check_files(connection)  # the wait for the lock can be long
            return result

        return await self._run(run)

    async def _run[Result](self, work: Callable[[], Result]) -> Result:
        if self._waiting.exhausted:
            raise StoreUnavailableError(f"store {self.path}: {self._waiting.held} operations are already queued")
        self._waiting.take()
        try:
            return await asyncio.get_running_loop().run_in_executor(self._thread, work)
        except (sqlite3.Error, OSError) as error:
            raise StoreUnavailableError(f"store {self.path}: {error}") from None
        except RuntimeError as error:  # the interpreter is shutting down
            raise StoreUnavailableError(f"store {self.path}: {error}") from None
        finally:
            self._waiting.release()

    async def close(self) -> None:
        """Close the connections, and fail the accesses that wait. `open` may follow."""
        connections, self._checkpointer, self._connection = (self._checkpointer, self._connection), None, None
        if any(connections):
            loop = asyncio.get_running_loop()
            await loop.run_in_executor(self._thread, _close_all, connections)
        await self._batcher.abort()
        self._thread.shutdown()
        self._thread = _create_thread()


def _close_all(connections: Iterable[sqlite3.Connection | None]) -> None:
    for connection in filter(None, connections):
        connection.close()


def _create_thread() -> ThreadPoolExecutor:
    """Create the database thread, which starts on first use."""
    return ThreadPoolExecutor(1, thread_name_prefix="callboard-sqlite")
