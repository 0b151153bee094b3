"""Future and timeout helpers that behave the same on all supported Python versions."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from types import TracebackType

Result = TypeVar("Result")


def resolve(future: asyncio.Future[Any], result: object) -> None:
    """Set a future's result unless it is already done."""
    if not future.done():
        future.set_result(result)


def fail(future: asyncio.Future[Any], error: Exception) -> None:
    """Set a future's exception unless it is already done, suppressing the "never retrieved" warning."""
    if not future.done():
        future.set_exception(error)
        future.exception()


async def await_shielded(future: asyncio.Future[Result]) -> Result:
    """Return a future's result, leaving the future running if the caller is cancelled.

    Unlike `asyncio.shield` in Python 3.14 and later, this does not log an exception that the future raises afterwards.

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


class TimeLimit:
    """A replacement for `asyncio.timeout` that raises TimeoutError after `limit_s` seconds (None for no limit).

    Before Python 3.11.3 (Debian 12 ships 3.11.2), `asyncio.timeout` raises CancelledError instead if the task was
    cancelled earlier, which would abort cleanup code.
    """

    def __init__(self, limit_s: float | None) -> None:
        self._timeout = asyncio.timeout(limit_s)  # noqa: TID251 - this class is the replacement

    async def __aenter__(self) -> asyncio.Timeout:
        self._task = asyncio.current_task()
        self._cancellations = self._task.cancelling() if self._task else 0
        return await self._timeout.__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._timeout.__aexit__(kind, error, traceback)
        expired = kind is asyncio.CancelledError and self._timeout.expired()
        if expired and self._task and self._task.cancelling() <= self._cancellations:
            raise TimeoutError from error
