"""A failed commit neither repeats a reminder's change nor undoes a deletion, even if turns overlap."""

import asyncio
import gc
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from typing import Any, cast

import pytest

from callboard.host import (
    Actor,
    ActorKey,
    CallError,
    Commit,
    MemoryStore,
    OutcomeUnknownError,
    StateStore,
    StoreError,
    StoreUnavailableError,
    method,
    persistent,
)
from callboard.host.stores.base import Reminder
from callboard.testing import ActorTestCluster
from harness.seeded_bugs import BUGS, inject_bug
from tests.properties.reference.faulty_link import FaultyLink

pytestmark = pytest.mark.virtual_time


class Account(Actor):
    cents = persistent(int)

    @method
    async def open(self, cents: int = 0, due_ms: int = 1000, period_ms: int | None = None) -> None:
        self.cents = cents
        await self.context.remind("interest", due_ms=due_ms, period_ms=period_ms)

    async def on_reminder(self, name: str, payload: bytes) -> None:
        await asyncio.sleep(0.5)
        self.cents += 100
        if self.cents == 300:
            await self.context.delete()

    @method
    async def close(self) -> None:
        await self.context.delete()

    @method(interleave=True)
    async def read(self, wait_s: float = 0) -> int:
        await asyncio.sleep(wait_s)
        return self.cents

    @method(interleave=True)
    async def remind_later(self) -> None:
        await self.context.remind("later", due_ms=10**9)

    @method(interleave=True)
    async def watch(self) -> AsyncIterator[int]:
        while self.cents == 0:
            yield 0
            await asyncio.sleep(0.3)
        yield self.cents


class FailingStore(MemoryStore):
    """Applies one entry of `faults` to each commit that `selects` accepts: "fails" or "loses response"."""

    def __init__(self, selects: Callable[[Commit], bool], *faults: str) -> None:
        super().__init__()
        self.selects = selects
        self.faults = list(faults)

    async def commit(self, commit: Commit) -> int:
        if not (self.faults and self.selects(commit)):
            return await super().commit(commit)
        if self.faults.pop(0) == "loses response":
            await super().commit(commit)
        raise StoreUnavailableError("connection reset")


def completes(commit: Commit) -> bool:
    return any(change.if_token is not None for change in commit.reminders)


def start_reads(account: Account, *waits_s: float) -> asyncio.Future[Any]:
    return asyncio.gather(*map(account.read, waits_s), return_exceptions=True)


@pytest.mark.parametrize("fault", ["fails", "loses response"])
@pytest.mark.parametrize("period_ms", [None, 10**9])
async def test_handler_changes_the_state_once_although_its_commit_fails(period_ms: int | None, fault: str) -> None:
    store = FailingStore(completes, fault)
    async with ActorTestCluster([Account], hosts=2, store=store) as cluster:
        account = cluster.client.actor(Account, "a")
        await account.open(period_ms=period_ms)
        await cluster.until(lambda: not store.faults)
        assert await account.read() == (0 if fault == "fails" else 100)
        await cluster.advance(30_000)
        assert await account.read() == 100


async def test_reminder_whose_response_was_lost_during_an_overlap_runs_once() -> None:
    store = FailingStore(lambda commit: bool(commit.reminders), "loses response")
    async with ActorTestCluster([Account], store=store) as cluster:
        account = cluster.client.actor(Account, "a")
        reads = start_reads(account, 3)
        await cluster.advance(100)
        with pytest.raises(CallError, match="connection reset"):
            await account.open()
        await reads
        await cluster.advance(10_000)
        assert await account.read() == 100


async def test_completion_that_fails_during_a_move_takes_the_change_with_it() -> None:
    async with ActorTestCluster([Account], hosts=2, store=FailingStore(completes, "fails")) as cluster:
        account = cluster.client.actor(Account, "a")
        await account.open()
        reads = start_reads(account, 3)
        await cluster.advance(1100)
        await cluster.stop(cluster.owner(Account, "a"))
        await reads
        await cluster.advance(30_000)
        assert await account.read() == 100


async def test_unanswered_commit_ends_the_subscriptions_with_their_activation() -> None:
    async with ActorTestCluster([Account], store=FailingStore(completes, "fails")) as cluster:
        account = cluster.client.actor(Account, "a")
        await account.open()
        with pytest.raises(OutcomeUnknownError, match="its activation ended"):
            await drain(account.watch())
        assert [cents async for cents in account.watch()][-1] == 100


