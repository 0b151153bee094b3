"""A release that would misread another's arguments or results is refused.

For a rollback, and under `callboard dev`, only pending messages and receipts count.
"""

import json
import re
from collections.abc import AsyncIterator
from dataclasses import make_dataclass
from datetime import timedelta
from enum import Enum
from functools import partial
from typing import NamedTuple

import pytest

from callboard.host import Actor, HostRefusedError, MemoryStore, method, persistent
from callboard.server.settings import HostServiceSettings
from callboard.testing import ActorTestCluster
from callboard.testing.property_checks import check_releases
from harness.seeded_bugs import BUGS, inject_bug
from tests.support.claims import catching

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
        async def send(self, *, is_empty: bool = False, due: timedelta | None = None) -> None:
            await self.context.send(Book, "main", due=due).post(*() if is_empty else (value,))

    return Book, Desk


def declare_sides(names, intended=()):
    side = Enum("Side", names)
    return declare(side, side.SELL, intended)


async def leave_message(book, desk, store=None, **options):
    """Return a store with a message that is pending, because its receiver's hosts have stopped."""
    store = store or MemoryStore()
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


async def deploy_intended_change():
    """Return a store on which `REORDERED` has followed `SIDES`, and the label that allowed it."""
    await start(store := MemoryStore(), *declare_sides(SIDES))
    labels = ()
    for _ in ("the parameter", "the result"):
        with pytest.raises(HostRefusedError, match="add a new method") as refusal:
            await start(store, *declare_sides(REORDERED, labels))
        labels = read_remedy(refusal)
    await start(store, *declare_sides(REORDERED, labels))
    return store, labels


@pytest.fixture
def development(monkeypatch):
    settings = partial(HostServiceSettings, for_development=True)
    monkeypatch.setattr("callboard.testing.cluster.HostServiceSettings", settings)


def pair(*names):
    return NamedTuple("Pair", [(name, int) for name in names])


def order(*names):
    return make_dataclass("Order", [(name, int, 0) for name in names])


def declare_use(use, kind):
    """Return a class without state, whose only method passes a value that is never stored."""

    class Book(Actor):
        async def argument(self, item: kind) -> int: ...
        async def result(self) -> kind: ...
        async def stream(self) -> AsyncIterator[kind]:
            yield

        used = method(locals()[use], read_only=use == "result")

    return Book


@pytest.mark.parametrize("use", ["argument", "result", "stream"])
@pytest.mark.parametrize(
    ("old", "new"), [(order("euros"), order("cents")), (list[int], set[int]), (set[int], list[int])], ids=str
)
async def test_change_is_refused_although_nothing_is_stored(use, old, new):
    async with ActorTestCluster([declare_use(use, old)]) as cluster:
        with pytest.raises(HostRefusedError, match="or add a new method") as refusal:
            await cluster.add_host(actors=[declare_use(use, new)])
    with pytest.raises(AssertionError, match=re.escape(str(refusal.value))):
        check_releases(declare_use(use, old), declare_use(use, new))


async def test_rename_over_three_releases_needs_a_label():
    store = MemoryStore()
    for fields in (["euros"], ["euros", "cents"], ["euros"]):
        await start(store, *declare(order(*fields)))
    with pytest.raises(HostRefusedError, match="replaces `euros` by `cents`"):
        await start(store, *declare(order("cents")))


async def test_only_the_previous_release_is_a_rollback():
    store, labels = await deploy_intended_change()
    await start(store, *declare_sides(REORDERED))
    with pytest.raises(HostRefusedError, match="add a new method"):
        await start(store, *declare_sides(SIDES))
    for release in ((REORDERED, labels), (SIDES,), (REORDERED, labels), (SIDES,)):
        await start(store, *declare_sides(*release))
    with pytest.raises(HostRefusedError, match="add a new method"):
        await start(store, *declare_sides(REORDERED))


async def check_rollback_waits_for_a_message(due):
    store, labels = await deploy_intended_change()
    newer = declare_sides(REORDERED, labels)
    await leave_message(*newer, store, due=due)
    with pytest.raises(HostRefusedError, match="pending messages are delivered"):
        await start(store, *declare_sides(SIDES))
    await start(store, *newer)
    assert await start(store, *declare_sides(SIDES)) == ["<Side.SELL: 1>"]


@pytest.mark.parametrize("due", [None, timedelta(seconds=10)])
@pytest.mark.slow
async def test_rollback_is_refused_until_its_messages_are_delivered(due):
    await check_rollback_waits_for_a_message(due)


@pytest.mark.parametrize(
    ("bug", "due"),
    [catching("pending_messages_are_overlooked", None), catching("delayed_messages_are_overlooked", timedelta(days=1))],
)
@pytest.mark.slow
async def test_seeded_bug_is_found(bug, due):
    with inject_bug(BUGS[bug]), pytest.raises(pytest.fail.Exception, match="DID NOT RAISE"):
        await check_rollback_waits_for_a_message(due)


async def test_unchanged_class_starts_with_a_record_of_3_0():
    """That release accepted a set that became a list, and kept both layouts."""
    records = []
    for kind in (set[int], list[int]):
        await start(store := MemoryStore(), *declare(kind))
        stored = (await store.load_classes("default"))["Book"]
        records.append(json.loads(stored))
    older, record = records
    del record["releases"]
    for title, layouts in older["layouts"].items():
        record["layouts"][title] += layouts
    await store.save_class("default", "Book", json.dumps(record).encode(), replaces=stored)
    assert await start(store, *declare(list[int])) == []


@pytest.mark.usefixtures("development")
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


@pytest.mark.usefixtures("development")
async def test_message_without_the_argument_is_no_obstacle():
    store = await leave_message(*declare_sides(SIDES), is_empty=True)
    assert await start(store, *declare_sides(REORDERED)) == ["None"]


async def test_added_field_is_accepted_while_messages_are_pending():
    old = order("id")
    store = await leave_message(*declare(old, old(1)))
    assert await start(store, *declare(order("id", "coupon"))) == ["Order(id=1, coupon=0)"]


@pytest.mark.usefixtures("development")
async def test_declaration_accepts_one_change_and_no_other():
    store = await leave_message(*declare_sides(SIDES))
    with pytest.raises(HostRefusedError) as refusal:
        await start(store, *declare_sides(REORDERED))
    with pytest.raises(HostRefusedError):
        await start(store, *declare_sides(["CANCEL", *SIDES], read_remedy(refusal)))
    assert await start(store, *declare_sides(REORDERED, read_remedy(refusal))) == ["<Side.BUY: 2>"]


@pytest.mark.usefixtures("development")
@pytest.mark.parametrize("deletes", [False, True])
async def test_changed_result_is_refused_while_a_receipt_exists(deletes):
    book, _ = declare_sides(SIDES)
    async with ActorTestCluster([book]) as old:
        await old.client.actor(book, "main", idempotency_key="k").take(deletes=deletes)
    with pytest.raises(HostRefusedError, match=r"the result of `take`.*receipts have expired") as refusal:
        await start(old.store, *declare_sides(REORDERED))
    assert await start(old.store, *declare_sides(REORDERED, read_remedy(refusal))) == []


@pytest.mark.usefixtures("development")
async def test_changed_result_is_accepted_after_the_receipts_of_callers_have_gone():
    book, _ = declare_sides(SIDES)
    async with ActorTestCluster([book]) as old:
        await old.client.actor(book, "main", idempotency_key="k").take()
        await old.advance(300_000)
        await old.client.actor(book, "main").take()
    assert await start(old.store, *declare_sides(REORDERED)) == []
