"""Under `pipeline_turns`, receipts and entries are read beside the commits in flight, or come from a cache."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from random import Random

import pytest

from callboard.host import ActorFailedError, Commit
from callboard.host.runtime.activations.evictor import ACTIVATION_BYTES
from callboard.host.runtime.activations.look_ahead import READS_MAX
from callboard.host.runtime.transactions import entry_cache
from callboard.host.stores.entries import EntryKeys
from callboard.testing import ActorTestCluster
from harness.seeded_bugs import BUGS, inject_bug
from tests.support.claims import catching
from tests.support.hot_actors import EVENT, DistantStore, Event


@pytest.fixture
def store() -> DistantStore:
    return DistantStore()


@pytest.fixture
async def cluster(store: DistantStore) -> AsyncIterator[ActorTestCluster]:
    async with ActorTestCluster([Event], store=store) as cluster:
        await add_once(cluster, ["~"])  # each other key sorts before this one, and so must be looked up
        yield cluster


def draw_keys(count: int, seed: int = 0) -> list[str]:
    random = Random(seed)
    return [f"{random.getrandbits(64):x}" for _ in range(count)]


async def add_once(cluster: ActorTestCluster, keys: Iterable[str], timeout_ms: int = 600_000) -> list[int]:
    events = [(cluster.client.actor(Event, "hot", idempotency_key=key, timeout_ms=timeout_ms), key) for key in keys]
    return await asyncio.gather(*(event.add_once(key) for event, key in events))


async def test_calls_that_read_receipts_and_entries_share_commits(
    cluster: ActorTestCluster, store: DistantStore
) -> None:
    await add_once(cluster, draw_keys(300, seed=1))  # more keys than an activation remembers
    store.commits.clear()
    reads = store.reads
    assert await add_once(cluster, draw_keys(300)) == list(range(302, 602))
    assert len(store.commits) <= 10
    assert store.reads - reads <= 300, "a receipt is read once, and the entry comes from the cache"
    assert await cluster.client.actor(Event, "hot").get(0) == "x" * 601


@pytest.mark.slow
async def test_reads_for_queued_calls_are_bounded(cluster: ActorTestCluster, store: DistantStore) -> None:
    await add_once(cluster, draw_keys(300, seed=1))
    blocking = asyncio.ensure_future(cluster.client.actor(Event, "hot").add("slow"))
    await cluster.advance(1)
    reads, queued = store.reads, asyncio.ensure_future(add_once(cluster, draw_keys(500)))
    await cluster.advance(400)
    assert store.reads - reads == READS_MAX
    await asyncio.gather(blocking, queued)
    assert store.reading_max <= READS_MAX + 1


async def test_reads_for_queued_calls_obey_the_stores_window(cluster: ActorTestCluster, store: DistantStore) -> None:
    await add_once(cluster, draw_keys(300, seed=1))
    store.read_s = 5
    await add_once(cluster, draw_keys(3, seed=2))  # admission control learns that reads miss its target
    store.reading_max = 0
    await add_once(cluster, draw_keys(50))
    assert store.reading_max < 25


async def repeat_a_key_that_had_no_receipt(cluster: ActorTestCluster, store: DistantStore) -> None:
    await add_once(cluster, draw_keys(300, seed=1))
    keys = draw_keys(20)
    assert await add_once(cluster, keys) == await add_once(cluster, keys)


async def commit_during_a_read(cluster: ActorTestCluster, store: DistantStore) -> None:
    event, store.read_s = cluster.client.actor(Event, "hot"), 0.3
    looking = asyncio.ensure_future(event.look(1))
    await cluster.advance(1)
    await event.put(1, "alice")
    assert (await looking, await event.get(1)) == ("alice", "alice")


async def commit_as_the_next_owner(cluster: ActorTestCluster, store: DistantStore) -> None:
    change = (EntryKeys("seats", int).encode(1), store._entries[EVENT][-1][1])
    version = (await store.load(EVENT, 0)).version
    await store.commit(Commit(EVENT, expected_version=version, fence=store._fences[EVENT], entries=(change,)))
    (outcome,) = await asyncio.gather(cluster.client.actor(Event, "hot").get(1), return_exceptions=True)
    assert isinstance(outcome, ActorFailedError), "the entry belongs to a state that this activation has not loaded"
    assert outcome.error_type == "VersionConflictError"


type Scenario = Callable[[ActorTestCluster, DistantStore], Awaitable[None]]


@pytest.mark.parametrize("scenario", [repeat_a_key_that_had_no_receipt, commit_during_a_read, commit_as_the_next_owner])
async def test_reads_show_the_latest_savepoint(
    cluster: ActorTestCluster, store: DistantStore, scenario: Scenario
) -> None:
    await scenario(cluster, store)


@pytest.mark.parametrize(
    ("bug", "scenario"),
    [
        catching("missing_receipts_stay_cached", repeat_a_key_that_had_no_receipt),
        catching("reads_miss_the_commits_beside_them", commit_during_a_read),
        catching("reads_trust_any_version", commit_as_the_next_owner),
    ],
)
async def test_seeded_bug_is_detected(
    cluster: ActorTestCluster, store: DistantStore, bug: str, scenario: Scenario
) -> None:
    with inject_bug(BUGS[bug]), pytest.raises(AssertionError):
        await scenario(cluster, store)


async def test_caches_share_one_bound_and_count_as_memory(
    cluster: ActorTestCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(entry_cache, "HOST_BYTES_MAX", 100_000)
    (host,) = cluster.hosts.values()
    room, table = host._runtime._cache_room, host._runtime.table
    for name in "abcd":
        for seat in range(4):
            await cluster.client.actor(Event, name).put(seat, name * 10_000)
    assert 90_000 < room.size_bytes <= 100_000
    assert await cluster.client.actor(Event, "a").get(0) == "a" * 10_000
    assert table._evictor._update_estimates() >= 5 * ACTIVATION_BYTES + 90_000
    await cluster.advance(2 * Event.idle_timeout_ms)
    assert (len(table), room.size_bytes, room.sizes) == (0, 0, {})


async def test_a_store_without_peek_entries_serves_a_pipelined_actor(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("callboard.host.MemoryStore.peek_entries")
    async with ActorTestCluster([Event]) as cluster:
        keys = draw_keys(20)
        assert await add_once(cluster, keys) == await add_once(cluster, keys) == list(range(1, 21))
