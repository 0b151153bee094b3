"""Timers of a `TimerQueue` fire like those of asyncio."""

import asyncio

import pytest

from callboard.testing.virtual_time import compute
from callboard.util.timer_queue import TimerQueue

pytestmark = pytest.mark.virtual_time


async def test_timers_fire_on_time() -> None:
    loop, timers, fired = asyncio.get_running_loop(), TimerQueue(), list[tuple[int, int]]()
    start_s = loop.time()

    def record(due: int) -> None:
        fired.append((due, round(loop.time() - start_s)))

    cancel = {due: timers.add(start_s + due, record, due) for due in (5, 1, 3, 2)}
    cancel[1]()
    cancel[3]()
    await asyncio.sleep(10)
    assert fired == [(2, 2), (5, 5)]


async def test_stall_fires_all_due_timers() -> None:
    loop, timers, fired = asyncio.get_running_loop(), TimerQueue(), list[int]()
    for due in (1, 2, 3):
        timers.add(loop.time() + due, fired.append, due)
    compute(3000)
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert fired == [1, 2, 3]


async def test_cancelled_timers_are_dropped() -> None:
    timers, due_s = TimerQueue(), asyncio.get_running_loop().time() + 1
    for _ in range(10_000):
        timers.add(due_s, print, None)()
    assert len(timers._heap) < 200
    timers.close()