async def test_readers_commit_stores_no_part_of_a_handler_that_deletes() -> None:
    """If it saved 300 cents without the deletion, the next attempt would count past them."""
    commits = []

    class SlowStore(MemoryStore):
        async def commit(self, commit: Commit) -> int:
            await asyncio.sleep(0.4)
            commits.append(commit)
            return await super().commit(commit)

    async with ActorTestCluster([Account], store=SlowStore()) as cluster:
        account = cluster.client.actor(Account, "a")
        await account.open(200)
        await cluster.advance(800)  # the handler has run for 200 of its 500 ms
        await asyncio.gather(account.remind_later(), account.read(0.1))
        await cluster.advance(1000)
    assert [(commit.value is not None, commit.delete) for commit in commits[1:]] == [(False, False), (False, True)]


@pytest.mark.parametrize(("period_ms", "runs"), [(None, 3), (1000, 1)], ids=["sets it again", "cancels it"])
async def test_task_changes_its_handlers_reminder_during_the_completion(period_ms: int | None, runs: int) -> None:
    class Polling(Account):
        async def on_reminder(self, name: str, payload: bytes) -> None:
            self.cents += 1
            if period_ms is not None:
                self.context.start_task(self.context.cancel_reminder(name))
            elif self.cents < 3:
                self.context.start_task(self.context.remind(name, due_ms=1000))

    async with ActorTestCluster([Polling]) as cluster:
        account = cluster.client.actor(Polling, "a")
        await account.open(period_ms=period_ms)
        await cluster.advance(5000)
        assert await account.read() == runs


async def test_read_does_not_save_the_change_of_a_handler_whose_deletion_is_rejected() -> None:
    class Mistaken(Account):
        async def on_reminder(self, name: str, payload: bytes) -> None:
            await self.context.delete()
            self.cents += 100

    async with ActorTestCluster([Mistaken]) as cluster:
        account = cluster.client.actor(Mistaken, "a")
        await account.open(5)
        await start_reads(account, 1.5)
        assert await account.read() == 5


@pytest.mark.parametrize("faults", [["loses response"], ["loses response", "fails"]])
async def test_read_does_not_undo_a_deletion_whose_response_was_lost(faults: list[str]) -> None:
    async with ActorTestCluster([Account], store=FailingStore(lambda commit: commit.delete, *faults)) as cluster:
        account = cluster.client.actor(Account, "a")
        await account.open(5000, due_ms=10**9)
        reads = start_reads(account, 1, 2)
        await cluster.advance(100)
        with pytest.raises(CallError, match="connection reset"):
            await account.close()
        await reads
        assert await account.read() == 0


async def test_deleted_reminder_does_not_run_after_a_late_deletion() -> None:
    assert await read_after_late_deletion() in {0, 5100}


@pytest.mark.catches("deliveries_ignore_late_commits")
async def test_reminder_that_runs_after_its_deletion_is_detected() -> None:
    with inject_bug(BUGS["deliveries_ignore_late_commits"]):
        assert await read_after_late_deletion() == 100


async def read_after_late_deletion() -> int:
    class LateStore(MemoryStore):
        """Fails all commits for a second from a deletion on, and applies that once a delivery records its attempt."""

        late: Commit | None = None
        until_s = 0.0

        async def commit(self, commit: Commit) -> int:
            now_s = asyncio.get_running_loop().time()
            if commit.delete and self.late is None:
                self.late = commit
                self.until_s = now_s + 1
            if now_s < self.until_s:
                raise StoreUnavailableError("timed out")
            return await super().commit(commit)

        async def save_reminder(self, reminder: Reminder, *, fence: int, replaces: str | None = None) -> bool:
            is_written = await super().save_reminder(reminder, fence=fence, replaces=replaces)
            if self.late is not None:
                with suppress(StoreError):
                    await super().commit(self.late)
            return is_written

    async with ActorTestCluster([Account], store=LateStore()) as cluster:
        account = cluster.client.actor(Account, "a")
        await account.open(5000, due_ms=5000)
        with pytest.raises(CallError, match="timed out"):
            await account.close()
        await cluster.advance(10_000)
        return await account.read()


