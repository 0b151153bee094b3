"""`wait_for_change` misses no change, and a reader that may have missed one through its own event is told."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress

import pytest

from callboard.host import Actor, ActorFailedError, OutcomeUnknownError, entries, method, persistent
from callboard.testing import ActorTestCluster
from harness.seeded_bugs import BUGS, inject_bug

pytestmark = pytest.mark.virtual_time


class Counter(Actor):
    count = persistent(int)
    notes = entries("notes", int, int)

    async def on_activate(self) -> None:
        self.changed, self.seen = asyncio.Event(), []

    @method
    async def add(self, amount: int = 1, then_s: float = 0, fails: bool = False) -> None:
        self.count += amount
        self.changed.set()
        self.changed.clear()
        if then_s:
            await asyncio.sleep(then_s)
        if fails:
            raise ValueError

    @method
    async def note(self) -> None:
        await self.notes.put(1, 1)

    async def wait(self, how: str) -> None:
        match how:
            case "change":
                await self.context.wait_for_change()
            case "change, briefly":
                with suppress(TimeoutError):
                    await asyncio.wait_for(self.context.wait_for_change(), 100)
            case "event":
                await self.changed.wait()
            case "event, briefly":
                await asyncio.wait_for(self.changed.wait(), 100)
            case "sleep":
                await asyncio.sleep(5)
            case "call":
                await self.context.actor(Counter, "slow").add(then_s=5)

    @method
    async def wait_as_writer(self) -> None:
        await self.wait("change")

    @method(interleave=True)
    async def follow(self, how: str) -> AsyncGenerator[int]:
        while True:
            yield self.count
            await self.wait(how)

    @method(interleave=True)
    async def poll(self, how: str) -> int:
        while not self.count:
            await self.wait(how)
        return self.count

    @method
    async def watch(self, how: str) -> None:
        async def work() -> None:
            while True:
                await self.wait(how)
                self.seen.append(self.count)

        self.context.start_task(work())

    @method
    async def list_seen(self) -> list[int]:
        return self.seen


async def collect(results: AsyncGenerator[int], seen: list[int]) -> None:
    async with aclosing(results):
        async for each in results:
            seen.append(each)  # noqa: PERF401


@pytest.mark.slow
@pytest.mark.parametrize("how", ["change", "change, briefly"])
async def test_subscription_wakes_for_each_saved_change_and_for_nothing_else(how: str) -> None:
    async with ActorTestCluster([Counter]) as cluster:
        counter, seen = cluster.client.actor(Counter, "a"), list[int]()
        following = asyncio.ensure_future(collect(counter.follow(how), seen))
        for call in (counter.add(then_s=3), counter.add(0), counter.add(fails=True), counter.note(), counter.add()):
            await cluster.advance(100)
            with suppress(ActorFailedError):
                await call
        await cluster.advance(10_000)
        assert (seen, following.done()) == ([0, 1, 1, 2], False)
        following.cancel()


async def test_change_before_the_wait_is_not_missed() -> None:
    class Slow(Counter):
        async def wait(self, how: str) -> None:
            await asyncio.sleep(5)
            await self.context.wait_for_change()

    async with ActorTestCluster([Slow]) as cluster:
        counter = cluster.client.actor(Slow, "a")
        polling = asyncio.ensure_future(counter.poll(""))
        await cluster.advance(1000)
        await counter.add()
        assert await polling == 1


async def test_task_waits_for_changes() -> None:
    async with ActorTestCluster([Counter]) as cluster:
        counter = cluster.client.actor(Counter, "a")
        await counter.watch("change")
        await counter.add(then_s=1)
        await counter.add()
        assert await counter.list_seen() == [1, 2]


async def test_writer_cannot_wait_for_a_change() -> None:
    async with ActorTestCluster([Counter]) as cluster:
        with pytest.raises(ActorFailedError, match="give the method `interleave=True`"):
            await cluster.client.actor(Counter, "a").wait_as_writer()


async def test_actor_without_a_persistent_attribute_cannot_wait_for_a_change() -> None:
    class Stateless(Actor):
        @method(interleave=True)
        async def poll(self) -> None:
            await self.context.wait_for_change()

    async with ActorTestCluster([Stateless]) as cluster:
        with pytest.raises(ActorFailedError, match="no persistent attribute"):
            await cluster.client.actor(Stateless, "a").poll()


async def test_long_poll_ends_when_its_actor_moves() -> None:
    async with ActorTestCluster([Counter], hosts=2) as cluster:
        polling = asyncio.ensure_future(cluster.client.actor(Counter, "a", timeout_ms=600_000).poll("change"))
        await cluster.advance(100)
        await cluster.move(Counter, "a")
        with pytest.raises(ActorFailedError, match="its activation ends: call it again"):
            await polling


async def test_event_works_if_the_method_returns_without_waiting() -> None:
    async with ActorTestCluster([Counter]) as cluster:
        counter = cluster.client.actor(Counter, "a")
        polling = asyncio.ensure_future(counter.poll("event"))
        await cluster.advance(100)
        await counter.add()
        assert await polling == 1


@pytest.mark.slow
@pytest.mark.parametrize("reader", ["subscription", "with a timeout", "long poll"])
@pytest.mark.parametrize("begins_s", [0, 1.5], ids=["woken early", "begins after the event"])
async def test_reader_that_has_missed_a_change_ends_with_the_remedy(reader: str, begins_s: float) -> None:
    async def read() -> None:
        await asyncio.sleep(begins_s)
        if reader == "long poll":
            await counter.poll("event")
        await collect(counter.follow("event" if reader == "subscription" else "event, briefly"), [])

    async with ActorTestCluster([Counter]) as cluster:
        counter = cluster.client.actor(Counter, "a")
        reading = asyncio.ensure_future(asyncio.wait_for(read(), 9))
        await cluster.advance(1000)
        await counter.add(then_s=1)
        with pytest.raises(OutcomeUnknownError, match="wait_for_change"):
            await reading


@pytest.mark.slow
@pytest.mark.catches("missed_wakeups_are_silent")
async def test_subscription_that_silently_misses_a_change_is_detected() -> None:
    with inject_bug(BUGS["missed_wakeups_are_silent"]), pytest.raises(TimeoutError):
        await test_reader_that_has_missed_a_change_ends_with_the_remedy("subscription", 0)


async def test_task_that_has_missed_a_change_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    async with ActorTestCluster([Counter]) as cluster:
        counter = cluster.client.actor(Counter, "a")
        await counter.watch("event")
        await counter.add(then_s=1)
        await cluster.advance(10_000)
    (line,) = caplog.messages
    assert "task work" in line
    assert "wait_for_change" in line


@pytest.mark.slow
@pytest.mark.parametrize("how", ["sleep", "call"])
async def test_slow_subscription_that_has_read_during_a_write_is_spared(how: str) -> None:
    async with ActorTestCluster([Counter]) as cluster:
        counter, seen = cluster.client.actor(Counter, "a"), list[int]()
        adding = asyncio.ensure_future(counter.add(then_s=1))
        await cluster.advance(500)
        following = asyncio.ensure_future(collect(counter.follow(how), seen))
        await adding
        await cluster.advance(6000)
        assert (seen, following.done()) == ([0, 1], False)
        following.cancel()
