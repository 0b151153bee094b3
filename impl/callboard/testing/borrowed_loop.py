"""Virtual time on an asyncio loop that is already running, as under `asyncio.run` or pytest-asyncio.

Threads and real sockets keep working: while an executor job runs or a socket awaits a response, the clock runs no
faster than real time. A socket that gets no response for five seconds is assumed to be idle. Timers that were set
earlier keep counting real time.

Example:
    ```python
    async with virtual_time():
        await asyncio.sleep(3600)  # returns immediately
    ```
"""
# ruff: noqa: SLF001 - asyncio has no public API for replacing a loop's clock

import asyncio
import math
import selectors
import socket
import sys
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine
from concurrent.futures import Executor
from contextlib import asynccontextmanager
from contextvars import Context
from heapq import heappop
from typing import Any, ClassVar

from callboard.testing.virtual_time import VirtualTime, call_outside, guard_context, settle

IO_TIMEOUT_S = 5.0
"""How long to wait for a response after a real socket connects or sends data.

This is the default timeout of a PostgresStore, so that a busy database fails no sooner than on real time."""
LARGE_BYTES = 4096
REST_S = 0.2
"""How long to wait for the rest of a response after a read of at least `LARGE_BYTES`."""
_SELECT_MAX_S = 86_400
"""epoll rejects a timeout of 25 days or more, and the next virtual timer can be further away."""

_LOOP_INTERNALS = (
    "_ready",
    "_scheduled",
    "_selector",
    "_signal_handlers",
    "_process_events",
    "_run_once",
    "_add_reader",
    "_add_writer",
)
"""The private attributes that `_BorrowedLoop` uses or overrides, checked before the loop is changed."""

_awaited_s: dict[int, float] = {}
"""Real-time deadline for each socket's pending response, by file descriptor."""


def run[Result](main: Coroutine[Any, Any, Result], *, debug: bool | None = None) -> Result:
    """Run a coroutine like `asyncio.run`, but on virtual time.

    Threads and real sockets work, and so does `PostgresStore`. The standard asyncio loop is used even if another one,
    such as uvloop, is installed.

    Args:
        main: The coroutine to run.
        debug: Whether to enable asyncio's debug mode. None keeps the global setting.

    Returns:
        The coroutine's result.

    Raises:
        StuckError: The test is deadlocked or livelocked.
    """

    async def on_virtual_time() -> Result:
        async with virtual_time():
            return await main

    with asyncio.Runner(debug=debug, loop_factory=asyncio.SelectorEventLoop) as runner:
        return runner.run(on_virtual_time())


@asynccontextmanager
async def virtual_time() -> AsyncIterator[None]:
    """Switch the running loop to virtual time inside this context. Contexts may overlap.

    Raises:
        TypeError: The running loop is not an asyncio selector loop of a supported Python.
    """
    loop = asyncio.get_running_loop()
    if isinstance(loop, VirtualTime) and not isinstance(loop, _BorrowedLoop):
        yield
        return
    if not isinstance(loop, _BorrowedLoop):
        if not isinstance(loop, asyncio.SelectorEventLoop):
            text = "does not support virtual time: use callboard.testing.run or a standard asyncio loop"
            raise TypeError(f"{loop!r} {text}")
        if missing := [name for name in _LOOP_INTERNALS if not hasattr(loop, name)]:
            raise TypeError(f"virtual time does not support this Python: its event loop lacks {', '.join(missing)}")
        # A loop factory would be public API, but a test cluster must also start in a loop that is already running.
        own = type(loop)
        loop.__class__ = type(own.__name__, (_BorrowedLoop, own), {"own_class": own})
        assert isinstance(loop, _BorrowedLoop)
        loop.begin()
    loop.borrowers += 1
    try:
        yield
    finally:
        loop.borrowers -= 1
        await settle()