def connect(*faults: str, latency_s: float = 0.0) -> tuple[FaultyLink, StateStore]:
    link = FaultyLink(MemoryStore())
    link.faults, link.latency_s = list(faults), latency_s
    return link, cast("StateStore", link)


@pytest.mark.parametrize("change", ["cancel", "replace"])
async def test_handler_runs_once_although_a_task_fails_to_change_its_reminder(change: str) -> None:
    class Meddling(Account):
        @method
        async def meddle(self) -> None:
            async def work() -> None:
                await asyncio.sleep(1.2)
                link.faults = ["request lost"]
                with suppress(StoreError):
                    if change == "cancel":
                        await self.context.cancel_reminder("interest")
                    else:
                        await self.context.remind("interest", due_ms=10**9)

            self.context.start_task(work())

    link, store = connect()
    async with ActorTestCluster([Meddling], hosts=2, store=store) as cluster:
        account = cluster.client.actor(Meddling, "a")
        await account.open()
        await account.meddle()
        await cluster.advance(2000)
        await cluster.move(Meddling, "a")
        await cluster.advance(30_000)
        assert await account.read() == 100


class Planner(Account):
    @method(interleave=True)
    async def plan(self, count: int, wait_s: float) -> AsyncIterator[None]:
        for number in range(count):
            await self.context.remind(f"plan {number}", due_ms=10**9)
        await asyncio.sleep(wait_s)
        yield None

    @method
    async def add(self) -> None:
        self.cents += 1


async def drain(stream: AsyncIterator[object]) -> None:
    async for _ in stream:
        pass


async def test_subscription_stores_its_reminder_although_another_turn_is_rejected() -> None:
    _, store = connect("rejected")
    async with ActorTestCluster([Planner], store=store) as cluster:
        planner = cluster.client.actor(Planner, "a")
        reading = asyncio.ensure_future(drain(planner.plan(1, 1)))
        await cluster.advance(100)
        with pytest.raises(CallError, match="rejected"):
            await planner.add()
        await reading
        assert await store.load_reminder(ActorKey("default", "Planner", "a"), "plan 0", fence=0)


async def test_rejected_commit_of_a_reader_who_has_left_fails_no_later_call() -> None:
    async with ActorTestCluster([Planner], store=connect(latency_s=0.1)[1]) as cluster:
        planner = cluster.client.actor(Planner, "a")
        await planner.open(due_ms=10**9)
        reading = asyncio.ensure_future(drain(planner.plan(100, 0)))
        await cluster.advance(50)
        reading.cancel()
        await cluster.advance(3000)
        assert await planner.read() == 0


class Renewing(Account):
    @method(interleave=True)
    async def cancel(self) -> None:
        await self.context.cancel_reminder("interest")

    @method(interleave=True)
    async def renew(self, fail_after_s: float | None = None) -> None:
        await self.context.remind("interest", due_ms=1000, period_ms=10**9)
        if fail_after_s is not None:
            await asyncio.sleep(fail_after_s)
            raise ValueError

    @method(interleave=True)
    async def renew_and_wait(self) -> AsyncIterator[None]:
        await self.renew()
        await asyncio.sleep(0.5)
        yield None

    @method(interleave=True)
    async def count(self) -> int:
        return len(await self.context.reminders())


@pytest.mark.parametrize("renews", [False, True])
@pytest.mark.parametrize("start_ms", range(1000, 1900, 100))
async def test_completion_does_not_hide_that_its_reminder_was_cancelled(start_ms: int, *, renews: bool) -> None:
    async with ActorTestCluster([Renewing], store=connect(latency_s=0.1)[1]) as cluster:
        account = cluster.client.actor(Renewing, "a")
        await account.renew()
        await cluster.advance(start_ms)
        cancelling = asyncio.ensure_future(account.cancel())
        await cluster.advance(250)
        if renews:
            await account.renew()
        await cancelling
        assert await account.count() == renews


@pytest.mark.parametrize("is_first", [False, True])
async def test_subscription_keeps_a_reminder_that_a_failing_call_has_set_too(*, is_first: bool) -> None:
    async with ActorTestCluster([Renewing]) as cluster:
        account = cluster.client.actor(Renewing, "a")
        calls = [drain(account.renew_and_wait()), account.renew(0.2)]
        first = asyncio.ensure_future(calls.pop(0 if is_first else 1))
        await cluster.advance(100)
        await asyncio.gather(first, *calls, return_exceptions=True)
        assert await account.count() == 1


