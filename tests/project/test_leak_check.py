"""Tests the leak check that runs after each async test."""

import asyncio
import re

import pytest

from callboard.util.permits import Permits
from tests.support import leaks
from tests.support.cart import Cart
from tests.support.single_host import SingleHost


@pytest.mark.virtual_time
async def test_resources_leaked_by_a_test_are_found() -> None:
    """The leak check must report the timer and the task of a host that was left running."""
    host = SingleHost(Cart)
    host.give()
    waiting = asyncio.ensure_future(host.stopped())
    assert re.search(r"TickTimer\._fire.*Host\.stopped", str(await leaks.find_leaks()))
    waiting.cancel()


@pytest.mark.virtual_time
async def test_an_unreleased_permit_is_found() -> None:
    with leaks.track_permits() as list_held:
        with Permits("seats", 3).hold(), pytest.raises(AssertionError, match="1 permits for seats"):
            await leaks.wait_until_released(list_held)
        await leaks.wait_until_released(list_held)
