"""Tests the typed scans of stored state and entries."""

from dataclasses import dataclass
from typing import Generic, TypeVar

import pytest

from callboard.host import (
    Actor,
    MemoryStore,
    Policy,
    PostgresStore,
    SqliteStore,
    StateError,
    StoreError,
    entries,
    method,
    persistent,
    scan_entries,
    scan_state,
)
from callboard.host.stores.base import ActorKey, ActorQuery, Commit
from callboard.host.stores.entries import EntryKeys
from callboard.host.stores.scan import PAGE_BYTES, EntryQuery, scan_map, scan_states
from callboard.testing import ActorTestCluster

T = TypeVar("T")
PAGE_SIZE = 4


@pytest.fixture(autouse=True)
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("callboard.host.stores.scan.PAGE_SIZE", PAGE_SIZE)


@pytest.fixture(params=["memory", pytest.param("sqlite", marks=pytest.mark.slow), "postgres"])
def store(request, tmp_path):
    if request.param == "postgres":
        return PostgresStore(request.getfixturevalue("database_server").new_database())
    return SqliteStore(tmp_path / "state.db") if request.param == "sqlite" else MemoryStore()


@dataclass
class Balance:
    cents: int = 0


class Wallet(Actor):
    balance = persistent(Balance)
    payments = entries("payments", int, Balance)
    notes = entries("notes", str, str)

    @method
    async def pay(self, amounts: list[int]) -> None:
        for cents in amounts:
            self.balance.cents += cents
            await self.payments.put(cents, Balance(cents))
        await self.notes.put("last", "paid")

    @method
    async def close(self) -> None:
        await self.context.delete()


class Savings(Wallet):
    pass


async def collect(scan):
    return [each async for each in scan]


async def test_a_scan_returns_all_pages_of_one_class_and_activates_nothing(store) -> None:
    ids, amounts = [f"w{number:02}" for number in range(PAGE_SIZE + 2)], range(-1, 2 * PAGE_SIZE - 1)
    async with ActorTestCluster([Wallet, Savings], store=store) as cluster:
        for name in (*ids, "closed"):
            await cluster.client.actor(Wallet, name).pay([int(name[1:]) if name in ids else 1])
        await cluster.client.actor(Wallet, "closed").close()
        await cluster.client.actor(Savings, "s").pay(list(amounts))
    async with ActorTestCluster([Wallet, Savings], store=store) as cluster:
        found = await collect(scan_state(store, "default", Wallet, Wallet.balance))
        assert found == [(name, Balance(number)) for number, name in enumerate(ids)]
        assert await collect(scan_state(store, "default", Wallet, Wallet.balance, after=ids[-2])) == found[-1:]
        with pytest.raises(StoreError, match=r"no host has used store .+ for namespace 'other'"):
            await collect(scan_state(store, "other", Wallet, Wallet.balance))
        payments = await collect(scan_entries(store, "default", Savings, Savings.payments))
        assert payments == [("s", cents, Balance(cents)) for cents in amounts]
        assert cluster.activations() == {"host-1": 0}


async def test_a_scan_of_entries_continues_after_a_commit() -> None:
    async with ActorTestCluster([Wallet]) as cluster:
        wallet, keys = cluster.client.actor(Wallet, "w"), []
        await wallet.pay(list(range(PAGE_SIZE + 1)))
        async for _, key, _ in scan_entries(cluster.store, "default", Wallet, Wallet.payments):
            keys.append(key)
            await wallet.pay([100])
        assert keys == [*range(PAGE_SIZE + 1), 100]


async def test_pages_of_entries_span_actors_and_skip_other_maps(store) -> None:
    counts = [1, 0, 2 * PAGE_SIZE + 1, 2, *[0] * PAGE_SIZE, PAGE_SIZE, 1, 0, 3]
    async with ActorTestCluster([Wallet], store=store) as cluster:
        for number, count in enumerate(counts):
            await cluster.client.actor(Wallet, f"w{number:02}").pay(list(range(count)))
        expected = [(f"w{number:02}", key, Balance(key)) for number, count in enumerate(counts) for key in range(count)]
        assert await collect(scan_entries(store, "default", Wallet, Wallet.payments)) == expected
        assert await collect(scan_entries(store, "default", Wallet, Wallet.payments, after="w09")) == expected[-3:]


