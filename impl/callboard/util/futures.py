"""Helpers for futures and events."""

import asyncio
from typing import Any


def resolve(future: asyncio.Future[Any], result: object) -> None:
    """Set a future's result unless it is already done."""
    if not future.done():
        future.set_result(result)


def fail(future: asyncio.Future[Any], error: Exception) -> None:
    """Set a future's exception unless it is already done, suppressing the "never retrieved" warning."""
    if not future.done():
        future.set_exception(error)
        future.exception()


async def await_shielded[Result](future: asyncio.Future[Result]) -> Result:
    """Return a future's result, leaving the future running if the caller is cancelled.

    Unlike `asyncio.shield`, this does not log an exception that the future raises afterwards.

    Raises:
        asyncio.CancelledError: The caller or the future was cancelled.
    """
    if not future.done():
        try:
            await asyncio.wait((future,))
        except asyncio.CancelledError:
            future.add_done_callback(lambda done: done.cancelled() or done.exception())
            raise
    return future.result()


class Latch:
    """An `asyncio.Event` that cannot be cleared, and allocates the event's 800 bytes only while a task waits."""

    __slots__ = ("_event", "_is_set")

    def __init__(self) -> None:
        self._is_set = False
        self._event: asyncio.Event | None = None

    def is_set(self) -> bool:
        """Return whether `set` was called."""
        return self._is_set

    def set(self) -> None:
        """Wake all waiters, present and future."""
        self._is_set = True
        if self._event is not None:
            self._event.set()
            self._event = None

    async def wait(self) -> None:
        """Return once `set` has been called."""
        if not self._is_set:
            self._event = self._event or asyncio.Event()
            await self._event.wait()
