"""Tests that host failures never leave an order in impl/examples/shop half completed."""

import asyncio
import functools
import sqlite3
from contextlib import closing, nullcontext
from datetime import timedelta
from itertools import count
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from click.testing import CliRunner

from callboard.host import Actor, ActorFailedError, Host, OutcomeUnknownError, SqliteStore, SyncRouter
from callboard.testing import ActorTestCluster, check_workload
from tests.examples.loading import load_example
from tests.support.replicas import memory_settings, run_replica


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """Load the shop example, with an empty database in a temporary directory."""
    monkeypatch.chdir(tmp_path)
    module = load_example("shop/shop.py")
    with closing(sqlite3.connect(module.DATABASE)) as database:
        database.execute(module.BOOKINGS)
    return module


@pytest.mark.slow
async def test_order_completes_after_crash_at_any_step(shop: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    reached, resume = asyncio.Event(), asyncio.Event()
    held: set[str] = set()

    def with_pause(actor: type[Actor], name: str) -> None:
        work = getattr(actor, name)

        @functools.wraps(work)
        async def method(*arguments: Any, **keywords: Any) -> Any:
            result = await work(*arguments, **keywords)
            if name in held:
                reached.set()
                await resume.wait()
            return result

        monkeypatch.setattr(actor, name, method)

    steps = ((shop.Stock, "reserve"), (shop.Account, "book"), (shop.Stock, "settle"))
    for actor, name in steps:
        with_pause(actor, name)
    actors = [shop.Account, shop.Stock, shop.Order]
    async with ActorTestCluster(actors=actors, hosts=3, store=SqliteStore(shop.DATABASE)) as cluster:
        stock, account = cluster.client.actor(shop.Stock, "tea"), cluster.client.actor(shop.Account, "alice")
        await stock.deliver(10, 250)
        assert await account.book("receipt", 2000)
        for number, (_, step) in enumerate(steps, 1):
            held.add(step)
            others = {cluster.owner(shop.Stock, "tea"), cluster.owner(shop.Account, "alice")}
            name = next(name for name in map(str, count(100 * number)) if cluster.owner(shop.Order, name) not in others)
            order = asyncio.ensure_future(cluster.client.actor(shop.Order, name).place("alice", "tea", 2))
            await reached.wait()
            if step == "settle":  # the order does not wait for this message
                assert await order == "paid"
            await cluster.kill(cluster.owner(shop.Order, name))
            held.clear()
            resume.set()
            if step != "settle":
                with pytest.raises(OutcomeUnknownError):
                    await order
            await cluster.add_host()
            await cluster.advance(5 * shop.RESUME_MS)  # the reminder must finish the order without a new call
            assert await stock.deliver(0, 250) == 10 - 2 * number
            assert await cluster.client.actor(shop.Order, name).place("alice", "tea", 2) == "paid"
            reached.clear()
            resume.clear()
        assert await cluster.client.actor(shop.Order, "last").place("alice", "tea", 3) == "refused"
        assert await cluster.client.actor(shop.Order, "receipt").place("alice", "tea", 3) == "refused"  # a deposit's id
        assert await stock.deliver(0, 250) == 4
    with closing(sqlite3.connect(shop.DATABASE)) as database:
        assert database.execute("SELECT sum(cents) FROM booking").fetchone() == (500,)


@pytest.mark.slow
async def test_shop_commands_work_without_an_event_loop(shop: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    async with run_replica(memory_settings()) as replica:
        cluster, actors = f"127.0.0.1:{replica.grpc_port}", [shop.Account, shop.Stock, shop.Order]
        with SyncRouter(cluster=cluster) as router:
            monkeypatch.setattr(shop, "router", router)

            async def command(*arguments: str) -> str:
                done = await asyncio.to_thread(CliRunner().invoke, shop.main, arguments, catch_exceptions=False)
                return done.output

            async with Host(listen="127.0.0.1:0", cluster=cluster, actors=actors, store=SqliteStore(shop.DATABASE)):
                assert await command("deliver", "tea", "10", "--cents=250") == "10 pieces\n"
                assert await command("deposit", "receipt-1", "alice", "1000") == ""
                for _ in range(2):
                    assert await command("buy", "order-1", "alice", "tea", "3") == "paid\n"
                assert await command("buy", "order-2", "alice", "tea", "3") == "refused\n"


async def test_late_calls_of_a_frozen_host_change_nothing(shop: ModuleType) -> None:
    async with ActorTestCluster(actors=[shop.Stock, shop.Account], store=SqliteStore(shop.DATABASE)) as cluster:
        stock, account = cluster.client.actor(shop.Stock, "tea"), cluster.client.actor(shop.Account, "alice")
        await stock.deliver(10, 100)
        assert not await account.book("order 1", -await stock.reserve("1", 3))
        await stock.settle("1", sold=False)
        assert await account.book("receipt", 1000)
        assert (await stock.reserve("1", 3), await account.book("order 1", -300)) == (None, False)


@pytest.mark.slow
@pytest.mark.parametrize("attempt_survives", [True, False])
async def test_an_order_that_outlasts_its_reservation_is_refunded(
    shop: ModuleType, monkeypatch: pytest.MonkeyPatch, attempt_survives: bool
) -> None:
    book = shop.Account.book

    @functools.wraps(book)
    async def book_slowly(self: Actor, receipt: str, cents: int) -> Any:
        result = await book(self, receipt, cents)
        if cents < 0:
            await asyncio.sleep(2)
            if not attempt_survives:
                raise ConnectionError
        return result

    monkeypatch.setattr(shop.Account, "book", book_slowly)
    monkeypatch.setattr(shop, "RESERVED_FOR", timedelta(seconds=1))
    async with ActorTestCluster([shop.Account, shop.Stock, shop.Order], store=SqliteStore(shop.DATABASE)) as cluster:
        stock, order = cluster.client.actor(shop.Stock, "tea"), cluster.client.actor(shop.Order, "1")
        await stock.deliver(10, 100)
        await cluster.client.actor(shop.Account, "alice").book("receipt", 1000)
        with nullcontext() if attempt_survives else pytest.raises(ActorFailedError):
            await order.place("alice", "tea", 3)
        await cluster.advance(2 * shop.RESUME_MS)
        assert (await order.place("alice", "tea", 3), await stock.deliver(0, 100)) == ("refused", 10)
    with closing(sqlite3.connect(shop.DATABASE)) as database:
        assert database.execute("SELECT sum(cents) FROM booking").fetchone() == (1000,)


async def test_only_an_unsettled_reservation_expires(shop: ModuleType) -> None:
    async with ActorTestCluster(actors=[shop.Stock]) as cluster:
        stock = cluster.client.actor(shop.Stock, "tea")
        await stock.deliver(10, 250)
        await stock.reserve("abandoned", 3)
        await stock.reserve("sold", 2)
        await stock.settle("sold", sold=True)
        await cluster.advance(599_000)
        assert await stock.deliver(0, 250) == 5
        await cluster.advance(2_000)
        assert await stock.deliver(0, 250) == 8


async def test_a_repeated_reservation_keeps_its_price(shop: ModuleType) -> None:
    async with ActorTestCluster(actors=[shop.Stock]) as cluster:
        stock = cluster.client.actor(shop.Stock, "tea")
        await stock.deliver(10, 250)
        assert await stock.reserve("order", 3) == 750
        await stock.deliver(5, 300)
        assert await stock.reserve("order", 3) == 750


@pytest.mark.slow
@pytest.mark.parametrize("names", [("", "tea"), ("a" * 10_000, "tea"), ("alice", "")])
async def test_an_order_with_an_impossible_name_changes_nothing(shop: ModuleType, names: tuple[str, str]) -> None:
    async with ActorTestCluster([shop.Account, shop.Stock, shop.Order], store=SqliteStore(shop.DATABASE)) as cluster:
        stock, order = cluster.client.actor(shop.Stock, "tea"), cluster.client.actor(shop.Order, "1")
        await stock.deliver(10, 0)
        with pytest.raises(ActorFailedError, match="BadCallError"):
            await order.place(*names, 3)
        assert await stock.deliver(0, 0) == 10
        assert await order.place("alice", "tea", 3) == "paid"


@pytest.mark.slow
async def test_the_shop_accounts_for_everything_under_all_faults(shop: ModuleType) -> None:
    orders = load_example("shop/shop_faults.py").Orders
    assert await check_workload(orders, seed=1, store=SqliteStore(shop.DATABASE))
