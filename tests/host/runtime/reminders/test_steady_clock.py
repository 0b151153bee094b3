"""Tests the clock by which reminders become due."""

import asyncio
from types import SimpleNamespace
from typing import cast

import pytest

from callboard.host.runtime.reminders.steady_clock import CLOCK_CHECK_MS, JUMP_DELAY_MS, SteadyClock
from callboard.system import Clock
from callboard.testing.virtual_time import advance
from tests.support.endless import HOUR_MS


@pytest.mark.virtual_time
@pytest.mark.parametrize(("steady_ms", "ignored_ms"), [(HOUR_MS, JUMP_DELAY_MS), (60_000, 60_000)])
async def test_a_jump_of_the_wall_clock_is_ignored_for_a_while(steady_ms: int, ignored_ms: int) -> None:
    def now_ms() -> int:
        return round(asyncio.get_running_loop().time() * 1000)

    clock = SimpleNamespace(now_ms=now_ms, wall_ms=now_ms)
    steady = SteadyClock(cast("Clock", clock), lambda: None)
    steady.wall_ms()
    await advance(steady_ms)
    clock.wall_ms = lambda: now_ms() + HOUR_MS
    steady.wall_ms()
    await advance(ignored_ms - 1)
    assert steady.wall_ms() == now_ms()
    await advance(CLOCK_CHECK_MS + 1)
    assert steady.wall_ms() == now_ms() + HOUR_MS
