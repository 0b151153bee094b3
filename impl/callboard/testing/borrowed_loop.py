"""Virtual time on a loop of asyncio that runs already, as under `asyncio.run` or pytest-asyncio.

    async with virtual_time():
        await asyncio.sleep(3600)  # returns at once

Threads and real sockets work there as ever, and get the time that they need: while a function runs in an executor, or
a socket waits for an answer, the clock runs no faster than outside. A socket that got no answer for a second is taken
for one that expects none. Timers that were set before go on counting real time.
"""
# ruff: noqa: SLF001 - the loops of asyncio have no public way to replace their clock

from __future__ import annotations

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
from heapq import heappop
from typing import Any, ClassVar, TypeVar, TypeVarTuple

from callboard.testing.virtual_time import VirtualTime, call_outside, guard_context, settle

IO_TIMEOUT_S = 1.0
"""The time for which a real socket counts as waiting for an answer after it sent something."""
LARGE_BYTES = 4096
REST_S = 0.2
"""The time for which a real socket counts as waiting for the rest of an answer after it received `LARGE_BYTES`."""

Result = TypeVar("Result")
Args = TypeVarTuple("Args")

_awaited_s: dict[int, float] = {}
"""Until when a real socket counts as waiting for an answer, by file descriptor."""


def run(main: Coroutine[Any, Any, Result], *, debug: bool | None = None) -> Result:
    """Run a test on virtual time, as `asyncio.run` does on real time. Threads and real sockets work, and so does
    `PostgresStore`. The event loop is asyncio's own, also if the program has installed another kind.

    Raises:
        StuckError: the test cannot go on, because all its tasks wait for ever.
    """

    async def on_virtual_time() -> Result:
        async with virtual_time():
            return await main

    with asyncio.Runner(debug=debug, loop_factory=asyncio.SelectorEventLoop) as runner:
        return runner.run(on_virtual_time())


@asynccontextmanager
async def virtual_time() -> AsyncIterator[None]:
    """Let the running loop keep virtual time inside this context. Such contexts may overlap.

    Raises:
        TypeError: the loop cannot do that.
    """
    loop = asyncio.get_running_loop()
    if isinstance(loop, VirtualTime) and not isinstance(loop, _BorrowedLoop):
        yield
        return
    if not isinstance(loop, _BorrowedLoop):
        if not isinstance(loop, asyncio.SelectorEventLoop):
            text = "cannot keep virtual time: run the program by callboard.testing.run, or on a loop of asyncio itself"
            raise TypeError(f"{loop!r} {text}")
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
    """A loop of asyncio while it keeps virtual time. The queues that it has of asyncio hold what comes from outside."""

    own_class: ClassVar[type[asyncio.SelectorEventLoop]]
    borrowers = 0
    _threads = 0
    """Functions that run in threads."""

    # Of asyncio:
    _ready: deque[Any]
    _scheduled: list[Any]
    _selector: selectors.BaseSelector
    _process_events: Callable[[list[tuple[selectors.SelectorKey, int]]], None]

    def begin(self) -> None:
        """Take the clock over. What waits already stays in the queues of asyncio."""
        self.begin_virtual_time()
        sys.set_asyncgen_hooks(firstiter=self._asyncgen_firstiter_hook)
        for key in self._selector.get_map().values():
            _watch(key.data[0])

    def _end(self) -> None:
        """Give the clock back, and what waits for it."""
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
        if self._threads or (len(open_files) > 1 and self._next_due_s() == math.inf):  # one file is the loop's own
            return math.inf
        for file, until_s in list(_awaited_s.items()):
            if now_s >= until_s or file not in open_files:
                del _awaited_s[file]
        return max(_awaited_s.values(), default=now_s) - now_s

    def _poll_real_io(self, timeout_s: float) -> bool:
        """Wait so long for sockets, threads and the timers of real time. Returns whether something came."""
        if self._scheduled:
            timeout_s = max(0, min(timeout_s, self._scheduled[0].when() - time.monotonic()))
        events = self._selector.select(None if timeout_s == math.inf else timeout_s)
        for key, mask in events:
            if mask & selectors.EVENT_READ:
                _awaited_s.pop(key.fd, None)
        self._process_events(events)
        while self._scheduled and self._scheduled[0].when() <= time.monotonic():
            self._ready.append(heappop(self._scheduled))
        came, of_sockets = bool(self._ready), {handle for key, _ in events for handle in key.data}
        while self._ready:
            handle = self._ready.popleft()
            if not handle.cancelled():
                # All hosts of a test may share a connection: it stays in use if the host that opened it is held.
                context = guard_context(handle._context) if handle in of_sockets else handle._context
                self.call_soon(handle._callback, *handle._args, context=context)
        return came

    def run_in_executor(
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
        if not _watch(handle):
            _awaited_s[fd] = time.monotonic() + IO_TIMEOUT_S  # somebody waits for an answer already
        return handle


def _watch(reader: Any) -> bool:
    """Notice what the socket of a transport sends from now on. Returns whether `reader` belongs to a transport."""
    transport: Any = getattr(getattr(reader, "_callback", None), "__self__", None)
    if not issubclass(type(transport), asyncio.Transport):
        return False
    if type(transport._sock) is socket.socket and transport._server is None:  # clients ask, and servers answer
        transport._sock.__class__ = _Socket
    return True


class _Socket(socket.socket):
    """Notes when it sent something, or received what may be only a part of an answer."""

    __slots__ = ()

    def send(self, *args: Any) -> int:
        _awaited_s[self.fileno()] = time.monotonic() + IO_TIMEOUT_S
        return super().send(*args)

    def sendmsg(self, *args: Any) -> int:
        _awaited_s[self.fileno()] = time.monotonic() + IO_TIMEOUT_S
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
