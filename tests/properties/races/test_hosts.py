"""Runs the race machines of hosts.py."""

import pytest

from callboard.testing.virtual_time import advance
from tests.properties.races.hosts import Lifecycles
from tests.support.races.machine import make_race_test

test_hosts_start_and_stop_in_any_order = make_race_test(Lifecycles, scripts=50)


@pytest.mark.virtual_time
async def test_stopping_host_leaves_shared_store_open() -> None:
    machine = Lifecycles()
    await machine.begin()
    machine.gate.held.add("store")
    machine._start("h1")
    machine.serving["h0"].set()
    await advance(10_000)
    machine.gate.release()
    await machine.end()
