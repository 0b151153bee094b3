"""Writes a stream's messages in order, without a task.

A writer task costs one more pass through the event loop for each message, and a replica writes one for each renewal.
Python 3.11 has no eager tasks, so the outbox steps its own coroutine.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Coroutine
from typing import Any

from callboard.transport import ServerCall
from callboard.util.futures import fail


class Outbox:
    """A bounded queue of messages for one call.

    Args:
        call: Its `write` must not depend on the current task, as `asyncio.timeout` does.
        waiting_max: How many messages may wait behind the one that is being written.
        outcome: Receives the error of a failed write. No write starts after it is done.
    """

    def __init__(self, call: ServerCall, waiting_max: int, outcome: asyncio.Future[Any]) -> None:
        self.waiting_max = waiting_max
        self._call = call
        self._outcome = outcome
        self._waiting: deque[bytes] = deque()
        self._blocked_on: asyncio.Future[Any] | None = None
        self._idle = asyncio.Event()
        self._idle.set()

    def put(self, payload: bytes) -> None:
        """Start writing a message, or queue it behind the write in progress.

        Raises:
            asyncio.QueueFull: `waiting_max` messages are already waiting.
        """
        if len(self._waiting) >= self.waiting_max:
            raise asyncio.QueueFull
        self._waiting.append(payload)
        if self._idle.is_set():
            self._idle.clear()
            self._step(self._write_all())

    async def flush(self) -> None:
        """Wait until no write is in progress. Cancel-safe."""
        await self._idle.wait()

    async def close(self) -> None:
        """Cancel `outcome` and the write in progress, and wait for that write to end."""
        self._outcome.cancel()
        if self._blocked_on is not None:
            self._blocked_on.cancel()
        await self.flush()

    async def _write_all(self) -> None:
        while self._waiting and not self._outcome.done():
            await self._call.write(self._waiting.popleft())

    def _step(self, writing: Coroutine[Any, Any, None]) -> None:
        if self._blocked_on is not None and not self._blocked_on.cancelled():
            self._blocked_on.exception()  # asyncio would log an error that a cancelled write never retrieves
        self._blocked_on = None
        try:
            awaited = writing.throw(asyncio.CancelledError()) if self._outcome.done() else writing.send(None)
        except StopIteration:
            pass
        except asyncio.CancelledError:
            self._outcome.cancel()
        except Exception as error:  # noqa: BLE001 - raised by whoever awaits the outcome
            fail(self._outcome, error)
        else:
            if awaited is None:  # sleep(0)
                asyncio.get_running_loop().call_soon(self._step, writing)
            else:
                # A task acknowledges an await this way, or the future's next awaiter fails. `asyncio.isfuture`
                # documents the attribute. If a later Python ignores it, setting it does no harm.
                awaited._asyncio_future_blocking = False  # noqa: SLF001
                awaited.add_done_callback(lambda _: self._step(writing))
                self._blocked_on = awaited
            return
        self._idle.set()
