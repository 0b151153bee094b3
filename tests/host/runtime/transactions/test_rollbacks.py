"""A rollback never leaves a stale object in use, and ends the activation only if it would."""

import asyncio
import threading
from collections.abc import AsyncGenerator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar
from weakref import WeakValueDictionary

import pytest

from callboard.host import (
    Actor,
    ActorFailedError,
    CallError,
    Commit,
    MemoryStore,
    MessageLimitError,
    StoreError,
    method,
    persistent,
)
from callboard.testing import ActorTestCluster

pytestmark = pytest.mark.virtual_time


@dataclass
class Article:
    sku: str
    count: int = 0


@dataclass
class Shelf:
    articles: list[Article] = field(default_factory=lambda: [Article("tea")])
    label: Path = Path("a/b")


class Inventory:
    """Domain logic that knows nothing about actors."""

    def __init__(self, shelf: Shelf) -> None:
        self.by_sku = {article.sku: article for article in shelf.articles}


class Stock(Actor):
    sends_messages = True
    shelf = persistent(Shelf)
    activations: ClassVar[int] = 0
    keep: ClassVar[Callable[[Any], Callable[[], Article]]]
    """Returns how the activation finds its tea."""

    async def on_activate(self) -> None:
        Stock.activations += 1
        self.find_tea = Stock.keep(self)

    @method
    async def add(self, count: int, sends: str = "") -> int:
        article = self.find_tea()
        if not count:
            raise ValueError("nothing to add")
        article.count += count
        if article.count < 0:
            raise ValueError("sold out")
        if sends:
            await self.context.send(Stock, "other").receive()
        if sends == "and saves":
            with suppress(StoreError):
                await self.context.save_state()
        return article.count

    @method
    async def receive(self) -> None: ...

    @method
    async def stock_and_fail(self, article: Article) -> None:
        shelf = self.shelf
        shelf.articles.append(article)
        inventory, fresh = Inventory(shelf), [each for each in shelf.articles if each is not article]
        await asyncio.sleep(0.1)
        try:
            inventory.by_sku["coffee"].count += 1
        except KeyError as error:
            raise ValueError(fresh) from error

    @method
    async def add_each(self) -> AsyncGenerator[Article]:
        for article in self.shelf.articles:
            article.count += 1
            await self.context.send(Stock, "other").receive()
            yield article


def keep_nothing(actor: Any) -> Callable[[], Article]:
    actor.label, actor.cache = actor.shelf.label, {"unrelated": [1]}
    return lambda: actor.shelf.articles[0]


def keep_in_attribute(actor: Any) -> Callable[[], Article]:
    actor.inventory = Inventory(actor.shelf)
    return lambda: actor.inventory.by_sku["tea"]


def keep_in_closure(actor: Any) -> Callable[[], Article]:
    tea = actor.shelf.articles[0]
    return lambda: tea


def keep_among_many(actor: Any) -> Callable[[], Article]:
    actor.many = [[number] for number in range(20_000)] + [[actor.shelf.articles[0]]]
    return lambda: actor.many[-1][0]


def keep_in_global(actor: Any) -> Callable[[], Article]:
    GLOBAL[:] = actor.shelf.articles
    return lambda: GLOBAL[0]


def keep_weakly(actor: Any) -> Callable[[], Article]:
    by_sku = WeakValueDictionary(tea=actor.shelf.articles[0])
    return lambda: by_sku["tea"]


GLOBAL: list[Article] = []
KEEPERS = [keep_in_attribute, keep_in_closure, keep_among_many, keep_in_global, keep_weakly]


class FullStore(MemoryStore):
    async def commit(self, commit: Commit) -> int:
        if commit.messages:
            raise MessageLimitError("too many")
        return await super().commit(commit)


def start(keep: Callable[[Any], Callable[[], Article]]) -> ActorTestCluster:
    Stock.keep, Stock.activations = keep, 0
    return ActorTestCluster([Stock], hosts=2, store=FullStore())


@pytest.mark.slow
@pytest.mark.parametrize("failure", [(-9, ""), (5, "at the limit")], ids=["raises", "is rejected"])
@pytest.mark.parametrize("keep", KEEPERS)
async def test_write_through_a_kept_reference_is_stored_after_a_rollback(
    keep: Any, failure: tuple[int, str], caplog: pytest.LogCaptureFixture
) -> None:
    async with start(keep) as cluster:
        stock = cluster.client.actor(Stock, "a")
        await stock.add(1)
        with pytest.raises(ActorFailedError):
            await stock.add(*failure)
        assert (await stock.add(100), Stock.activations) == (101, 2)
        await cluster.move(Stock, "a")
        assert await stock.add(1) == 102
    assert caplog.text.count("a rollback has replaced objects that are still in use") == 1