class Raw(Actor):
    async def on_reminder(self, name: str, payload: bytes) -> None: ...

    @method(interleave=True)
    async def run(self, steps: list[str]) -> bytes | None:
        loaded = None
        for step in steps:
            match step.split():
                case ["load"]:
                    loaded = await self.context.load_bytes()
                case ["save", value]:
                    await self.context.save_bytes(value.encode())
                case ["try", value]:
                    with suppress(StoreError):
                        await self.context.save_bytes(value.encode())
                case ["remind"]:
                    await self.context.remind("r", due_ms=10**9, period_ms=10**9)
                case _:
                    await asyncio.sleep(1)
        return loaded


RAW = ActorKey("default", "Raw", "a")


@pytest.mark.parametrize("fault", ["request lost", "rejected", "not loaded"])
async def test_overlapping_turn_stores_no_half_of_a_failed_raw_save(fault: str) -> None:
    link, store = connect()
    async with ActorTestCluster([Raw], hosts=2, store=store) as cluster:
        raw = cluster.client.actor(Raw, "a")
        await raw.run(["save old"])
        await cluster.move(Raw, "a")
        steps, link.faults = ([], []) if fault == "not loaded" else (["load"], [fault])
        await asyncio.gather(raw.run(["wait"]), raw.run([*steps, "remind", "save new"]), return_exceptions=True)
        has_reminder = await store.load_reminder(RAW, "r", fence=0) is not None
        assert ((await store.load(RAW, 0)).value == b"new") == has_reminder


async def test_rejected_raw_save_is_not_stored_later() -> None:
    _, store = connect("rejected")
    async with ActorTestCluster([Raw], store=store) as cluster:
        await cluster.client.actor(Raw, "a").run(["try 1", "remind"])
        assert (await store.load(RAW, 0)).value is None


async def test_rejected_raw_save_fails_no_other() -> None:
    _, store = connect("none", "rejected", latency_s=0.1)
    async with ActorTestCluster([Raw], store=store) as cluster:
        raw = cluster.client.actor(Raw, "a")
        await raw.run(["load"])
        outcomes = await asyncio.gather(*(raw.run([f"save {n}"]) for n in range(3)), return_exceptions=True)
        assert [isinstance(each, CallError) for each in outcomes] == [False, True, False]
        assert (await store.load(RAW, 0)).value == b"2"


@pytest.mark.parametrize("step", ["load", "save 2", "remind"])
async def test_method_cannot_use_the_store_after_an_unanswered_raw_save(step: str) -> None:
    async with ActorTestCluster([Raw], store=connect("response lost")[1]) as cluster:
        raw = cluster.client.actor(Raw, "a")
        with pytest.raises(CallError, match="only its next activation"):
            await raw.run(["try 1", step])
        assert await raw.run(["load"]) == b"1"


async def test_cancelled_read_does_not_interrupt_a_later_turns_commit() -> None:
    async with ActorTestCluster([Raw], store=connect(latency_s=0.025)[1]) as cluster:
        raw = cluster.client.actor(Raw, "a")
        await raw.run(["load"])
        calls = []
        for step in ("save 1", "remind", "save 2"):
            calls.append(asyncio.ensure_future(raw.run([step])))
            await cluster.advance(10)
        await cluster.advance(45)
        calls.pop(1).cancel()
        await asyncio.gather(*calls)


@pytest.mark.slow
def test_killed_hosts_abandoned_commit_is_collected_without_an_event_loop() -> None:
    class Streaming(Raw):
        @method
        async def stream(self) -> AsyncIterator[bytes | None]:
            yield await self.run(["save 1"])

    async def kill_during_commit() -> None:
        async with ActorTestCluster([Streaming], store=connect(latency_s=0.2)[1]) as cluster:
            actor = cluster.client.actor(Streaming, "a")
            await actor.run(["load"])
            call = asyncio.ensure_future(drain(actor.stream()))
            await cluster.advance(10)
            call.cancel()
            await cluster.advance(10)
            await cluster.kill(cluster.owner(Streaming, "a"))

    asyncio.run(kill_during_commit())
    gc.collect()  # pytest reports an exception in a finalizer
