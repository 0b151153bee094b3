"""Sessions with PostgreSQL, direct or through a pooler: their settings, timeouts, transactions and errors.

A new connection asks the server whether it accepts writes. A pooler accepts logins without its server, repeats cached
parameters, and queues queries for a dead server just as it does under load.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import Any

from callboard.host.common.errors import StoreNotYetError, StoreUnavailableError
from callboard.host.stores.base import WAITING_MAX
from callboard.host.stores.batching import RolledBackError
from callboard.host.stores.postgres import schema, status
from callboard.host.stores.postgres.pool import UNREPLICATED, Connector, PostgresPool, list_outage_errors
from callboard.host.stores.postgres.url import DatabaseUrl
from callboard.util.permits import Permits

_MARK = "callboard.session"
"""A session setting that detects poolers: PostgreSQL accepts it, but poolers reject or ignore it."""
_SILENCE_MAX_MS = 5000
"""How long the server keeps a silent host's transaction. Below the default lease, whatever `timeout_ms` is."""
_ARRAY_TYPES = "SELECT NULL::integer[], NULL::bytea[]"
"""Has the types that the store uses, and that asyncpg must look up."""


class Session:
    """A connection borrowed for one operation. It is terminated if a statement times out or is cancelled.

    By default, asyncpg asks the server to cancel the statement. Cancelling a commit that is waiting for a synchronous
    standby makes it visible before it is replicated, so a failover could undo it.
    """

    def __init__(self, connection: Any, timeout_ms: int) -> None:
        self._connection = connection
        self._timeout_ms = timeout_ms
        self.in_transaction = self._is_terminated = False
        self._is_read_only: bool | None = None
        """The server's answer in `configure`, which overrides what a pooler has reported."""
        self.execute = partial(self._run, "execute")
        self.fetch = partial(self._run, "fetch")
        self.fetchrow = partial(self._run, "fetchrow")
        self.fetchval = partial(self._run, "fetchval")

    async def _run(self, how: str, statement: str, *arguments: Any, timeout_ms: int = 0) -> Any:
        timeout_ms = timeout_ms or self._timeout_ms
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                result = await getattr(self._connection, how)(statement, *arguments)
        except (TimeoutError, asyncio.CancelledError) as error:
            # Terminate before the next event loop iteration, in which asyncpg would send its cancel request.
            self.terminate()
            if isinstance(error, TimeoutError):
                raise TimeoutError(f"the server did not respond to a statement within {timeout_ms} ms") from None
            raise
        if self._connection.is_unreplicated:
            self.terminate()
            raise OSError(UNREPLICATED)
        return result

    async def configure(self, settings: dict[str, str]) -> None:
        """Apply settings to a transaction behind a pooler, and ask whether its server accepts writes."""
        statements = [f"SET LOCAL {name} = {value}" for name, value in settings.items()]
        self._is_read_only = await self.execute("; ".join([*statements, status.IF_WRITABLE])) != "SELECT 1"

    def is_read_only(self) -> bool:
        """Whether the server has reported that it accepts no writes, as PostgreSQL 14 and later do with any reply."""
        if self._is_read_only is not None:
            return self._is_read_only
        return getattr(self._connection.get_settings(), "default_transaction_read_only", "off") == "on"

    def terminate(self) -> None:
        """Close the connection without waiting for the server."""
        self._is_terminated = True
        self._connection.terminate()

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[None]:
        """Run the block in a transaction, reusing the current one if there is one."""
        if self.in_transaction:
            yield
            return
        await self.execute("BEGIN ISOLATION LEVEL READ COMMITTED")  # override the database's default
        self.in_transaction = True
        try:
            yield
        except Exception:
            try:
                if not self._is_terminated:
                    await self.execute("ROLLBACK")
            except Exception:  # noqa: BLE001  # the first error names the cause
                self.terminate()
            raise
        except BaseException:
            self.terminate()
            raise
        finally:
            self.in_transaction = False
        await self.execute("COMMIT")


