"""Tests which actors a host evicts when memory is short, and what an idle actor keeps."""

import asyncio
import gc
import logging
import resource
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from datetime import timedelta
from typing import ClassVar
from weakref import WeakSet

import pytest

from callboard.host import Actor, ActorKey, Commit, DeactivationReason, MemoryStore, OwnedKey, method, owned, persistent
from callboard.host.runtime.activations import collector, evictor, table
from callboard.host.runtime.isolation.readers import SPARE_S
from callboard.testing import ActorTestCluster
from callboard.testing import cluster as cluster_module
from callboard.util.memory import MemoryUsage, read_resource_limits
from harness.cluster.processes import REPOSITORY

LIMIT = 10 * evictor.ACTIVATION_BYTES
"""Small enough that a shortage leaves room for only one actor."""
MB = 1 << 20


@dataclass
class Neighbor:
    used: int = 0

    def read(self) -> list[MemoryUsage]:
        return [MemoryUsage("pod", LIMIT, self.used, 0)]

    async def take(self, cluster: ActorTestCluster, actors: int) -> None:
        """Take the memory of this many actors, beyond the threshold. No call follows that could make a host check."""
        self.used = max(self.used, LIMIT * 8 // 10) + actors * evictor.ACTIVATION_BYTES
        for _ in range(3):
            await cluster.advance(1000)


@pytest.fixture
def neighbor(monkeypatch: pytest.MonkeyPatch) -> Neighbor:
    neighbor = Neighbor()
    monkeypatch.setattr(cluster_module, "read_resource_limits", neighbor.read)
    Plain.ended.clear()
    return neighbor


class Plain(Actor):
    ended: ClassVar[list[str]] = []

    @method
    async def touch(self) -> None: ...

    @method
    async def save(self) -> None:
        await self.context.save_bytes(b"raw")

    async def on_deactivate(self, reason: DeactivationReason) -> None:
        if reason is DeactivationReason.IDLE:
            self.ended.append(self.context.actor_id)


class Stored(Plain):
    text = persistent(str)

    @method
    async def write(self, size: int) -> None:
        self.text = "x" * size

    @method
    async def start_timer(self) -> None:
        self.context.start_timer("tick", self.touch, due_ms=700, period_ms=700)

    @method
    async def write_later(self) -> None:
        self.context.start_timer("write", lambda: self.write(1000), due_ms=5000)

    @method
    async def start_task(self) -> None:
        self.context.start_task(asyncio.Event().wait())

    @method(interleave=True)
    async def watch(self) -> AsyncIterator[str]:
        while True:
            yield self.text
            await self.context.wait_for_change()


async def test_least_recently_used_actors_go_first_and_are_counted(neighbor: Neighbor) -> None:
    async with ActorTestCluster([Stored], hosts=1) as cluster:
        for name in "abcdeab":
            await cluster.client.actor(Stored, name).touch()
        await neighbor.take(cluster, 2)
        await neighbor.take(cluster, 0)
        assert Plain.ended == ["c", "d"]
        (ended,) = (each for each in cluster.hosts["host-1"].metrics.collect() if "deactivations" in each.name)
        assert [(each.labels, each.value) for each in ended.samples] == [({"reason": "memory"}, 2)]


async def test_actors_with_timers_or_without_stored_state_go_last(neighbor: Neighbor) -> None:
    async with ActorTestCluster([Plain, Stored], hosts=1) as cluster:
        await cluster.client.actor(Plain, "unstored").touch()
        await cluster.client.actor(Stored, "timer").start_timer()
        await cluster.client.actor(Plain, "raw").save()
        await cluster.client.actor(Stored, "stored").touch()
        await cluster.client.actor(Plain, "newest").touch()
        await neighbor.take(cluster, 4)
        assert Plain.ended == ["raw", "stored", "unstored", "timer"]


@pytest.mark.parametrize("skipped_max", [1, evictor.SKIPPED_MAX])
async def test_actors_with_tasks_subscriptions_or_keys_stay(
    neighbor: Neighbor, skipped_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(evictor, "SKIPPED_MAX", skipped_max)
    starts = []

    @owned("Poller", keys=["only"])
    async def poll(key: OwnedKey) -> None:
        starts.append(key)
        await asyncio.Event().wait()

    async with ActorTestCluster([Plain, Stored, poll], hosts=1) as cluster:
        await cluster.client.actor(Stored, "task").start_task()
        await cluster.client.actor(Stored, "watched").touch()
        texts = aiter(cluster.client.actor(Stored, "watched").watch())
        assert await anext(texts) == ""
        await cluster.client.actor(Plain, "idle").touch()
        await neighbor.take(cluster, 10)
        await neighbor.take(cluster, 0)
        await cluster.client.actor(Stored, "watched").write(1)
        assert (await anext(texts), Plain.ended, len(starts)) == ("x", ["idle"], 1)
        await texts.aclose()


async def test_estimate_follows_the_state_and_eviction_loses_nothing(neighbor: Neighbor) -> None:
    async with ActorTestCluster([Stored], hosts=1) as cluster:
        for name in "abc":
            await cluster.client.actor(Stored, name).touch()
        await neighbor.take(cluster, 0)
        await cluster.client.actor(Stored, "c").write(1000)
        await neighbor.take(cluster, 0)
        assert Plain.ended == ["a", "b", "c"]
        assert cluster.hosts["host-1"]._runtime.table._evictor.held_bytes == 0
        texts = aiter(cluster.client.actor(Stored, "c").watch())
        assert len(await anext(texts)) == 1000
        await texts.aclose()


async def test_estimate_follows_the_writes_of_timers(neighbor: Neighbor) -> None:
    async with ActorTestCluster([Stored], hosts=1) as cluster:
        await cluster.client.actor(Stored, "a").write_later()
        await neighbor.take(cluster, 0)
        assert Plain.ended == []
        await neighbor.take(cluster, 0)
        await neighbor.take(cluster, 0)
        assert Plain.ended == ["a"]


async def test_host_logs_its_limits_as_it_starts(neighbor: Neighbor, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "callboard.host")
    async with ActorTestCluster([Plain], hosts=1) as cluster:
        await neighbor.take(cluster, 0)
    assert caplog.text.count("following memory limits: limits='pod (0 MiB)'") == 1


async def test_stored_actor_in_use_outlasts_a_cold_one_without_state(neighbor: Neighbor) -> None:
    async with ActorTestCluster([Plain, Stored], hosts=1) as cluster:
        await cluster.client.actor(Plain, "cold").touch()
        await cluster.advance(60_000)
        await cluster.client.actor(Stored, "hot").touch()
        await neighbor.take(cluster, 1)
        assert Plain.ended == ["cold"]


class Sender(Stored):
    sends_messages = True

    @method
    async def send_later(self) -> None:
        await self.context.send(Plain, "receiver", due=timedelta(hours=1)).touch()

    @method(idempotent=timedelta(hours=1))
    async def once(self) -> None: ...


class SlowStore(MemoryStore):
    async def commit(self, commit: Commit) -> int:
        await asyncio.sleep(2)
        return await super().commit(commit)


async def test_activation_without_a_turn_is_evicted_but_only_after_its_work(neighbor: Neighbor) -> None:
    async with ActorTestCluster([Plain, Sender], hosts=1, store=SlowStore()) as cluster:
        for name in "abc":
            await cluster.client.actor(Sender, name).send_later()
        await cluster.advance(3_590_000)
        neighbor.used = LIMIT
        await cluster.advance(60_000)
        types = cluster.hosts["host-1"]._runtime.stats.types
        assert sum(types["Plain"].methods["touch"].runs.counts) == 3
        assert types["Sender"].active <= 1


async def test_notes_about_evicted_actors_fit_the_budget(neighbor: Neighbor) -> None:
    async with ActorTestCluster([Sender], hosts=1) as cluster:
        await neighbor.take(cluster, 0)
        for number in range(30):
            await cluster.client.actor(Sender, str(number)).once()
        await neighbor.take(cluster, 0)
        assert len(Plain.ended) >= 29
        assert len(cluster.hosts["host-1"]._runtime.table._unswept) * table.UNSWEPT_BYTES <= LIMIT // 10


class Part:
    alive: ClassVar[WeakSet[Part]] = WeakSet()

    def __init__(self, is_cyclic: bool) -> None:
        self.alive.add(self)
        self.parent = self if is_cyclic else None


class Holder(Stored):
    kept: ClassVar[list[Holder]] = []

    @method
    async def fill(self, how: str) -> None:
        self.text = how
        self.part = Part(how == "part")
        self.command = self.touch if how == "actor" else None
        if how == "global":
            self.kept.append(self)


@pytest.fixture
def only_explicit_collections() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()
    Holder.kept.clear()
    Part.alive.clear()


@pytest.mark.slow
@pytest.mark.usefixtures("only_explicit_collections")
@pytest.mark.parametrize(
    ("how", "block_s", "warning"),
    [("actor", 0, ""), ("part", 0, ""), ("global", 0, "still refers to them"), ("actor", 1, "outlast the lease")],
)
async def test_eviction_frees_memory_or_says_why_not(
    *,
    neighbor: Neighbor,
    how: str,
    block_s: int,
    warning: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(collector, "BLOCK_S", block_s)
    monkeypatch.setattr(collector, "PATIENCE_S", -1)
    async with ActorTestCluster([Holder], hosts=1) as cluster:
        for name in "abc":
            await cluster.client.actor(Holder, name).fill(how)
        await neighbor.take(cluster, 10)
        assert len(Part.alive) == (3 if warning else 0)
    assert ("have not freed" in caplog.text, warning in caplog.text) == (bool(warning), True)


@pytest.mark.slow
async def test_collections_stop_if_they_find_nothing(neighbor: Neighbor, monkeypatch: pytest.MonkeyPatch) -> None:
    collections: list[None] = []
    monkeypatch.setattr(gc, "collect", lambda: collections.append(None) or 0)  # type: ignore[func-returns-value]
    async with ActorTestCluster([Holder], hosts=1) as cluster:
        for name in "abcde":
            await cluster.client.actor(Holder, name).fill("plain")
            await neighbor.take(cluster, 10)
        assert (len(Plain.ended), len(collections)) == (5, 1)


@dataclass
class Basket:
    count: int = 0


class Shopper(Actor):
    basket = persistent(Basket)

    @method
    async def add(self) -> None:
        self.basket.count += 1

    @method(read_only=True)
    async def read(self) -> int:
        return self.basket.count

    @method(interleave=True)
    async def watch(self) -> AsyncIterator[int]:
        yield self.basket.count

    @method
    async def read_in_task(self) -> None:
        async def read() -> None:
            await asyncio.sleep(0.1)
            assert self.basket.count == 1

        self.context.start_task(read())


@pytest.mark.slow
@pytest.mark.parametrize("reader", ["method", "subscription", "task"])
async def test_idle_actor_keeps_one_decoded_copy(reader: str) -> None:
    def count_copies() -> int:
        gc.collect()
        return sum(type(each) is Basket for each in gc.get_objects())

    async with ActorTestCluster([Shopper], hosts=1) as cluster:
        shopper, before = cluster.client.actor(Shopper, "a"), count_copies()
        await shopper.add()
        if reader == "subscription":
            assert [each async for each in shopper.watch()] == [1]
        else:
            await (shopper.read() if reader == "method" else shopper.read_in_task())
        await cluster.advance(1000)
        assert count_copies() == before + 2
        await cluster.advance(1000 * SPARE_S)
        assert count_copies() == before + 1
        assert await shopper.read() == 1


class Order(Actor):
    lines = persistent(list[list[int]])

    @method
    async def fill(self) -> None:
        self.lines = [[1000 + number, number] for number in range(4000)]

    @method(read_only=True)
    async def use(self) -> int:
        return len(self.lines)


class Cache(Actor):
    @method
    async def use(self) -> None:
        self.data = b"x" * MB


async def use_more_than_fits(name: str) -> None:
    """Call actors that need several times the 60 MB by which this process may grow."""
    store = MemoryStore()
    async with ActorTestCluster([Order, Cache], hosts=1, store=store) as cluster:
        await cluster.client.actor(Order, "first").fill()
        value = (await store.load(ActorKey("default", "Order", "first"), 0)).value
        fence = (await store.get_ownership("default")).fence + 1
        for number in range(200):
            await store.commit(
                Commit(ActorKey("default", "Order", str(number)), value, expected_version=0, fence=fence)
            )
        resource.setrlimit(resource.RLIMIT_DATA, (1 << 40, 1 << 40))
        limit = read_resource_limits()[0].used + 60 * MB
        resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))
        for number in range(200):
            await cluster.client.actor({"Order": Order, "Cache": Cache}[name], str(number)).use()
        assert 5 < cluster.activations()["host-1"] < 100


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
@pytest.mark.parametrize("name", ["Order", "Cache"])
def test_host_stays_within_a_real_resource_limit(name: str) -> None:
    code = f"import asyncio, {__name__} as test; asyncio.run(test.use_more_than_fits({name!r}))"
    done = subprocess.run([sys.executable, "-c", code], cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "memory is short" in done.stderr
