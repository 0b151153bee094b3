"""Raw state loses and doubles nothing."""

import asyncio

import pytest

from callboard.host import Actor, ActorFailedError, ActorKey, Commit, MemoryStore, method, persistent
from callboard.host.actor.state import Persistent
from callboard.host.serialization.declaration import pack_raw
from callboard.testing import ActorTestCluster

pytestmark = pytest.mark.virtual_time

KEY = ActorKey("default", "Vault", "a")
ATTRIBUTE = Persistent(bytes, 1, None).encode(b"typed")
STORED_AS_THEY_ARE = [
    b"",
    b"text",
    b"\xc1",
    b"\xc1 nonce",
    b"\xc1\x92\x01\xc4\x09cut",
    b"\xc1\x93\x01",
    b"\xc1\x92\x00\x00",
]
VALUES = [*STORED_AS_THEY_ARE, ATTRIBUTE, pack_raw(ATTRIBUTE)]


class Vault(Actor):
    @method
    async def put(self, value: bytes) -> None:
        await self.context.load_bytes()
        await self.context.save_bytes(value)

    @method
    async def get(self) -> bytes | None:
        return await self.context.load_bytes()


class TypedVault(Actor):
    type_name = "Vault"
    data = persistent(bytes)

    @method
    async def get(self) -> bytes:
        return self.data

    @method
    async def append(self, value: bytes, fails: bool) -> None:
        self.data += value
        if fails:
            raise ValueError


class HexVault(Actor):
    type_name = "Vault"
    text = persistent(str, upgrade=lambda _, stored: stored.hex())

    @method
    async def get(self) -> str:
        return self.text


async def save(value: bytes) -> MemoryStore:
    store = MemoryStore()
    async with ActorTestCluster([Vault], store=store) as cluster:
        vault = cluster.client.actor(Vault, "a")
        await vault.put(value)
        assert await vault.get() == value
    return store


@pytest.mark.parametrize("value", STORED_AS_THEY_ARE)
async def test_value_of_an_earlier_release_is_read(value: bytes) -> None:
    store = MemoryStore()
    await store.commit(Commit(KEY, value, expected_version=0, fence=0))
    async with ActorTestCluster([Vault], store=store) as cluster:
        assert await cluster.client.actor(Vault, "a").get() == value


@pytest.mark.parametrize("value", VALUES)
async def test_persistent_bytes_opens_raw_state_and_rewrites_it_only_for_a_change(value: bytes) -> None:
    store = await save(value)
    before = await store.load(KEY, 0)
    async with ActorTestCluster([TypedVault], store=store) as cluster:
        vault = cluster.client.actor(TypedVault, "a")
        with pytest.raises(ActorFailedError):
            await vault.append(b"undone", True)
        assert await vault.get() == value
        assert await store.load(KEY, 0) == before
        await vault.append(b"!", False)
    async with ActorTestCluster([TypedVault], store=store) as cluster:
        assert await cluster.client.actor(TypedVault, "a").get() == value + b"!"


@pytest.mark.parametrize("value", VALUES)
async def test_upgrade_gets_the_saved_bytes(value: bytes) -> None:
    async with ActorTestCluster([HexVault], store=await save(value)) as cluster:
        assert await cluster.client.actor(HexVault, "a").get() == value.hex()


class Wallet(Actor):
    async def on_activate(self) -> None:
        self.cents = int(await self.context.load_bytes() or 0)
        self.calls = 0

    @method
    async def add(self, cents: int, wait_s: int = 0) -> int:
        await asyncio.sleep(wait_s)
        self.cents += cents
        if self.cents < 0:
            raise ValueError("insufficient funds")
        await self.context.save_bytes(b"%d" % self.cents)
        return self.cents

    @method(interleave=True)
    async def add_beside(self, cents: int, wait_s: int = 0) -> int:
        return await self.add(cents, wait_s)

    @method(interleave=True)
    async def poll(self) -> None:
        await asyncio.Event().wait()

    @method(read_only=True)
    async def count_calls(self, fails: bool = False) -> int:
        self.calls += 1
        if fails:
            raise LookupError
        return self.calls


@pytest.mark.parametrize("name", ["add", "add_beside"])
@pytest.mark.parametrize("before", [0, 10])
async def test_failed_method_leaves_nothing_for_the_next(name: str, before: int) -> None:
    async with ActorTestCluster([Wallet]) as cluster:
        wallet = cluster.client.actor(Wallet, "a")
        if before:
            await wallet.add(before)
        with pytest.raises(ActorFailedError, match="insufficient"):
            await getattr(wallet, name)(-50)
        assert await wallet.add(100) == before + 100


async def test_overlapping_method_cannot_save_what_a_failed_one_has_left() -> None:
    async with ActorTestCluster([Wallet]) as cluster:
        wallet = cluster.client.actor(Wallet, "a")
        adding = asyncio.ensure_future(wallet.add_beside(100, 1))
        await cluster.advance(500)
        with pytest.raises(ActorFailedError, match="insufficient"):
            await wallet.add(-50)
        with pytest.raises(ActorFailedError, match="only its next activation"):
            await adding
        assert await wallet.add(1) == 1


async def test_failed_read_and_abandoned_poll_keep_the_activation() -> None:
    async with ActorTestCluster([Wallet]) as cluster:
        wallet = cluster.client.actor(Wallet, "a")
        with pytest.raises(ActorFailedError):
            await wallet.count_calls(True)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(wallet.poll(), 1)
        await cluster.advance(100)
        assert await wallet.count_calls() == 2