async def test_objects_stay_if_the_failed_method_has_changed_nothing() -> None:
    async with start(keep_in_attribute) as cluster:
        stock = cluster.client.actor(Stock, "a")
        with pytest.raises(ActorFailedError, match="nothing to add"):
            await stock.add(0)
        assert (await stock.add(100), Stock.activations) == (100, 1)
        await cluster.move(Stock, "a")
        assert await stock.add(1) == 101


@pytest.mark.slow
@pytest.mark.parametrize(
    "fail",
    [
        pytest.param(lambda stock: stock.add(-9), id="change, then raise"),
        pytest.param(lambda stock: stock.add(5, "at the limit"), id="rejected"),
        pytest.param(lambda stock: stock.add(5, "and saves"), id="catches a rejection"),
        pytest.param(lambda stock: anext(stock.add_each()), id="rejected result"),
        pytest.param(lambda stock: stock.stock_and_fail(Article("milk")), id="variables and arguments"),
    ],
)
async def test_activation_stays_if_only_the_failed_method_has_used_the_objects(fail: Any) -> None:
    async with start(keep_nothing) as cluster:
        stock = cluster.client.actor(Stock, "a")
        for count in (1, 2, 3):
            assert await stock.add(1) == count
            with pytest.raises(ActorFailedError):
                await fail(stock)
    assert Stock.activations == 1


async def test_activation_stays_after_a_timeout() -> None:
    async with start(keep_nothing) as cluster:
        await cluster.client.actor(Stock, "a").add(1)
        with pytest.raises(CallError):
            await cluster.client.actor(Stock, "a", timeout_ms=80).stock_and_fail(Article("milk"))
        assert (await cluster.client.actor(Stock, "a").add(1), Stock.activations) == (2, 1)


@dataclass
class Usage:
    seconds: int = 0
    billed: int = 0


class Meter(Actor):
    usage = persistent(Usage)

    @method
    async def start(self) -> None:
        self.context.start_task(self.measure())

    async def measure(self) -> None:
        for _ in range(60):
            await asyncio.sleep(1)
            await self.context.actor(Meter, "a").add_second()

    @method
    async def add_second(self) -> Usage:
        self.usage.seconds += 1
        return self.usage

    @method
    async def bill(self, seconds: int) -> None:
        self.usage.billed += seconds
        raise ValueError("invalid request")

    @method
    async def read(self) -> Usage:
        return self.usage


@pytest.mark.slow
@pytest.mark.parametrize("billed", [0, 5])
async def test_failed_call_neither_undoes_nor_stops_a_task_that_calls_its_actor(billed: int) -> None:
    async with ActorTestCluster([Meter]) as cluster:
        meter = cluster.client.actor(Meter, "a")
        await meter.start()
        await cluster.advance(50_500)
        with pytest.raises(ActorFailedError):
            await meter.bill(billed)
        await cluster.advance(20_000)
        assert await meter.read() == Usage(seconds=60, billed=0)


async def test_thread_of_a_cancelled_method_does_not_write_into_a_later_one() -> None:
    started, proceed, done, pool = asyncio.Event(), threading.Event(), threading.Event(), ThreadPoolExecutor(1)

    def bill(usage: Usage) -> None:
        proceed.wait(60)
        usage.billed += 1
        done.set()

    class Threaded(Meter):
        @method
        async def bill_in_thread(self) -> None:
            started.set()
            await asyncio.wrap_future(pool.submit(bill, self.usage))  # virtual time would wait for `to_thread`

        @method
        async def add_beside_thread(self) -> Usage:
            proceed.set()
            await asyncio.to_thread(done.wait, 60)
            return await self.add_second()

    async with ActorTestCluster([Threaded]) as cluster:
        meter = cluster.client.actor(Threaded, "a")
        billing = asyncio.ensure_future(meter.bill_in_thread())
        await started.wait()
        billing.cancel()
        assert await meter.add_beside_thread() == Usage(seconds=1, billed=0)
    pool.shutdown()