@pytest.mark.slow
async def test_large_values_end_a_page_but_not_the_scan(store) -> None:
    keys, ids, value = EntryKeys("map", int), "abcde", bytes(PAGE_BYTES // 2)
    await store.open()
    try:
        for each in ids:
            key = ActorKey("shop", "Cart", each)
            await store.commit(Commit(key, value, expected_version=0, fence=0, entries=((keys.encode(1), value),)))
        states = await store.list_states(ActorQuery("shop", "Cart"))
        rows = await store.list_entries(EntryQuery("shop", "Cart", [*ids], keys.first, keys.end, keys.first, 100))
        assert [row[0] for row in states] == [row[0] for row in rows] == ["a", "b"]
        assert [row[0] async for row in scan_states(store, "shop", "Cart")] == [*ids]
        assert [row[0] async for page in scan_map(store, "shop", "Cart", keys) for row in page] == [*ids]
    finally:
        await store.close()


async def test_a_custom_store_without_scans_is_told_what_it_lacks(monkeypatch) -> None:
    monkeypatch.delattr(MemoryStore, "list_states")
    with pytest.raises(TypeError, match="cannot be scanned without list_states and list_entries"):
        await collect(scan_state(MemoryStore(), "default", Wallet, Wallet.balance))


async def test_a_scan_upgrades_values_and_rejects_a_renamed_field() -> None:
    @dataclass
    class Renamed:
        amount: int = 0

    class Careless(Actor):
        type_name = "Wallet"
        balance = persistent(Renamed)

    class Upgraded(Actor):
        type_name = "Wallet"
        cents = persistent(int, version=2, upgrade=lambda _, old: old["cents"])

    async with ActorTestCluster([Wallet]) as cluster:
        await cluster.client.actor(Wallet, "w").pay([7])
    assert await collect(scan_state(cluster.store, "default", Upgraded, Upgraded.cents)) == [("w", 7)]
    with pytest.raises(StateError, match=r"default/Wallet/w has stored does not fit Careless\.balance"):
        await collect(scan_state(cluster.store, "default", Careless, Careless.balance))


class Box(Actor, Generic[T]):
    content = persistent(T)


class BalanceBox(Box[Balance]):
    @method
    async def fill(self) -> None:
        self.content.cents = 3


async def test_a_scan_uses_the_types_of_a_generic_actor() -> None:
    async with ActorTestCluster([BalanceBox]) as cluster:
        await cluster.client.actor(BalanceBox, "b").fill()
    assert await collect(scan_state(cluster.store, "default", BalanceBox, BalanceBox.content)) == [("b", Balance(3))]


@pytest.mark.parametrize(
    ("scan", "attribute", "message"),
    [
        (scan_state, "balance", "'balance' is not the persistent attribute of Wallet: pass Wallet.balance"),
        (scan_state, Box.content, "Box.content is not the persistent attribute"),
        (scan_entries, Wallet.balance, "pass Wallet.notes or Wallet.payments"),
    ],
)
async def test_a_scan_rejects_another_attribute(scan, attribute, message) -> None:
    with pytest.raises(TypeError, match=message):
        await collect(scan(MemoryStore(), "default", Wallet, attribute))


@pytest.mark.parametrize("namespace", [None, ""])
async def test_a_scan_of_an_invalid_namespace_is_not_empty_but_fails(namespace) -> None:
    with pytest.raises(StoreError, match=f"namespace {namespace!r} is "):
        await collect(scan_state(MemoryStore(), namespace, Wallet, Wallet.balance))


@pytest.mark.parametrize("policy", [Policy.EXCLUSIVE, Policy.EVENTUAL])
async def test_only_a_namespace_that_hosts_have_used_can_be_empty(policy: Policy) -> None:
    async with ActorTestCluster([Wallet], policy=policy) as cluster:
        assert await collect(scan_entries(cluster.store, "default", Wallet, Wallet.payments)) == []
        with pytest.raises(StoreError, match="no host has used store MemoryStore for namespace 'other'"):
            await collect(scan_entries(cluster.store, "other", Wallet, Wallet.payments))


async def test_a_scan_continues_after_an_unreadable_value_and_skips_nothing_else() -> None:
    @dataclass
    class Even:
        cents: int = 0

        def __post_init__(self) -> None:
            if self.cents % 2:
                raise ValueError("odd")

    class Strict(Actor):
        type_name = "Wallet"
        balance = persistent(Even)
        payments = entries("payments", int, Even)

    async with ActorTestCluster([Wallet]) as cluster:
        for actor_id, amounts in {"a": [2], "b": [1, 4, 5, 7], "c": [6]}.items():
            await cluster.client.actor(Wallet, actor_id).pay(amounts)
    for scan, attribute, part in ((scan_state, Strict.balance, "b has"), (scan_entries, Strict.payments, "b, key 1,")):
        found = []

        async def read(after: str, scan=scan, attribute=attribute, found=found) -> None:
            async for *_, value in scan(cluster.store, "default", Strict, attribute, after=after):
                found.append(value.cents)

        with pytest.raises(StateError, match=f"Wallet/{part}") as caught:
            await read("")
        await read(caught.value.actor_id)
        assert found == ([2, 6] if scan is scan_state else [2, 4, 6])
