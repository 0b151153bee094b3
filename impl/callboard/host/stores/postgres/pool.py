"""Connections to PostgreSQL: the search for a writable server, and a pool that shrinks to what a full server allows.

asyncpg's own pool cannot: after a refused connection, it dials again instead of handing out its idle connections.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from functools import cache
from typing import Any
from urllib.parse import urlencode

from callboard.host.common.errors import StoreUnavailableError
from callboard.host.stores.postgres.passwords import explain_password_error
from callboard.host.stores.postgres.status import IF_WRITABLE
from callboard.host.stores.postgres.url import DatabaseUrl, Server
from callboard.transport.dialer import connect
from callboard.util.log_throttle import LogThrottle
from callboard.util.logs import get_logger
from callboard.util.permits import Permits
from callboard.util.tracebacks import format_traceback

log = get_logger(__name__)

GROW_AGAIN_S = 1.0
"""How long the pool stays at its size after the server has refused a connection."""
IDLE_S = 300.0
"""Connections that were not needed for this long are closed, to leave room for other clients."""
UNREPLICATED = "a commit was cancelled while it waited for a synchronous standby, so a failover may undo it"
_NO_SERVER = (
    "cannot connect to server",
    "client_login_timeout",
    "connect failed",
    "query_wait_timeout",
    "server conn crashed",
    "server login has been failing",
    "the database system is",
)
"""How PgBouncer says that its server is down. It uses one SQLSTATE for these and for all its other errors."""


def require_asyncpg(store: str) -> None:
    """Raise StoreUnavailableError if the driver is not installed."""
    try:
        import asyncpg  # noqa: F401
    except ImportError:
        text = f"store {store}: the package asyncpg is missing; install it with: pip install 'callboard[postgres]'"
        raise StoreUnavailableError(text) from None


class _DialingLoop:
    """The running event loop, but with callboard's dialer.

    asyncpg has no hook for dialing, and passing it an IP address would break `sslmode=verify-full` and .pgpass.
    """

    def __init__(self, patience_s: float) -> None:
        self._loop = asyncio.get_running_loop()
        self._patience_s = patience_s
        self.call_later = self._loop.call_later  # every statement uses it

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loop, name)

    async def create_connection(self, protocol: Any, host: str, port: int, *, ssl: Any = None) -> Any:
        # Unless sslmode verifies the server, whoever answers can ask for the password.
        connection = await connect(host, port, self._patience_s, must_exist=True)
        return await self._loop.create_connection(
            protocol, sock=connection, ssl=ssl, server_hostname=host if ssl else None
        )


@cache
def _define_connection_class() -> type:
    import asyncpg

    class Connection(asyncpg.Connection):  # type: ignore[misc]
        """Uses the real event loop, by which asyncio looks up the current task.

        Attributes:
            is_unreplicated: A commit has succeeded without its synchronous standby, so its outcome is unknown.
        """

        __slots__ = ("is_unreplicated",)

        def __init__(self, protocol: Any, transport: Any, _loop: _DialingLoop, *more: Any) -> None:
            super().__init__(protocol, transport, asyncio.get_running_loop(), *more)
            self.is_unreplicated = False
            self.add_log_listener(_note_cancelled_wait)

    return Connection


def _note_cancelled_wait(connection: Any, message: Any) -> None:
    """Recognize the warning of a cancelled wait for a standby. Its text may be translated, and its code is generic."""
    if message.server_source_function == "SyncRepWaitForLSN":
        connection.is_unreplicated = True


class Connector:
    """Connects to a writable server of a URL, and stays with that server for as long as it accepts connections.

    Args:
        url: The servers and credentials.
        timeout_ms: The timeout for a statement and, unless the URL has its own, for connecting to each server.
        on_move: Called when a new connection leads to another server than the previous one.
        writable: If false, a standby or a read-only session is accepted too.
    """

    def __init__(
        self, url: DatabaseUrl, timeout_ms: int, on_move: Callable[[], None], *, writable: bool = True
    ) -> None:
        self._writable = writable
        self._url = url
        self._timeout_ms = url.connect_timeout_ms or timeout_ms
        self._statement_timeout_ms = timeout_ms
        self._on_move = on_move
        self._current = url.servers[0]
        self._abandoned: asyncio.Task[Any] | None = None
        """A search whose caller was cancelled."""

    async def connect(self, **options: Any) -> Any:
        """Return a new connection. Takes the options of `asyncpg.connect`, and raises its errors."""
        if len(self._url.servers) == 1:
            return await self._open(self._current, options)
        search = asyncio.ensure_future(self._search(options))
        try:
            await asyncio.wait([search])
        except asyncio.CancelledError:
            search.add_done_callback(_discard_result)
            # One search goes on. Otherwise, callers with a shorter timeout would never get past a silent server.
            if self._abandoned is None or self._abandoned.done():
                self._abandoned = search
            else:
                search.cancel()
            raise
        return search.result()

    async def ping(self) -> None:
        """Log in to the current server. This runs no statement, which a busy pooler would queue."""
        connection = await self._log_in(self._current, {})
        await connection.close(timeout=self._timeout_ms / 1000)

    def cancel(self) -> None:
        """Stop the search that nobody waits for, if any."""
        if self._abandoned is not None:
            self._abandoned.cancel()

    async def _search(self, options: dict[str, Any]) -> Any:
        import asyncpg

        errors = []
        for server in sorted(self._url.servers, key=lambda each: each != self._current):
            try:
                connection = await self._open(server, options)
            except list_outage_errors() as error:
                errors.append(error)
                continue
            if server != self._current:
                self._current = server
                self._on_move()
            return connection
        # That a standby is read-only is normal, so any other error says more.
        raise min(errors, key=lambda each: isinstance(each, asyncpg.TargetServerAttributeNotMatched))

    async def _open(self, server: Server, options: dict[str, Any]) -> Any:
        import asyncpg

        try:
            connection = await self._log_in(server, options)
            try:
                # After a failover the address may still lead to a standby. The pool would keep such a connection.
                if self._writable:
                    await self._require_writable(connection)
            except BaseException:
                connection.terminate()
                raise
        except asyncpg.ProtocolViolationError as error:
            if any(text in str(error) for text in _NO_SERVER):
                raise ConnectionError(str(error)) from None
            raise
        return connection

    async def _require_writable(self, connection: Any) -> None:
        import asyncpg

        try:
            async with asyncio.timeout(self._statement_timeout_ms / 1000):
                tag = await connection.execute(IF_WRITABLE)
        except TimeoutError:
            raise TimeoutError(f"the server did not respond within {self._statement_timeout_ms} ms") from None
        if tag != "SELECT 1":
            raise asyncpg.TargetServerAttributeNotMatched

    async def _log_in(self, server: Server, options: dict[str, Any]) -> Any:
        import asyncpg

        timeout_s = self._timeout_ms / 1000
        try:
            return await asyncpg.connect(
                # asyncpg takes the TLS files only from a URL.
                "postgresql://?" + urlencode({"application_name": "callboard", **self._url.parameters}),
                host=server.host,
                port=server.port,
                timeout=timeout_s,
                target_session_attrs="any",  # asyncpg would trust a pooler's cached parameters
                # A failover may move the name while the former primary runs, so a stale answer is the last resort.
                loop=_DialingLoop(patience_s=timeout_s / 2),
                connection_class=_define_connection_class(),
                **options,
            )
        except TimeoutError:
            raise TimeoutError(f"the server did not accept a connection within {self._timeout_ms} ms") from None
        except BaseException as error:  # noqa: BLE001  # even a cancellation can become the cause of a logged error
            # asyncpg's frames hold the password, and error trackers upload local variables. Text is safe.
            explained = explain_password_error(error, self._url)
            if explained is None and not isinstance(error, OSError | asyncpg.PostgresError | asyncio.CancelledError):
                error.add_note(format_traceback(error))
            error.with_traceback(None)
            raise explained or error from None


def list_outage_errors() -> tuple[type[Exception], ...]:
    """Return the errors of connecting to a server that is unreachable, restarting or not the primary."""
    import asyncpg

    restarting = (asyncpg.CannotConnectNowError, asyncpg.AdminShutdownError, asyncpg.ConnectionDoesNotExistError)
    return OSError, asyncpg.TargetServerAttributeNotMatched, *restarting


def _discard_result(search: asyncio.Task[Any]) -> None:
    if not search.cancelled() and search.exception() is None:
        search.result().terminate()


class PostgresPool:
    """Opens asyncpg connections on demand, and reuses the most recently released one first.

    Attributes:
        permits: One for each borrower. The limit is below `size_max` while the server is full.
    """

    def __init__(self, name: str, connect: Callable[[], Awaitable[Any]], size_max: int) -> None:
        self.permits = Permits("database connections", size_max)
        self._name = name
        self._connect = connect
        self._size_max = size_max
        self._open: set[Any] = set()
        """The connections that may be reused, whether idle or borrowed."""
        self._idle: deque[tuple[Any, float]] = deque()
        """Connections with their release times, oldest first."""
        self._opening = 0
        self._full_until_s = 0.0
        self._refusals = LogThrottle(after_s=0)
        self._closed = False

    async def acquire(self, check: Callable[[], None] = lambda: None) -> Any:
        """Borrow a connection until `release`. `check` runs after each wait, and may raise to give up."""
        if self.permits.limit < self._size_max and _now_s() >= self._full_until_s:
            self.permits.limit += 1
            self._full_until_s = _now_s() + GROW_AGAIN_S
        connection = None
        while connection is None:
            await self.permits.acquire()
            try:
                check()
                connection = self._take_idle() or await self._grow()
            finally:
                if connection is None:
                    self.permits.release()
        return connection

    def release(self, connection: Any) -> None:
        """Return a borrowed connection, which may have broken."""
        now_s = _now_s()
        if self._closed or connection.is_closed() or connection not in self._open:
            self._discard(connection)
        else:
            self._idle.append((connection, now_s))
        while self._idle and now_s - self._idle[0][1] > IDLE_S:
            self._discard(self._idle.popleft()[0])
        self.permits.release()

    async def try_reach(self, size: int) -> bool:
        """Open one more connection if fewer than `size` are open, and return whether there are enough."""
        if len(self._open) < size and self.permits.held + len(self._idle) < self.permits.limit:
            with self.permits.hold():
                connection = await self._grow()
            if connection is not None:
                self.permits.take()
                self.release(connection)
        return len(self._open) >= size

    def expire(self) -> None:
        """Close the idle connections now, and the borrowed ones when they are released."""
        self._open.clear()
        while self._idle:
            self._discard(self._idle.pop()[0])

    def close(self) -> None:
        """Close all connections. Statements that are running fail."""
        self._closed = True
        self._idle.clear()
        for connection in list(self._open):
            self._discard(connection)

    def _take_idle(self) -> Any:
        while self._idle:
            connection, _ = self._idle.pop()
            if not connection.is_closed():
                return connection
            self._discard(connection)
        return None

    async def _grow(self) -> Any:
        """Return a new connection, or None if the server refuses it and the existing ones have to do."""
        import asyncpg

        self._opening += 1
        try:
            connection = await self._connect()
        except asyncpg.PostgresError as error:  # poolers do not use PostgreSQL's code for "too many connections"
            size = len(self._open) + self._opening - 1  # a concurrent attempt may have taken the last place
            if not size:
                raise
            self.permits.limit, self._full_until_s = size, _now_s() + GROW_AGAIN_S
            if self._open and self._refusals.record_failure(_now_s()):
                text = "the database refused another connection; sharing the open ones"
                log.warning(text, store=self._name, connections=len(self._open), reason=str(error))
            return None
        finally:
            self._opening -= 1
        self._open.add(connection)
        self.permits.limit = self._size_max
        return connection

    def _discard(self, connection: Any) -> None:
        self._open.discard(connection)
        connection.terminate()


def _now_s() -> float:
    return asyncio.get_running_loop().time()
