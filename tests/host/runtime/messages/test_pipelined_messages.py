"""Messages to an actor under `pipeline_turns` share commits, keep their order, and do not harm each other or calls."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest

from callboard.host import Commit, Reminder, SaveFailedError
from callboard.host.actor.envelopes import NOT_YET, WINDOW_MAX, mark_as_message
from callboard.host.stores.base import MessageId
from callboard.host.stores.rows.messages import decode_row
from callboard.testing import ActorTestCluster
from harness.seeded_bugs import BUGS, inject_bug
from tests.support.claims import catching
from tests.support.hot_actors import Cart, DistantStore, Event


@pytest.fixture
def store() -> DistantStore:
    return DistantStore()


@pytest.fixture
async def cluster(store: DistantStore) -> AsyncIterator[ActorTestCluster]:
    async with ActorTestCluster([Event, Cart], store=store) as cluster:
        await cluster.client.actor(Event, "hot").read()
        yield cluster


def make_names(prefix: str, count: int) -> list[str]:
    return [f"{prefix} {number}" for number in range(count)]


async def read_after(cluster: ActorTestCluster, duration_ms: int) -> list[str]:
    await cluster.advance(duration_ms)
    return await cluster.client.actor(Event, "hot").read()


def record_updates(store: DistantStore, monkeypatch: pytest.MonkeyPatch) -> list[Reminder]:
    """Return a list that gets the row of each attempt that has failed."""
    failed, update = list[Reminder](), store.update_message

    async def record(row: Reminder) -> None:
        if decode_row(row).error:
            failed.append(row)
        await update(row)

    monkeypatch.setattr(store, "update_message", record)
    return failed


def get_name(row: Reminder) -> str:
    return str(msgspec.msgpack.decode(decode_row(row).arguments)["name"])


async def test_messages_of_one_pair_share_commits_in_order(cluster: ActorTestCluster, store: DistantStore) -> None:
    await cluster.client.actor(Cart, "a").send(names := make_names("a", 300))
    assert await read_after(cluster, 4000) == Event.runs == names
    assert WINDOW_MAX // 2 < max(len(each.delivered) for each in store.commits) <= WINDOW_MAX


async def test_messages_of_many_pairs_share_commits(cluster: ActorTestCluster, store: DistantStore) -> None:
    names = make_names("cart", 200)
    await asyncio.gather(*(cluster.client.actor(Cart, name).send([name]) for name in names))
    assert sorted(await read_after(cluster, 3000)) == sorted(names)
    assert max(len(each.delivered) for each in store.commits) <= WINDOW_MAX


async def test_a_failing_follower_holds_back_the_rest(cluster: ActorTestCluster) -> None:
    names = [*make_names("a", 50), "fails once", *make_names("b", 50)]
    await cluster.client.actor(Cart, "a").send(names)
    assert await read_after(cluster, 5000) == names
    assert len(Event.runs) == len(names) + 1


async def test_a_follower_does_not_run_without_its_predecessor(cluster: ActorTestCluster, store: DistantStore) -> None:
    await cluster.client.actor(Cart, "a").send(["fails once", "b"])
    await cluster.advance(10)
    first, second = await store.list_messages()
    message = MessageId(second.key, second.name, second.token)
    arguments = mark_as_message(decode_row(second).arguments, message, follows=first.name)
    assert await cluster.client.call("Event", "hot", "add", arguments) == NOT_YET
    assert await read_after(cluster, 5000) == ["fails once", "b"]


async def test_dropping_a_message_in_flight_spares_its_neighbors(
    cluster: ActorTestCluster, store: DistantStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    failed, dropped, names = record_updates(store, monkeypatch), list[str](), make_names("a", 100)

    def drop(commit: Commit) -> None:
        if len(commit.delivered) > 10 and not dropped:
            message = commit.delivered[5]
            dropped.append(get_name(store._reminders[message.sender].pop(message.name)))

    async def keep_calling() -> None:
        for key in make_names("call", 20):
            await cluster.client.actor(Event, "hot", idempotency_key=key).add_once(key)

    store.before_commit = drop
    await asyncio.gather(*(cluster.client.actor(Cart, name).send([name]) for name in names), keep_calling())
    stored = await read_after(cluster, 5000)
    names.remove(dropped[0])
    assert sorted(each for each in stored if each.startswith("a")) == sorted(names)
    assert [each for each in stored if each.startswith("call")] == make_names("call", 20)
    assert failed == []
    assert [host._runtime.stats.deactivations for host in cluster.hosts.values()] == [{}]


async def test_no_call_builds_on_a_retry_that_may_be_dropped(cluster: ActorTestCluster, store: DistantStore) -> None:
    await cluster.client.actor(Cart, "a").send(["slow, fails once"])
    await cluster.until(lambda: len(Event.runs) == 2)
    (row,) = await store.list_messages()
    await store.delete_reminder(row.key, row.name, fence=0)
    await cluster.client.actor(Event, "hot").add("call")
    assert await read_after(cluster, 0) == ["call"]


async def test_calls_beyond_a_limit_do_not_keep_messages_out(
    cluster: ActorTestCluster, store: DistantStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    failed, event = record_updates(store, monkeypatch), cluster.client.actor(Event, "hot")
    await event.add("floods")

    async def keep_flooding() -> None:
        while await store.list_messages():
            with pytest.raises(SaveFailedError):
                await event.add("floods again")

    await cluster.client.actor(Cart, "a").send(names := make_names("a", 40))
    async with asyncio.timeout(20):
        await asyncio.gather(*(keep_flooding() for _ in range(4)))
    assert sum(name in names for name in Event.runs) < 1.2 * len(names), "only the first refusal rolls messages back"
    assert (await event.read(), failed) == (["floods", *names], [])


@pytest.mark.parametrize(
    ("bug", "test"),
    [
        catching("dropped_messages_fail_their_neighbors", test_dropping_a_message_in_flight_spares_its_neighbors),
        catching("limits_keep_messages_out", test_calls_beyond_a_limit_do_not_keep_messages_out),
    ],
)
@pytest.mark.slow
async def test_seeded_bug_is_detected(
    cluster: ActorTestCluster, store: DistantStore, monkeypatch: pytest.MonkeyPatch, bug: str, test: Any
) -> None:
    with inject_bug(BUGS[bug]), pytest.raises((AssertionError, TimeoutError)):
        await test(cluster, store, monkeypatch)


async def test_a_message_beyond_a_limit_counts_as_failed(cluster: ActorTestCluster, store: DistantStore) -> None:
    await cluster.client.actor(Cart, "a").send(["floods", "floods again"])
    assert await read_after(cluster, 1000) == ["floods"]
    (row,) = await store.list_messages()
    assert decode_row(row).error.startswith("StoreLimitError")


@pytest.mark.slow
async def test_senders_leave_room_in_the_mailbox_for_calls(
    store: DistantStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Event, "mailbox_max", 16)
    async with ActorTestCluster([Event, Cart], hosts=10, store=store) as cluster:
        event, carts = cluster.client.actor(Event, "hot"), make_names("cart", 60)
        blocking = asyncio.ensure_future(event.add("slow"))
        await asyncio.gather(*(cluster.client.actor(Cart, cart).send(make_names(cart, 5)) for cart in carts))
        await cluster.advance(100)
        await asyncio.gather(blocking, *map(event.add, make_names("call", 8)))
        assert len(await read_after(cluster, 120_000)) == 1 + 5 * len(carts) + 8


@pytest.mark.slow
@pytest.mark.parametrize("shares_host", [False, True])
async def test_a_crash_is_blamed_on_its_own_message(
    store: DistantStore, monkeypatch: pytest.MonkeyPatch, shares_host: bool
) -> None:
    blamed, update = dict[str, int](), store.update_message

    async def record(row: Reminder) -> None:
        blamed[get_name(row)] = row.unfinished
        await update(row)

    monkeypatch.setattr(store, "update_message", record)
    crashing: list[Any] = [Event, Cart] if shares_host else [Event]
    async with ActorTestCluster(crashing if shares_host else [Cart], store=store) as cluster:
        name = cluster.owner(Event, "hot") if shares_host else await cluster.add_host(actors=crashing)
        await cluster.client.actor(Cart, "a").send([*make_names("a", 40), "crashes", "last"])
        await cluster.client.actor(Cart, "b").send(make_names("b", 100))
        while Event.runs.count("crashes") < 4:
            await cluster.advance(10_000)
            if name not in cluster.processes:
                name = cluster._next_name()
                cluster._start_process(name).start(cluster._start_host(name, crashing))
        assert {"crashes", "last"} >= {each for each in map(get_name, await store.list_messages()) if "b" not in each}
    assert blamed.pop("crashes") >= 3
    assert max(blamed.values()) <= 2, "an attempt is recorded as unfinished before it starts, so 2 is one crash"