class _BorrowedLoop(VirtualTime, asyncio.SelectorEventLoop):
    """An asyncio loop switched to virtual time. Its original queues hold real I/O events and timers."""

    own_class: ClassVar[type[asyncio.SelectorEventLoop]]
    borrowers = 0
    _threads = 0
    """Number of running executor jobs."""

    # Inherited from asyncio:
    _ready: deque[Any]
    _scheduled: list[Any]
    _selector: selectors.BaseSelector
    _signal_handlers: dict[int, Any]
    _process_events: Callable[[list[tuple[selectors.SelectorKey, int]]], None]

    def begin(self) -> None:
        """Switch to virtual time. Pending callbacks and timers stay in asyncio's queues."""
        self.begin_virtual_time()
        sys.set_asyncgen_hooks(firstiter=self._asyncgen_firstiter_hook)
        for key in self._selector.get_map().values():
            _watch(key.data[0])

    def _end(self) -> None:
        """Switch back to real time and reschedule pending callbacks and timers."""
        self._free_held_processes()
        ready, timers, now_s = self._soon, sorted(self._timers), self._now_s
        self.__class__ = self.own_class  # type: ignore[assignment]
        sys.set_asyncgen_hooks(firstiter=self._asyncgen_firstiter_hook)
        for handle in ready:
            self.call_soon(handle.run, context=handle.context)
        for due_s, _, timer in timers:
            if not timer.cancelled():
                self.call_later(due_s - now_s, timer.run, context=timer.context)

    def _run_once(self) -> None:
        self._poll_real_io(0)
        super()._run_once()

    def _advance_time(self) -> None:
        if self.borrowers and self._poll_real_io(min(self._io_timeout_s(), self._next_due_s() - self._now_s)):
            return
        super()._advance_time()
        if not self.borrowers and not self._before_time_passes:
            self._end()

    def _io_timeout_s(self) -> float:
        now_s, open_files = time.monotonic(), self._selector.get_map()
        if self._threads or (len(open_files) > 1 and self._next_due_s() == math.inf):  # 1: the loop's self-pipe
            return math.inf
        for file, until_s in list(_awaited_s.items()):
            if now_s >= until_s or file not in open_files:
                del _awaited_s[file]
        return max(_awaited_s.values(), default=now_s) - now_s

    def _poll_real_io(self, timeout_s: float) -> bool:
        """Wait up to `timeout_s` for sockets, threads or real timers; return whether any became ready."""
        is_virtual_only = not (self._ready or self._scheduled or self._threads or self._signal_handlers)
        if timeout_s <= 0 and is_virtual_only and len(self._selector.get_map()) == 1:  # 1: the loop's self-pipe
            return False  # saves a system call in each iteration; other threads add their callbacks to `_ready`
        if self._scheduled:
            timeout_s = max(0, min(timeout_s, self._scheduled[0].when() - time.monotonic()))
        events = self._selector.select(None if timeout_s == math.inf else min(timeout_s, _SELECT_MAX_S))
        for key, mask in events:
            if mask & selectors.EVENT_READ:
                _awaited_s.pop(key.fd, None)
        self._process_events(events)
        while self._scheduled and self._scheduled[0].when() <= time.monotonic():
            self._ready.append(heappop(self._scheduled))
        any_ready, socket_handles = bool(self._ready), {handle for key, _ in events for handle in key.data}
        while self._ready:
            handle = self._ready.popleft()
            if not handle.cancelled():
                # Hosts may share a connection, which must outlive a freeze or kill of the host that opened it.
                context = guard_context(handle._context) if handle in socket_handles else handle._context
                self.call_soon(handle._callback, *handle._args, context=context)
        return any_ready

    def call_soon[*Args](
        self, callback: Callable[[*Args], object], *args: *Args, context: Context | None = None
    ) -> asyncio.Handle:
        # A connection closes in the context that opened it, whose host may have been killed.
        if context is not None and issubclass(type(getattr(callback, "__self__", None)), asyncio.Transport):
            context = guard_context(context)
        return super().call_soon(callback, *args, context=context)

    def run_in_executor[*Args, Result](
        self, executor: Executor | None, func: Callable[[*Args], Result], *args: *Args
    ) -> asyncio.Future[Result]:
        result = super().run_in_executor(executor, func, *args)
        self._threads += 1
        call_outside(result.add_done_callback, self._on_thread_done)  # the process may have ended by then
        return result

    def _on_thread_done(self, _: asyncio.Future[Any]) -> None:
        self._threads -= 1

    def _add_reader(self, fd: int, callback: Callable[..., object], *args: Any, **named: Any) -> Any:
        handle = super()._add_reader(fd, callback, *args, **named)  # type: ignore[misc]
        if _watch(handle):
            _expect_response(fd)
        return handle

    def _add_writer(self, fd: int, callback: Callable[..., object], *args: Any, **named: Any) -> Any:
        _expect_response(fd)  # the peer has yet to accept the connection, or to make room for more data
        return super()._add_writer(fd, callback, *args, **named)  # type: ignore[misc]


def _expect_response(fd: int) -> None:
    _awaited_s[fd] = time.monotonic() + IO_TIMEOUT_S


def _watch(reader: Any) -> bool:
    """Track traffic on the reader's socket, and return whether it may have sent a request that was not tracked."""
    transport: Any = getattr(getattr(reader, "_callback", None), "__self__", None)
    if not issubclass(type(transport), asyncio.Transport):
        return True
    if type(transport._sock) is socket.socket and transport._server is None:  # only clients await responses
        transport._sock.__class__ = _Socket
        return True
    return False


class _Socket(socket.socket):
    """A socket that expects more data after each send and each large read."""

    __slots__ = ()

    def send(self, *args: Any) -> int:
        _expect_response(self.fileno())
        return super().send(*args)

    def sendmsg(self, *args: Any) -> int:
        _expect_response(self.fileno())
        return super().sendmsg(*args)

    def recv(self, *args: Any) -> bytes:
        received = super().recv(*args)
        self._on_received(len(received))
        return received

    def recv_into(self, *args: Any, **named: Any) -> int:
        count = super().recv_into(*args, **named)
        self._on_received(count)
        return count

    def _on_received(self, count: int) -> None:
        if count >= LARGE_BYTES:
            _awaited_s.setdefault(self.fileno(), time.monotonic() + REST_S)
