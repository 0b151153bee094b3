"""Streamed results of one call, on their way from the turn to the reader.

A turn is at most AHEAD_MAX results ahead of its reader. It saves a change of the actor's state only when the reader has
taken all earlier results, and asks for more: a reader that takes one ticket and leaves the loop has used up one.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable

from callboard.transport import Code, StatusError

AHEAD_MAX = 32
"""When the reader of a call has not taken so many results yet, the turn waits."""


class Sink(ABC):
    """Takes the results of a turn, and counts how far the turn is ahead of the reader. `wait_ms`: how long turn and
    reader wait for each other at most."""

    def __init__(self, wait_ms: int) -> None:
        self.wait_ms = wait_ms
        self.ahead = 0
        """Results that the reader has not taken yet."""
        self._read = asyncio.Event()

    @abstractmethod
    async def put(self, result: bytes) -> None:
        """Hand over an encoded result. Returns when there is room for it."""

    async def wait_for_capacity(self) -> None:
        """Return when the turn may put another result."""
        while self.ahead >= AHEAD_MAX:
            await self._wait_for_reader()

    async def wait_until_read(self, on_taken: Callable[[], object]) -> None:
        """Return when the reader has taken all results, and asks for another one.

        Calls `on_taken` whenever the reader has taken results meanwhile.
        """
        while self.ahead:
            await self._wait_for_reader()
            on_taken()

    def count(self) -> None:
        """Note that the turn has put a result. Raises StatusError if the reader has no room for it."""
        if self.ahead >= AHEAD_MAX:
            raise StatusError(Code.INTERNAL, f"the host sent more than {AHEAD_MAX} results before the reader took them")
        self.ahead += 1

    def mark_taken(self) -> None:
        """Note that the reader has taken a result, and asks for another one."""
        self.ahead = max(0, self.ahead - 1)  # whatever the other process reports
        self._read.set()

    async def _wait_for_reader(self) -> None:
        self._read.clear()
        await self._read.wait()


class Results(Sink):
    """Keeps results for the reader. Turns in the same process put them here, and `CallStream` those of other hosts."""

    def __init__(self, wait_ms: int) -> None:
        super().__init__(wait_ms)
        self.report: Callable[[], None] = lambda: None
        """Called when the reader has taken a result. `CallStream` reports it to the host if that is another process."""
        self._unread: deque[bytes] = deque()
        self._news = asyncio.Event()
        self._ended = False
        self._reads = False

    async def put(self, result: bytes) -> None:
        await self.wait_for_capacity()
        self.put_nowait(result)

    def put_nowait(self, result: bytes) -> None:
        """Keep a result until it is taken. Raises StatusError if its host sends more than the reader has room for."""
        self.count()
        self._unread.append(result)
        self._news.set()

    def end(self) -> None:
        """No more results come."""
        self._ended = True
        self._news.set()

    async def take(self) -> bytes | None:
        """The next result; None after the last one."""
        if self._reads:
            self.mark_taken()
            self.report()
        self._reads = True
        while not self._unread:
            if self._ended:
                return None
            self._news.clear()
            await self._news.wait()
        return self._unread.popleft()