class Sessions:
    """Lends the connections of one store.

    Attributes:
        lock_timeout_ms: Shorter than the statement timeout, so that the database reports the cause and the connection
            survives.
        lock_waits: One for each connection that waits for a row lock. Further accesses to locked rows poll instead, so
            that batches always find a connection.
    """

    def __init__(self, url: DatabaseUrl, connections_max: int, timeout_ms: int) -> None:
        self.lock_timeout_ms = timeout_ms - timeout_ms // 10
        self.lock_waits = Permits("connections that wait for row locks", connections_max // 2)
        self._name = str(url)
        self._connector = Connector(url, timeout_ms, on_move=self._expire_pool)
        self._connections_max = connections_max
        self._timeout_ms = timeout_ms
        silence_ms = str(min(timeout_ms, _SILENCE_MAX_MS))
        self._settings = {
            "lock_timeout": str(self.lock_timeout_ms),
            "idle_in_transaction_session_timeout": silence_ms,  # releases a frozen or dead host's row locks
            "client_min_messages": "warning",  # a role's setting could hide the warning behind `is_unreplicated`
            **schema.PLANNER_SETTINGS,
        }
        self._direct_settings = {
            **self._settings,
            _MARK: "direct",
            "default_transaction_isolation": "read committed",  # for single statements
            # A partition can cut a query short after it has taken locks. No other timeout applies in that state.
            "tcp_user_timeout": silence_ms,
            "tcp_keepalives_idle": "1",
            "tcp_keepalives_interval": "1",
        }
        self._pool: PostgresPool | None = None
        self._pooler = False
        """Whether a pooler may assign a different session to each transaction. Any new connection can reveal one."""
        self._waiting = Permits("store accesses", WAITING_MAX)
        self._responded_s = 0.0
        """When the database last completed an operation, on the event loop's clock."""

    @property
    def is_open(self) -> bool:
        """Whether `open` has succeeded since the last `closing`."""
        return self._pool is not None

    async def open(self) -> None:
        """Make the first connection.

        Raises:
            StoreNotYetError: The server is unreachable, full or not the primary.
            StoreUnavailableError: It has refused the connection for another reason.
        """
        import asyncpg

        pool = PostgresPool(self._name, self._connect, self._connections_max)
        not_yet = (*list_outage_errors(), asyncpg.TooManyConnectionsError)
        try:
            pool.release(await pool.acquire())
        except not_yet as error:
            raise StoreNotYetError(f"store {self._name}: {format_error(error)}") from None
        except (asyncpg.PostgresError, asyncpg.InterfaceError) as error:
            raise StoreUnavailableError(f"store {self._name}: {format_error(error)}") from None
        self._pool = pool

    @contextmanager
    def closing(self) -> Iterator[None]:
        """Lend no more sessions, and close all connections after the block. Statements that are running then fail."""
        pool, self._pool = self._pool, None
        try:
            yield
        finally:
            self._connector.cancel()  # even without a pool, because `open` may have been cancelled
            if pool is not None:
                pool.close()

    async def _connect(self) -> Any:
        """Return a new connection. After a failover, it may lead to a pooler although the previous one did not."""
        import asyncpg

        if not self._pooler:
            with suppress(asyncpg.ProtocolViolationError):
                connection = await self._connector.connect(server_settings=self._direct_settings)
                # Without arguments, this prepares no statement, which would stay in a pooler's session.
                is_marked = f"SELECT WHERE current_setting('{_MARK}', true) = 'direct'"
                if await self._set_up(connection, is_marked) == "SELECT 1":
                    return connection
                connection.terminate()
        connection = await self._connector.connect(statement_cache_size=0)
        # asyncpg's first use of a type sets `jit` for the whole session, which other clients share. Undo that.
        await self._set_up(connection, "BEGIN")
        await self._set_up(connection, _ARRAY_TYPES, how="fetch")
        await self._set_up(connection, "ROLLBACK")
        self._pooler = True
        self.lock_waits.limit = min(self.lock_waits.limit, 1)  # it may have far fewer server connections than clients
        return connection

    async def _set_up(self, connection: Any, statement: str, how: str = "execute") -> Any:
        """Run a statement on a connection that the pool does not have yet, and close it if that fails."""
        try:
            return await getattr(Session(connection, self._timeout_ms), how)(statement)
        except BaseException:
            connection.terminate()
            raise

    def _expire_pool(self) -> None:
        """Drop the connections to the previous server. If it still accepts writes, this host would write to both."""
        if self._pool is not None:
            self._pool.expire()

    def _get_pool(self) -> PostgresPool:
        if self._pool is None:
            raise StoreUnavailableError(f"store {self._name} is not open")
        return self._pool

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        import asyncpg

        try:
            yield
        except (OSError, asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError) as error:
            raise StoreUnavailableError(f"store {self._name}: {format_error(error)}") from None

    @asynccontextmanager
    async def borrow(self) -> AsyncIterator[Session]:
        """Lend a session to the block, and turn the driver's errors into StoreUnavailableError."""
        import asyncpg

        if self._waiting.exhausted:
            raise StoreUnavailableError(f"store {self._name}: {self._waiting.held} operations are already queued")
        with self._waiting.hold(), self._translate_errors():
            pool, loop = self._get_pool(), asyncio.get_running_loop()
            connection = await pool.acquire(partial(self._check_responsive, loop.time()))
            session = Session(connection, self._timeout_ms)
            try:
                if not self._pooler:
                    yield session
                else:
                    async with session.transaction():
                        await session.configure(self._settings)
                        yield session
                self._responded_s = loop.time()
            except RolledBackError:
                self._responded_s = loop.time()
                raise
            except ConnectionError, asyncpg.PostgresConnectionError:
                pool.expire()  # after a network outage, each idle connection would fail one more operation
                raise
            except TimeoutError:
                if loop.time() - self._responded_s >= self._timeout_ms / 1000:
                    pool.expire()  # likewise if the server is silent on all connections
                raise
            finally:
                # After a switchover the former primary may keep running. Only new connections find the writable server.
                if not connection.is_closed() and session.is_read_only():
                    pool.expire()
                pool.release(connection)

    def _check_responsive(self, began_s: float) -> None:
        """Fail an operation that has waited for a connection since `began_s`, if the server is not responding."""
        size = self._get_pool().permits.limit
        if asyncio.get_running_loop().time() - max(began_s, self._responded_s) >= self._timeout_ms / 1000:
            text = f"all {size} connections of the pool were busy for {self._timeout_ms} ms"
            raise StoreUnavailableError(f"store {self._name}: {text}, and the server responded on none")

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[Session]:
        """Like `borrow`, but the block always runs in an explicit transaction."""
        async with self.borrow() as session, session.transaction():
            yield session

    async def can_spare_connection(self) -> bool:
        """Return whether batches would keep a connection beside those that wait for locks, even on a full server."""
        with self._translate_errors():
            return await self._get_pool().try_reach(self.lock_waits.held + 1)

    async def ping(self) -> None:
        """See `PostgresStore.ping`."""
        import asyncpg

        if not self._get_pool().permits.exhausted:
            async with self.borrow() as session:
                await session.execute("SELECT 1")
            return
        # "Too many connections" still proves that the link works.
        with self._translate_errors(), suppress(asyncpg.PostgresError):
            await self._connector.ping()


def format_error(error: BaseException) -> str:
    """Describe an error of the driver in one line."""
    if type(error).__name__ == "TargetServerAttributeNotMatched":
        return "the server is a standby or read-only"
    if re.match(r"unsupported startup parameter.*(search_path|options)", str(error)):
        return f"{error}. Behind a pooler, remove it from the URL, and use ALTER ROLE ... SET instead"
    return str(error).partition("\n")[0] or type(error).__name__
