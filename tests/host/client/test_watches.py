"""Tests `resubscribe`, `watch`, and the limit on an actor's subscriptions."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AsyncExitStack, aclosing
from itertools import pairwise
from typing import Any, ClassVar, cast

import pytest

from callboard.host import (
    Actor,
    ActorFailedError,
    BadCallError,
    BusyError,
    Client,
    Host,
    MemoryStore,
    NotServedError,
    RetryLaterError,
    SyncRouter,
    method,
    persistent,
    resubscribe,
)
from callboard.testing import ActorTestCluster
from harness.cluster.processes import Cluster

FAIL, END = -1, -2


class Board(Actor):
    mailbox_max = 3
    scores = persistent(list[int])
    followers = 0

    @method
    async def add(self, score: int) -> None:
        self.scores.append(score)

    @method(read_only=True)
    async def count_followers(self, pause_s: float = 0) -> int:
        await asyncio.sleep(pause_s)
        return self.followers

    @method(interleave=True)
    async def follow(self, least: int = 0, most: int = 99) -> AsyncGenerator[list[int]]:
        self.followers += 1
        try:
            while END not in self.scores:
                if FAIL in self.scores:
                    raise KeyError
                yield [score for score in self.scores if least <= score <= most]
                await self.context.wait_for_change()
        finally:
            self.followers -= 1

    @method
    async def drain(self) -> AsyncGenerator[int]:
        yield self.scores.pop()


@pytest.fixture
async def cluster() -> AsyncIterator[ActorTestCluster]:
    async with ActorTestCluster([Board], hosts=3) as started:
        yield started


async def read_until(client: Client, count: int, pause_s: float = 0) -> list[int]:
    """Return the number of scores in each result, up to `count`."""
    lengths = []
    async with aclosing(client.watch(Board, "b").follow()) as results:
        async for scores in results:
            lengths.append(len(scores))
            scores.append(0)  # no other reader may see this
            if lengths[-1] == count:
                break
            await asyncio.sleep(pause_s)
    return lengths


async def test_readers_share_a_subscription_until_the_last_leaves(cluster: ActorTestCluster) -> None:
    board = cluster.client.actor(Board, "b")
    readers = [asyncio.create_task(read_until(cluster.client, count)) for count in (1, 2) * 10]
    slow = asyncio.create_task(read_until(cluster.client, 2, pause_s=60))
    for score in (1, 2):
        await cluster.advance(10)
        assert await board.count_followers() == 1
        await board.add(score)
    await cluster.advance(10)
    assert [each.result() for each in readers] == [[0, 1], [0, 1, 2]] * 10
    assert await slow == [0, 2]
    await cluster.advance(10)
    assert await board.count_followers() == 0


async def test_arguments_decide_which_readers_share(cluster: ActorTestCluster) -> None:
    board, watched = cluster.client.actor(Board, "b"), cluster.client.watch(Board, "b")
    await board.add(1)
    streams = [watched.follow(0, 5), watched.follow(most=5, least=0), watched.follow(2, 5)]
    async with AsyncExitStack() as stack:
        assert [await anext(await stack.enter_async_context(aclosing(each))) for each in streams] == [[1], [1], []]
        assert await board.count_followers() == 2


@pytest.mark.slow
async def test_readers_wait_through_a_move_a_crash_and_an_outage(cluster: ActorTestCluster) -> None:
    board = cluster.client.actor(Board, "b")
    early = asyncio.create_task(read_until(cluster.client, 2))
    await cluster.advance(10)
    await cluster.move(Board, "b")
    await board.add(1)
    await cluster.advance(3_000)
    await cluster.cut_store()
    await cluster.kill(cluster.owner(Board, "b"))
    await cluster.advance(40_000)
    late = asyncio.create_task(read_until(cluster.client, 1))
    await cluster.advance(100)
    assert not late.done()
    await cluster.heal_store()
    assert await late == [1]
    await board.add(2)
    assert await early == [0, 1, 2]


async def test_each_reader_gets_the_exception_and_a_later_one_starts_again(cluster: ActorTestCluster) -> None:
    readers = [asyncio.create_task(read_until(cluster.client, 9, pause_s)) for pause_s in (0, 0, 60)]
    await cluster.advance(10)
    await cluster.client.actor(Board, "b").add(FAIL)
    await cluster.advance(10)
    await cluster.client.actor(Board, "b").add(END)
    assert await read_until(cluster.client, 9) == []
    errors = cast("list[Exception]", await asyncio.gather(*readers, return_exceptions=True))
    assert [type(error.__cause__) for error in errors] == [KeyError] * 3
    assert len(set(map(id, errors))) == 3


async def test_readers_end_when_the_method_returns(cluster: ActorTestCluster) -> None:
    slow = asyncio.create_task(read_until(cluster.client, 9, pause_s=60))
    for score in (1, END):
        await cluster.advance(10)
        await cluster.client.actor(Board, "b").add(score)
    assert await slow == [0, 1]


async def test_readers_fail_when_their_client_closes(cluster: ActorTestCluster) -> None:
    other = next(name for name in cluster.hosts if name != cluster.owner(Board, "b"))
    reader = asyncio.create_task(read_until(cluster.hosts[other].client, 9))
    await cluster.advance(10)
    await cluster.stop(other)
    with pytest.raises(NotServedError, match="is closed"):
        await reader


async def test_only_subscriptions_can_be_watched(cluster: ActorTestCluster) -> None:
    watched = cluster.client.watch(Board, "b")
    with pytest.raises(BadCallError, match="add is not a subscription"):
        await watched.add(1)
    with pytest.raises(BadCallError, match="drain is not a subscription"):
        await anext(watched.drain())
    with pytest.raises(BadCallError, match="is empty"):
        cluster.client.watch(Board, "")
    with pytest.raises(TypeError, match="takes a function"):
        await anext(resubscribe(cast("Any", watched.follow())))


async def test_subscriptions_and_reads_have_separate_limits(cluster: ActorTestCluster) -> None:
    board = cluster.client.actor(Board, "b")
    async with AsyncExitStack() as stack:
        for _ in range(Board.mailbox_max):
            await anext(await stack.enter_async_context(aclosing(board.follow())))
        with pytest.raises(BusyError, match="has 3 subscriptions: share them with `watch`"):
            await anext(board.follow())
        *counts, refused = await asyncio.gather(*(board.count_followers(1) for _ in range(4)), return_exceptions=True)
        assert (counts, type(refused)) == ([3, 3, 3], BusyError)


async def test_resubscribing_outlasts_a_nested_timeout_but_not_an_exception() -> None:
    class Flaky(Actor):
        attempts = 0

        @method(interleave=True)
        async def follow(self) -> AsyncGenerator[int]:
            self.attempts += 1
            yield self.attempts
            await self.context.actor(Flaky, "other", timeout_ms=100).fail(hangs=self.attempts == 1)

        @method
        async def fail(self, *, hangs: bool) -> None:
            await asyncio.sleep(hangs)
            raise KeyError

    async with ActorTestCluster([Flaky]) as cluster:
        items = resubscribe(cluster.client.actor(Flaky, "a").follow)
        assert [await anext(items), await anext(items)] == [1, 2]
        with pytest.raises(ActorFailedError, match="KeyError"):
            await anext(items)


async def test_resubscribing_backs_off_while_each_attempt_fails() -> None:
    class Declining(Actor):
        times: ClassVar[list[float]] = []

        @method(interleave=True)
        async def follow(self) -> AsyncGenerator[int]:
            self.times.append(asyncio.get_running_loop().time())
            yield 0
            if len(self.times) < 8:
                raise RetryLaterError

    async with ActorTestCluster([Declining]) as cluster:
        assert [each async for each in resubscribe(cluster.client.actor(Declining, "a").follow)] == [0] * 8
    assert [round(end - start, 1) for start, end in pairwise(Declining.times)] == [0.1, 0.2, 0.4, 0.8, 1.6, 2, 2]


async def test_resubscribing_ends_if_on_activate_raises() -> None:
    class Broken(Board):
        async def on_activate(self) -> None:
            raise KeyError

    async with ActorTestCluster([Broken]) as cluster:
        with pytest.raises(ActorFailedError, match="KeyError"):
            await anext(resubscribe(cluster.client.actor(Broken, "a").follow))


@pytest.mark.slow
@pytest.mark.process
async def test_blocking_readers_share_a_subscription() -> None:
    def read(router: SyncRouter) -> None:
        with router:
            board = router.actor(Board, "b")
            streams = [router.stream(router.watch(Board, "b").follow()) for _ in range(5)]
            assert [next(each) for each in streams] == [[]] * 5
            assert router.run(board.count_followers()) == 1
            for score in (1, END):
                router.run(board.add(score))
                assert [next(each, None) for each in streams] == [[1] if score == 1 else None] * 5

    async with Cluster(1) as cluster:
        host = Host(actors=[Board], cluster=cluster.addresses[0], store=MemoryStore())
        async with host:
            await asyncio.to_thread(read, SyncRouter(cluster=cluster.addresses[0]))
