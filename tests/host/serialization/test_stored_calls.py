"""A release that would misread a pending message or a receipt is refused, but only while one exists."""

import json
import re
from dataclasses import make_dataclass
from datetime import timedelta
from enum import Enum
from typing import NamedTuple

import pytest

from callboard.host import Actor, HostRefusedError, MemoryStore, method, persistent
from callboard.testing import ActorTestCluster
from callboard.testing.property_checks import check_releases

SIDES, REORDERED = ["BUY", "SELL"], ["SELL", "BUY"]


def declare(kind, value=None, intended=()):
    """Return a receiver whose parameter and result have the type `kind`, and a sender of `value`."""

    class Book(Actor):
        intended_schema_changes = intended
        lines = persistent(list[str])

        @method
        async def post(self, item: kind = None) -> None:
            self.lines.append(repr(item))

        @method
        async def read(self) -> list[str]:
            return self.lines

        @method(idempotent=timedelta(minutes=1))
        async def take(self, *, deletes: bool = False) -> kind:
            if deletes:
                await self.context.delete()
            return value

    class Desk(Actor):
        sends_messages = True

        @method
        async def send(self, *, is_empty: bool = False) -> None:
            await self.context.send(Book, "main").post(*() if is_empty else (value,))

    return Book, Desk


def declare_sides(names, intended=()):
    side = Enum("Side", names)
    return declare(side, side.SELL, intended)


async def leave_message(book, desk, **options):
    """Return a store with a message that is pending, because its receiver's hosts have stopped."""
    store = MemoryStore()
    await start(store, book, desk)
    async with ActorTestCluster([desk], store=store) as cluster:
        await cluster.client.actor(desk, "a").send(**options)
    return store


async def start(store, book, *others):
    """Run a release for long enough to deliver the messages, and return what has arrived."""
    async with ActorTestCluster([book, *others], store=store) as cluster:
        await cluster.advance(20_000)
        return await cluster.client.actor(book, "main").read()


def read_remedy(refusal):
    return json.loads(re.search(r"set intended_schema_changes = (.*) in Book", str(refusal.value))[1])


def pair(*names):
    return NamedTuple("Pair", [(name, int) for name in names])


def order(*names):
    return make_dataclass("Order", [(name, int, 0) for name in names])


@pytest.mark.parametrize(
    ("old", "new"),
    [(pair("debit", "credit"), pair("credit", "debit")), (order("id", "euros"), order("id", "price"))],
    ids=["swapped", "emptied"],
)
async def test_changed_parameter_is_refused_until_its_messages_are_delivered(old, new):
    store = await leave_message(*declare(old, old(1, 2)))
    with pytest.raises(HostRefusedError, match=r"parameter `item` of `post`.*pending messages are delivered"):
        await start(store, declare(new)[0])  # the sender's class need not be in this host
    assert await start(store, *declare(old)) == [repr(old(1, 2))]
    assert await start(store, *declare(new)) == [repr(old(1, 2))]


async def test_message_without_the_argument_is_no_obstacle():
    store = await leave_message(*declare_sides(SIDES), is_empty=True)
    assert await start(store, *declare_sides(REORDERED)) == ["None"]


async def test_added_field_is_accepted_while_messages_are_pending():
    old = order("id")
    store = await leave_message(*declare(old, old(1)))
    assert await start(store, *declare(order("id", "coupon"))) == ["Order(id=1, coupon=0)"]


async def test_declaration_accepts_one_change_and_no_other():
    store = await leave_message(*declare_sides(SIDES))
    with pytest.raises(HostRefusedError) as refusal:
        await start(store, *declare_sides(REORDERED))
    with pytest.raises(HostRefusedError):
        await start(store, *declare_sides(["CANCEL", *SIDES], read_remedy(refusal)))
    assert await start(store, *declare_sides(REORDERED, read_remedy(refusal))) == ["<Side.BUY: 2>"]


@pytest.mark.parametrize("deletes", [False, True])
async def test_changed_result_is_refused_while_a_receipt_exists(deletes):
    book, _ = declare_sides(SIDES)
    async with ActorTestCluster([book]) as old:
        await old.client.actor(book, "main", idempotency_key="k").take(deletes=deletes)
    with pytest.raises(HostRefusedError, match=r"the result of `take`.*receipts have expired") as refusal:
        await start(old.store, *declare_sides(REORDERED))
    assert await start(old.store, *declare_sides(REORDERED, read_remedy(refusal))) == []


async def test_changed_result_is_accepted_after_the_receipts_of_callers_have_gone():
    book, _ = declare_sides(SIDES)
    async with ActorTestCluster([book]) as old:
        await old.client.actor(book, "main", idempotency_key="k").take()
        await old.advance(300_000)
        await old.client.actor(book, "main").take()
    assert await start(old.store, *declare_sides(REORDERED)) == []


def test_check_releases_finds_a_changed_parameter():
    with pytest.raises(AssertionError, match="parameter `item` of `post`: Side would read the stored `BUY` as `SELL`"):
        check_releases(declare_sides(SIDES)[0], declare_sides(REORDERED)[0])
