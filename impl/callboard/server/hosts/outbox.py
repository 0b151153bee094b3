"""Writes a stream's messages in order, in an eager task.

A task that waits for messages costs one more pass through the event loop for each, and a replica writes one for each
renewal.
"""

import asyncio
from collections import deque
from typing import Any

from callboard.transport import ServerCall
from callboard.util.futures import fail


class Outbox:
    """A bounded queue of messages for one call.

    Args:
        call: The stream to write to.
        waiting_max: How many messages may wait behind the one that is being written.
        outcome: Receives the error of a failed write. No write starts after it is done.
    """

    def __init__(self, call: ServerCall, waiting_max: int, outcome: asyncio.Future[Any]) -> None:
        self.waiting_max = waiting_max
        self._call = call
        self._outcome = outcome
        self._waiting: deque[bytes] = deque()
        self._writer: asyncio.Task[None] | None = None

    def put(self, payload: bytes) -> None:
        """Start writing a message, or queue it behind the write in progress.

        Raises:
            asyncio.QueueFull: `waiting_max` messages are already waiting.
        """
        if len(self._waiting) >= self.waiting_max:
            raise asyncio.QueueFull
        self._waiting.append(payload)
        if self._writer is None or self._writer.done():
            self._writer = asyncio.create_task(self._write_all(), eager_start=True)

    async def flush(self) -> None:
        """Wait until no write is in progress. Cancel-safe."""
        while self._writer is not None and not self._writer.done():
            await asyncio.wait((self._writer,))

    async def close(self) -> None:
        """Cancel `outcome` and the write in progress, and wait for that write to end."""
        self._outcome.cancel()
        if self._writer is not None:
            self._writer.cancel()
        await self.flush()

    async def _write_all(self) -> None:
        try:
            while self._waiting and not self._outcome.done():
                await self._call.write(self._waiting.popleft())
        except asyncio.CancelledError:  # gRPC also raises this for a cancelled call
            self._outcome.cancel()
        except Exception as error:  # noqa: BLE001 - raised by whoever awaits the outcome
            fail(self._outcome, error)
