"""Flow control for streamed results.

A turn runs at most AHEAD_MAX results ahead of its reader. It saves a state change only after the reader has consumed
all earlier results and asked for more. For example, a reader that takes one ticket from a stream and stops has used up
only one.
"""

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from typing import override

from callboard.transport import Code, StatusError

AHEAD_MAX = 32
"""The number of unread results at which the turn blocks."""


class Sink(ABC):
    """Receives a turn's streamed results and tracks how many are unread.

    Attributes:
        wait_ms: How long the turn and the reader wait for each other.
    """

    def __init__(self, wait_ms: int) -> None:
        self.wait_ms = wait_ms
        self.ahead = 0
        """Results that the reader has not taken yet."""
        self._read = asyncio.Event()

    @abstractmethod
    async def put(self, result: bytes) -> None:
        """Send an encoded result, waiting for capacity if necessary."""

    async def wait_for_capacity(self) -> None:
        """Wait until the turn may put another result."""
        while self.ahead >= AHEAD_MAX:
            await self._wait_for_reader()

    async def wait_until_read(self, on_taken: Callable[[], object]) -> None:
        """Wait until the reader has consumed all results and asks for more, calling `on_taken` as it progresses."""
        while self.ahead:
            await self._wait_for_reader()
            on_taken()

    def count(self) -> None:
        """Count a new result, or raise StatusError if the reader's buffer is full."""
        if self.ahead >= AHEAD_MAX:
            raise StatusError(Code.INTERNAL, f"the host sent more than {AHEAD_MAX} results before the reader took them")
        self.ahead += 1

    def mark_taken(self, count: int = 1) -> None:
        """Record that the reader has consumed this many results and wants the next."""
        self.ahead = max(0, self.ahead - count)  # the remote count is untrusted
        self._read.set()

    async def _wait_for_reader(self) -> None:
        self._read.clear()
        await self._read.wait()


class Results(Sink):
    """The reader's buffer, filled by a local turn or by a `CallStream`."""

    def __init__(self, wait_ms: int) -> None:
        super().__init__(wait_ms)
        self.report: Callable[[int], None] = lambda _: None
        """Called with the number of results that the reader has taken. `CallStream` passes it on to a remote host."""
        self._unread: deque[bytes] = deque()
        self._wakeup = asyncio.Event()
        self._ended = False
        self._reads = False

    @override
    async def put(self, result: bytes) -> None:
        await self.wait_for_capacity()
        self.put_nowait(result)

    def put_nowait(self, result: bytes) -> None:
        """Buffer a result, or raise StatusError if the buffer is full."""
        self.count()
        self._unread.append(result)
        self._wakeup.set()

    def end(self) -> None:
        """Mark the end of the stream."""
        self._ended = True
        self._wakeup.set()

    async def take(self) -> bytes | None:
        """Return the next result, or None at the end of the stream."""
        if self._reads:
            self.acknowledge(1)
        self._reads = True
        while not self._unread:
            if self._ended:
                return None
            self._wakeup.clear()
            await self._wakeup.wait()
        return self._unread.popleft()

    def take_arrived(self) -> list[bytes]:
        """Return the buffered results, after a `take`. The reader must `acknowledge` them itself."""
        arrived = list(self._unread)
        self._unread.clear()
        return arrived

    def acknowledge(self, count: int) -> None:
        """Tell the turn that the reader has consumed this many results and wants the next."""
        self.mark_taken(count)
        self.report(count)
