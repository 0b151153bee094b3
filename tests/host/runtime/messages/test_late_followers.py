"""The read of a pair's followers can return after the pair has left its host's memory."""

import asyncio

import pytest

from callboard.host import ActorKey, Reminder, ReminderQuery, StoreUnavailableError
from callboard.host.actor.envelopes import WINDOW_MAX
from callboard.host.runtime.messages.delivery import MessageDelivery
from callboard.host.runtime.messages.pairs import Pair
from callboard.host.stores.rows.messages import decode_row
from callboard.testing import ActorTestCluster
from tests.support.hot_actors import Cart, DistantStore, Event


class StalledStore(DistantStore):
    """Once `is_stalled`, holds back the reads of followers, and then fails to record a message's error."""

    def __init__(self) -> None:
        super().__init__()
        self.may_fail, self.may_list = asyncio.Event(), asyncio.Event()
        self.is_stalled = self.is_recording = False

    async def begin_message(self, sender: ActorKey, queue: str) -> tuple[Reminder | None, bool]:
        row, is_recorded = await super().begin_message(sender, queue)
        self.is_stalled |= row is not None and b"fails once" in row.payload
        return row, is_recorded

    async def list_reminders(self, query: ReminderQuery) -> tuple[Reminder, ...]:
        if self.is_stalled and query.limit < WINDOW_MAX:
            await self.may_list.wait()
        return await super().list_reminders(query)

    async def update_message(self, row: Reminder) -> None:
        if decode_row(row).error and not self.is_recording:
            self.is_recording = True
            await self.may_fail.wait()
            raise StoreUnavailableError("injected")
        await super().update_message(row)


async def test_a_pair_can_leave_while_its_followers_are_read(monkeypatch: pytest.MonkeyPatch) -> None:
    store, errors, send = StalledStore(), list[Exception](), MessageDelivery._send_followers

    async def record_error(delivery: MessageDelivery, pair: Pair, first: Reminder) -> None:
        try:
            await send(delivery, pair, first)
        except Exception as error:  # noqa: BLE001
            errors.append(error)

    monkeypatch.setattr(MessageDelivery, "_send_followers", record_error)
    async with ActorTestCluster([Event, Cart], hosts=2, store=store) as cluster:
        await cluster.client.actor(Cart, "a").send(names := ["first", "fails once", "last"])
        await cluster.until(lambda: store.is_recording)
        await cluster.move(Cart, "a")
        store.may_fail.set()
        await cluster.advance(100)
        store.may_list.set()
        await cluster.advance(60_000)
        assert (await cluster.client.actor(Event, "hot").read(), errors) == (names, [])
