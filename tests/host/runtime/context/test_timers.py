"""Tests an actor's timers."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from callboard.host.runtime.context.timers import Timers


@pytest.mark.virtual_time
async def test_an_actor_has_a_bounded_number_of_timers() -> None:
    timers, activation = Timers(Mock(), 2), Mock(timers={}, closing=None, loop=asyncio.get_running_loop())
    for name in "aba":
        timers.start(activation, name, Mock(), 1000, None)
    with pytest.raises(ValueError, match="has 2 timers, the most allowed"):
        timers.start(activation, "c", Mock(), 1000, None)
    for timer in activation.timers.values():
        timer.cancel()
