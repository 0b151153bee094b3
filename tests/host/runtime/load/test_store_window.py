"""Tests the polling with which a store window resumes the turns that it holds."""

import asyncio

import pytest

from callboard.host.common.pacing import Pace
from callboard.host.common.tickets import Flow, Ticket
from callboard.host.runtime.load.store_window import ACCESSES_MAX, INITIAL_WINDOW, OVERFULL, StoreWindow

pytestmark = pytest.mark.virtual_time


class LoopClock:
    def now_ms(self) -> int:
        return round(asyncio.get_running_loop().time() * 1000)


async def test_polling_survives_the_expired_reservations_of_an_unseen_flow(caplog) -> None:
    window, other = StoreWindow(clock := LoopClock()), Flow()
    for _ in range(2 * OVERFULL * INITIAL_WINDOW + 2):  # before the window is contended, so it has no accounts yet
        window.reserve(Ticket(other, Pace(), clock.now_ms(), 10_000, None), clock.now_ms())
    ticket = Ticket(Flow(), Pace(), clock.now_ms(), 10_000, None, accesses=ACCESSES_MAX)

    held = asyncio.create_task(window.measure(ticket, asyncio.sleep(0, "read")))
    await asyncio.sleep(0.001)
    assert not held.done()
    assert await asyncio.wait_for(held, 1) == "read"
    assert not caplog.records, "an exception ends the polling, and other flows' turns would stay held"
