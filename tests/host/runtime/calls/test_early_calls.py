"""Tests calls that reach a host before it has a placement table or a grant."""

import asyncio
from pathlib import Path

import pytest

from callboard.core.state.slot_records import SlotTable
from callboard.core.state.table_view import HostEntry, TableView, make_view
from callboard.host import Actor, CallError, CallSettings, Client, Host, SqliteStore, method
from callboard.host.client.invoker import Invoker
from callboard.host.common.errors import BusyError
from callboard.host.common.limits import RuntimeLimits
from callboard.host.runtime.calls.early_calls import EarlyCalls
from callboard.testing.virtual_time import settle
from harness.cluster.processes import wait_until
from harness.seeded_bugs import BUGS, inject_bug
from tests.support.cart import Cart
from tests.support.leaks import track_permits
from tests.support.single_host import SingleHost


class Lamp(Actor):
    @method
    async def glow(self) -> int:
        return 1


class FixedTable:
    """A table source that always assigns every slot to the host at `address`."""

    last_error = ""
    incarnation = 0

    def __init__(self, address: str) -> None:
        entry = HostEntry(1, "h1", address, ())
        self.view: TableView | None = make_view(1, 4, {1: entry}, {"Lamp": SlotTable((1,) * 16, (1,) * 16)})

    async def changed(self, timeout_s: float) -> None:
        """Wait for the whole timeout, because the table never changes."""
        await asyncio.sleep(timeout_s)


async def test_calls_to_a_host_without_a_table_are_retried(tmp_path: Path) -> None:
    host = Host(
        listen="127.0.0.1:0", cluster="127.0.0.1:1", actors=[Lamp], name="h1", store=SqliteStore(tmp_path / "state.db")
    )
    await host._service.start()
    invoker = Invoker("default", FixedTable(host.address), settings=CallSettings(timeout_ms=60_000))
    call = asyncio.ensure_future(Client(invoker).actor(Lamp, "l1").glow())

    async def has_retried() -> bool:
        assert not call.done(), "the call failed instead of being retried"
        return invoker.stats.retried > 2

    try:
        await wait_until(has_retried, what="three retries")
    finally:
        call.cancel()
        await asyncio.gather(call, return_exceptions=True)
        await invoker.close()
        await host.kill()


@pytest.mark.virtual_time
async def test_queue_of_calls_waiting_for_grant_is_bounded() -> None:
    early = EarlyCalls(2)
    for _ in range(2):
        waiting = [asyncio.ensure_future(early.wait("A", 0, 1000)) for _ in range(3)]
        await settle()
        assert isinstance(waiting[2].exception(), BusyError)
        waiting[0].cancel()
        early.wake()
        await settle()
        assert waiting[1].result() is None


@pytest.mark.virtual_time
async def test_calls_waiting_for_grant_always_free_their_queue_capacity() -> None:
    host = SingleHost(Cart, limits=RuntimeLimits(early_calls_max=2))
    host.give(granted=False)
    for end in ("cancel", "deadline", "grant"):
        calls = [await host.begin(host.actor(Cart, name, timeout_ms=500).add()) for name in "ab"]
        with pytest.raises(CallError, match="2 calls are already waiting"):
            await host.actor(Cart, "c", timeout_ms=200).add()
        for call in calls if end == "cancel" else ():
            call.cancel()
        if end == "grant":
            host.grant()
        results = await asyncio.gather(*calls, return_exceptions=True)
        assert host._runtime.early.permits.held == 0
    assert results == [1, 1]
    await host._runtime.close()


@pytest.mark.virtual_time
@pytest.mark.catches("cancelled_early_calls_leak")
async def test_queue_capacity_leaked_by_cancelled_calls_is_detected() -> None:
    with (
        track_permits(),
        inject_bug(BUGS["cancelled_early_calls_leak"]),
        pytest.raises(AssertionError, match="assert 2 == 0"),
    ):
        await test_calls_waiting_for_grant_always_free_their_queue_capacity()
