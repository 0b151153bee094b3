"""Ends and awaits futures whose waiters may give up."""

from __future__ import annotations

import asyncio
from typing import Any, TypeVar

Result = TypeVar("Result")


def fail(future: asyncio.Future[Any], error: Exception) -> None:
    """End a future with an error, unless it has ended. asyncio then logs nothing if its callers are gone."""
    if not future.done():
        future.set_exception(error)
        future.exception()


async def shielded(future: asyncio.Future[Result]) -> Result:
    """Await a future that goes on if this call is cancelled. Unlike `asyncio.shield` since Python 3.14, this logs no
    error that the future ends with afterwards."""
    if not future.done():
        try:
            await asyncio.wait((future,))
        except asyncio.CancelledError:
            future.add_done_callback(lambda done: done.cancelled() or done.exception())
            raise
    return future.result()
