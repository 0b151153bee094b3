"""Timeouts work in a task that has already been cancelled."""

from __future__ import annotations

import asyncio

import pytest

from callboard.util.futures import TimeLimit


@pytest.mark.parametrize("cancelled_again", [False, True])
async def test_time_limit_works_in_cancelled_task(cancelled_again: bool) -> None:
    task = asyncio.current_task()
    assert task is not None
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asyncio.Future()
    if cancelled_again:
        asyncio.get_running_loop().call_soon(task.cancel)
    with pytest.raises(asyncio.CancelledError if cancelled_again else TimeoutError):
        async with TimeLimit(0):
            await asyncio.Future()
    while task.uncancel():
        pass
