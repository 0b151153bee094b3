"""Tests the guide's advice on retries and on the order of a deploy."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from types import ModuleType

import pytest

from callboard.host import ActorQuery
from callboard.testing import ActorTestCluster, run
from callboard.testing.cluster import NAMESPACE
from harness.benchmarks.deploy_order import ORDERS, measure
from harness.tools.docs import GUIDE, extract_blocks

RECIPE = "\n".join(extract_blocks(GUIDE / "retries.md"))
Load = Callable[[str], ModuleType]


@pytest.fixture
def load(monkeypatch: pytest.MonkeyPatch) -> Load:
    def load(source: str) -> ModuleType:
        module = ModuleType("account")
        del module.__spec__  # otherwise Python 3.15 warns of its missing loader in each traceback
        monkeypatch.setitem(sys.modules, "account", module)
        exec(source, vars(module))  # noqa: S102
        return module

    return load


@pytest.mark.slow
async def test_deposit_counts_once_whenever_the_host_crashes(load: Load) -> None:
    recipe, reached = load(RECIPE), set()
    for crash_ms in (0, 5, 500, 1015, 1500):
        store = recipe.SlowStore()
        async with ActorTestCluster([recipe.Account], hosts=2, store=store, latency_ms=(10, 10)) as cluster:
            alice = cluster.client.actor(recipe.Account, "alice")
            call = asyncio.create_task(recipe.deposit(alice, "a", 500))
            await cluster.advance(crash_ms)
            reached.add((bool(await store.list_actors(ActorQuery(NAMESPACE, "Account"))), call.done()))
            await cluster.kill(cluster.owner(recipe.Account, "alice"))
            assert await call == 500
            assert await recipe.deposit(alice, "b", 1) == 501
            assert await recipe.deposit(alice, "a", 500) == 500
    assert reached == {(False, False), (True, False), (True, True)}, "before the commit, before the reply, and after"


@pytest.mark.slow
async def test_deposit_counts_twice_without_the_check(load: Load) -> None:
    broken = RECIPE.replace("if request_id in ledger.receipts", "if False")
    await load(broken.replace("== 500", "== 1000").replace("== 501", "== 1001")).test_deposit_counts_once()


async def test_definite_error_does_not_hide_an_earlier_commit(load: Load) -> None:
    recipe = load(RECIPE)
    store = recipe.SlowStore()
    async with ActorTestCluster([recipe.Account], hosts=1, store=store) as cluster:
        alice = cluster.client.actor(recipe.Account, "alice")
        call = asyncio.create_task(recipe.deposit(alice, "a", 500))
        await cluster.until(lambda: store.has_committed)
        await cluster.kill("host-1")
        with pytest.raises(recipe.UnconfirmedError) as caught:
            await call
        assert caught.value.__cause__.definite
        await cluster.add_host()
        assert await recipe.deposit(alice, "b", 1) == 501
        assert await recipe.deposit(alice, "a", 500) == 500


@pytest.mark.slow
async def test_receipts_expire(load: Load) -> None:
    recipe = load(RECIPE)
    async with ActorTestCluster([recipe.Account]) as cluster:
        alice = cluster.client.actor(recipe.Account, "alice")
        await alice.deposit("a", 1)
        for minutes, result in ((59, 1), (2, 2)):
            await cluster.advance(minutes * 60_000)
            await alice.deposit(f"after {minutes}", 0)
            assert await alice.deposit("a", 1) == result


@pytest.mark.slow
def test_recommended_deploy_order_moves_keys_less() -> None:
    usual, *_, recommended = ORDERS.values()
    assert run(measure(recommended, hosts=4, keys=40)) < run(measure(usual, hosts=4, keys=40))
