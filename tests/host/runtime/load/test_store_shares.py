"""Tests that methods share a saturated store by time, however often their running turns use it."""

import asyncio
import math
import random
from collections import Counter, defaultdict
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest

from callboard.host import Actor, BusyError, Commit, MemoryStore, entries, method, persistent
from callboard.host.stores.base import ActorKey
from callboard.host.stores.entries import EntryRange
from callboard.testing import ActorTestCluster

pytestmark = pytest.mark.virtual_time

PAGE = 20


class Room(Actor):
    length = persistent(int)
    history = entries("history", int, str)
    start: asyncio.Event

    @method
    async def say(self) -> None:
        self.length += 1
        await self.history.put(self.length, "text")

    @method
    async def bump(self) -> None:
        self.length += 1

    @method
    async def get(self) -> None:
        await self.history.get(1)

    @method
    async def scan(self) -> None:
        await self.history.scan(limit=PAGE)

    @method
    async def search(self) -> None:
        await self.start.wait()
        while True:
            await self.history.get(1)

    @method
    async def search_in_timer(self) -> None:
        self.context.start_timer("search", self.search, due_ms=0)

    @method
    async def search_in_task(self) -> None:
        self.context.start_task(self.search())

    @method(interleave=True)
    async def export(self) -> AsyncIterator[None]:
        await self.start.wait()
        while True:
            await self.history.get(1)
            yield None

    @method
    async def generate(self) -> AsyncIterator[None]:
        await self.start.wait()
        while True:
            self.length += 1
            yield None


class PooledStore(MemoryStore):
    """Serves in order, on `connections` connections: 50 commits or gets per second, or a tenth as many scans."""

    def __init__(self, connections: int = 1) -> None:
        super().__init__()
        self.access_s = 0.0
        self.busy_s = defaultdict[str, float](float)
        self.pool = asyncio.Semaphore(connections)
        self._connections = connections
        self._random = random.Random(1)

    def slow_down(self) -> None:
        self.access_s = 0.02 * self._connections

    async def serve(self, kind: str) -> None:
        if self.access_s:
            took_s = self.access_s * (10 if kind == "scan" else 1) * self._random.uniform(0.8, 1.2)
            async with self.pool:
                await asyncio.sleep(took_s)
            self.busy_s[kind] += took_s / self._connections

    async def commit(self, commit: Commit) -> int:
        await self.serve("commit")
        return await super().commit(commit)

    async def read_entries(self, key: ActorKey, version: int, wanted: EntryRange) -> dict[bytes, bytes]:
        await self.serve("scan" if wanted.limit >= PAGE else "get")
        return await super().read_entries(key, version, wanted)


async def open_rooms(cluster: ActorTestCluster, prefix: str, count: int, timeout_ms: int = 10_000) -> list[Room]:
    rooms = [cluster.client.actor(Room, f"{prefix} {each}", timeout_ms=timeout_ms) for each in range(count)]
    for room in rooms:
        await room.say()
    return rooms


async def offer(rooms: list[Room], name: str, rate: float, seconds: int) -> float:
    """Call a method at a steady rate, and return the share that was served. Errors other than BusyError are raised."""
    served = 0

    async def call(room: Room) -> None:
        nonlocal served
        with suppress(BusyError):
            await getattr(room, name)()
            served += 1

    calls = math.ceil(rate * seconds)
    async with asyncio.TaskGroup() as tasks:
        for number in range(calls):
            tasks.create_task(call(rooms[number % len(rooms)]))
            await asyncio.sleep(1 / rate)
    return served / calls


@pytest.mark.parametrize(
    ("busy", "count", "other", "timeout_ms"),
    [
        ("export", 40, "get", 10_000),
        ("export", 40, "get", 1_000),
        ("export", 40, "bump", 10_000),
        ("generate", 40, "bump", 10_000),
        ("search", 40, "get", 10_000),
        ("search_in_timer", 150, "get", 10_000),
        ("search_in_task", 150, "get", 10_000),
    ],
)
@pytest.mark.slow
async def test_running_turns_leave_other_methods_their_share(
    busy: str, count: int, other: str, timeout_ms: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def follow(room: Room) -> None:
        if busy.startswith("search"):
            await getattr(room, busy)()
            await asyncio.Event().wait()
        async for _ in getattr(room, busy)():
            items[id(room)] += 1

    store, items = PooledStore(), Counter[int]()
    monkeypatch.setattr(Room, "start", asyncio.Event(), raising=False)
    async with ActorTestCluster([Room], store=store, slot_bits=4) as cluster:
        rooms = await open_rooms(cluster, "busy", count, timeout_ms=600_000)
        others = await open_rooms(cluster, "other", 100, timeout_ms)
        turns = [asyncio.ensure_future(follow(room)) for room in rooms]
        await cluster.advance(1000)
        store.slow_down()
        Room.start.set()
        await cluster.advance(count * 100)  # until each turn has made more than ACCESSES_MAX accesses
        if timeout_ms < 10_000:  # these calls are rejected until the store's backlog has shrunk
            await offer(others, other, 20, 3)
        store.busy_s.clear()
        items.clear()
        began_s = asyncio.get_running_loop().time()
        served = await offer(others, other, 20, 10)
        utilization = sum(store.busy_s.values()) / (asyncio.get_running_loop().time() - began_s)
        assert not any(each.done() for each in turns)
        for each in turns:
            each.cancel()
        await asyncio.gather(*turns, return_exceptions=True)
        store.access_s = 0
    assert served == 1, "these calls need only 40% of the store"
    assert utilization > 0.95
    assert busy.startswith("search") or len(items) == count, "a stream has starved"


@pytest.mark.parametrize(("connections", "gets"), [(1, 20), (4, 50)])
@pytest.mark.slow
async def test_gets_and_scans_share_the_store_by_time(connections: int, gets: int) -> None:
    store = PooledStore(connections)
    async with ActorTestCluster([Room], store=store, slot_bits=4) as cluster:
        first, second = await open_rooms(cluster, "get", 100), await open_rooms(cluster, "scan", 100)
        store.slow_down()
        loads = asyncio.gather(offer(first, "get", gets, 30), offer(second, "scan", 10, 30))
        await cluster.advance(15_000)
        store.busy_s.clear()
        await cluster.advance(15_000)
        busy_s = store.busy_s.copy()
        await loads
    assert 0.35 < busy_s["get"] / 15 < 0.6
    assert sum(busy_s.values()) > 0.95 * 15
