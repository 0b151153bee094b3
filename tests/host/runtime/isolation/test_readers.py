"""Interleaving methods, subscriptions and tasks read the latest savepoint, and cannot change it."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, ClassVar
from unittest.mock import patch
from uuid import uuid4

import pytest

from callboard.host import (
    Actor,
    ActorFailedError,
    Commit,
    MemoryStore,
    MessageLimitError,
    OutcomeUnknownError,
    SaveFailedError,
    StateError,
    entries,
    method,
    persistent,
)
from callboard.host.actor.state import Persistent, PersistentAttribute
from callboard.testing import ActorTestCluster
from harness.seeded_bugs import BUGS, inject_bug

pytestmark = pytest.mark.virtual_time

REMEDY = "without `interleave=True`"


@dataclass
class Accounts:
    checking: int = 100
    savings: int = 0
    id: str = field(default_factory=lambda: uuid4().hex)


class Bank(Actor):
    """Runs the test's own code in each kind of turn."""

    sends_messages = True
    accounts = persistent(Accounts)
    statement = entries("statement", int, int)
    script: ClassVar[Callable[[Any], Any]]
    attempts = 0

    async def run_script(self) -> None:
        if asyncio.iscoroutine(result := Bank.script(self)):
            await result

    @method
    async def transfer(self, declines: int = 0) -> None:
        self.accounts.checking -= 10
        await asyncio.sleep(1)
        self.attempts += 1
        if self.attempts <= declines:
            raise ConnectionError("declined")
        self.accounts.savings += 10

    @method
    async def transfer_by(self, how: str) -> None:
        if how == "reminder":
            await self.context.remind("transfer", due_ms=0)
        else:
            await self.context.send(Bank, "a").transfer(declines=1)

    async def on_reminder(self, name: str, payload: bytes) -> None:
        await self.transfer(declines=1)

    @method
    async def read(self) -> tuple[int, int]:
        return self.accounts.checking, self.accounts.savings

    @method
    async def write(self) -> None:
        await self.run_script()

    @method(interleave=True)
    async def peek(self) -> Accounts:
        return self.accounts

    @method(interleave=True)
    async def beside(self) -> None:
        await self.run_script()

    @method(interleave=True)
    async def follow(self) -> AsyncGenerator[int]:
        while True:
            yield self.accounts.savings
            await self.context.wait_for_change()

    @method(interleave=True)
    async def stream(self) -> AsyncGenerator[None]:
        await self.run_script()
        yield


async def first(stream: AsyncGenerator[Any]) -> Any:
    async with aclosing(stream):
        return await anext(stream)


def run(bank: Bank, where: str, script: Callable[[Any], Any]) -> Awaitable[None]:
    Bank.script = script
    return first(bank.stream()) if where == "stream" else getattr(bank, where)()


def withdraw(accounts: Accounts) -> None:
    accounts.checking -= 1


def make_index(actor: Any) -> None:
    actor.index = {"main": actor.accounts}


# -- what readers see


@pytest.mark.parametrize("writer", ["call", "reminder", "message"])
async def test_readers_neither_see_nor_store_half_of_a_method_that_fails(writer: str) -> None:
    async with ActorTestCluster([Bank]) as cluster:
        bank = cluster.client.actor(Bank, "a")
        writing = asyncio.ensure_future(bank.transfer(declines=1) if writer == "call" else bank.transfer_by(writer))
        await cluster.advance(500)

        assert (await bank.peek()).checking == 100
        assert await first(bank.follow()) == 0

        await asyncio.gather(writing, return_exceptions=True)
        await cluster.advance(30_000)
        assert await bank.read() == ((100, 0) if writer == "call" else (90, 10))  # a retry charges once


async def test_reader_sees_progress_that_the_method_has_saved() -> None:
    async def work(actor: Bank) -> None:
        actor.accounts.savings = 1
        await actor.context.save_state()
        actor.accounts.savings = 2
        await asyncio.sleep(1)

    async with ActorTestCluster([Bank]) as cluster:
        bank = cluster.client.actor(Bank, "a")
        working = asyncio.ensure_future(run(bank, "write", work))
        await cluster.advance(500)
        assert (await bank.peek()).savings == 1
        await working
        assert (await bank.peek()).savings == 2


async def test_random_default_that_a_reader_has_shown_is_stored() -> None:
    async with ActorTestCluster([Bank], hosts=2) as cluster:
        bank = cluster.client.actor(Bank, "a")
        failing = asyncio.ensure_future(bank.transfer(declines=1))
        await cluster.advance(500)
        shown = await bank.peek()
        await asyncio.gather(failing, return_exceptions=True)
        await cluster.move(Bank, "a")
        assert await bank.peek() == shown


@pytest.mark.slow
@pytest.mark.parametrize("where", ["beside", "stream"])
async def test_readers_thread_reads_the_state(where: str) -> None:
    seen = []
    async with ActorTestCluster([Bank]) as cluster:
        bank = cluster.client.actor(Bank, "a")
        await bank.transfer()
        await run(bank, where, lambda actor: asyncio.to_thread(lambda: seen.append(actor.accounts.savings)))
    assert seen == [10]


async def test_method_is_told_if_its_own_call_would_miss_its_changes() -> None:
    async def change_and_peek(actor: Bank) -> None:
        withdraw(actor.accounts)
        await actor.context.actor(Bank, "a").peek()

    async with ActorTestCluster([Bank]) as cluster:
        with pytest.raises(ActorFailedError, match="call save_state before the call that comes back"):
            await run(cluster.client.actor(Bank, "a"), "write", change_and_peek)


# -- readers that write


@pytest.mark.slow
@pytest.mark.parametrize("where", ["beside", "stream"])
@pytest.mark.parametrize(
    ("script", "cause"),
    [
        pytest.param(lambda actor: withdraw(actor.accounts), StateError, id="in place"),
        pytest.param(lambda actor: setattr(actor, "accounts", Accounts(0)), StateError, id="assigns"),
        pytest.param(lambda actor: withdraw(actor.accounts) or actor.context.save_state(), StateError, id="saves"),
        pytest.param(lambda actor: withdraw(actor.index["main"]), StateError, id="through an index"),
        pytest.param(lambda actor: actor.statement.put(1, 1), RuntimeError, id="entry"),
        pytest.param(lambda actor: actor.context.delete(), RuntimeError, id="deletes"),
    ],
)
async def test_reader_that_writes_fails_with_the_remedy(where: str, script: Any, cause: type) -> None:
    async with ActorTestCluster([Bank]) as cluster:
        bank = cluster.client.actor(Bank, "a")
        await run(bank, "write", make_index)
        with pytest.raises(ActorFailedError, match=REMEDY) as failed:
            await run(bank, where, script)
        assert not isinstance(failed.value, SaveFailedError), "that would invite a retry"
        assert type(failed.value.__cause__) is cause
        assert ((await bank.peek()).checking, await bank.read()) == (100, (100, 0))


@pytest.mark.slow
@pytest.mark.parametrize("in_child", [False, True])
async def test_write_through_an_index_is_neither_stored_nor_lost_with_a_running_method(in_child: bool) -> None:
    async def write_through_index(actor: Any) -> None:
        await asyncio.sleep(0.1)
        withdraw(actor.index["main"])

    async def write_in_child(actor: Any) -> None:
        await asyncio.gather(write_through_index(actor))

    async with ActorTestCluster([Bank]) as cluster:
        bank = cluster.client.actor(Bank, "a")
        await run(bank, "write", make_index)
        transfer = asyncio.ensure_future(bank.transfer())
        await cluster.advance(500)
        with pytest.raises(ActorFailedError, match=REMEDY):
            await run(bank, "beside", write_in_child if in_child else write_through_index)
        with pytest.raises(ActorFailedError, match="other code has changed the state"):
            await transfer
        assert await bank.read() == (100, 0)


@pytest.mark.slow
@pytest.mark.catches("steps_are_not_watched")
async def test_acknowledged_write_through_an_index_is_detected() -> None:
    with inject_bug(BUGS["steps_are_not_watched"]), pytest.raises(pytest.fail.Exception, match="DID NOT RAISE"):
        await test_write_through_an_index_is_neither_stored_nor_lost_with_a_running_method(in_child=False)


async def test_callback_that_writes_through_a_reference_is_not_stored(caplog: pytest.LogCaptureFixture) -> None:
    async with ActorTestCluster([Bank]) as cluster:
        bank, loop = cluster.client.actor(Bank, "a"), asyncio.get_running_loop()
        await run(bank, "write", lambda actor: loop.call_later(1, withdraw, actor.accounts))
        await bank.peek()
        await cluster.advance(2000)
        assert (await bank.peek()).checking == 100
        assert await bank.read() == (100, 0)
    assert "the state has changed outside a turn" in caplog.text


async def test_subscription_that_writes_fails_alone_at_its_second_attempt() -> None:
    async with ActorTestCluster([Bank]) as cluster:
        bank = cluster.client.actor(Bank, "a")
        await bank.transfer()
        await first(bank.follow())  # the next subscription shares its snapshot
        with pytest.raises(ActorFailedError, match="subscribe again") as shared:
            await run(bank, "stream", lambda actor: setattr(actor.accounts, "savings", -1))
        assert isinstance(shared.value.__cause__, OutcomeUnknownError)

        guilty, innocent = await asyncio.gather(first(bank.stream()), first(bank.follow()), return_exceptions=True)
        assert isinstance(guilty, ActorFailedError)
        assert (type(guilty.__cause__), innocent) == (StateError, 10)


async def count_by_attribute(actor: Any, accounts: Accounts) -> None:
    await asyncio.sleep(1)
    withdraw(actor.accounts)
    await asyncio.sleep(60)


async def count_by_variable(actor: Any, accounts: Accounts) -> None:
    await asyncio.sleep(0.1)
    accounts = actor.accounts
    for _ in range(9):
        await asyncio.sleep(0.1)
    withdraw(accounts)
    await asyncio.sleep(60)


async def count_by_argument(actor: Any, accounts: Accounts) -> None:
    for _ in range(10):
        await asyncio.sleep(0.1)
    withdraw(accounts)
    await asyncio.sleep(60)


@pytest.mark.slow
@pytest.mark.parametrize("where", ["write", "beside"])
@pytest.mark.parametrize("work", [count_by_attribute, count_by_variable, count_by_argument])
async def test_task_that_writes_is_cancelled_at_its_first_write(
    work: Any, where: str, caplog: pytest.LogCaptureFixture
) -> None:
    tasks = []
    async with ActorTestCluster([Bank]) as cluster:
        bank = cluster.client.actor(Bank, "a")
        await run(bank, where, lambda actor: tasks.append(actor.context.start_task(work(actor, actor.accounts))))
        await cluster.advance(1100)
        assert tasks[0].cancelled()
        assert ((await bank.peek()).checking, await bank.read()) == (100, (100, 0))  # nobody else is blamed
    (record,) = caplog.records
    assert record.levelname == "ERROR"
    assert f"task {work.__name__}" in record.message
    assert REMEDY in record.message


async def test_plain_asyncio_task_that_writes_is_cancelled(caplog: pytest.LogCaptureFixture) -> None:
    tasks = []
    async with ActorTestCluster([Bank]) as cluster:
        bank = cluster.client.actor(Bank, "a")
        await run(bank, "write", lambda actor: tasks.append(asyncio.create_task(count_by_attribute(actor, Accounts()))))
        await cluster.advance(1100)
        assert tasks[0].cancelled()
    assert REMEDY in caplog.text


class LazyBank(Bank):
    """Builds its index at the first use, which may be a reader's."""

    @cached_property
    def index(self) -> dict[str, Accounts]:
        return {"main": self.accounts}


@pytest.mark.slow
@pytest.mark.parametrize("where", ["beside", "stream"])
async def test_write_through_an_index_of_a_readers_copy_is_not_acknowledged(where: str) -> None:
    async with ActorTestCluster([LazyBank]) as cluster:
        bank = cluster.client.actor(LazyBank, "a")
        await run(bank, where, lambda actor: actor.index)
        with pytest.raises(ActorFailedError, match="build indexes in on_activate"):
            await run(bank, "write", lambda actor: withdraw(actor.index["main"]))
        await bank.write()  # the next activation builds it for the writer
        assert await bank.read() == (99, 0)


@pytest.mark.parametrize("has_ended", [True, False])
async def test_write_through_a_readers_index_that_is_then_dropped_is_not_acknowledged(has_ended: bool) -> None:
    async def build_index(actor: LazyBank) -> None:
        assert actor.index
        await asyncio.sleep(1)

    async with ActorTestCluster([LazyBank]) as cluster:
        bank = cluster.client.actor(LazyBank, "a")
        reader = asyncio.ensure_future(run(bank, "beside", build_index))
        await cluster.advance(2000 if has_ended else 500)
        with pytest.raises(ActorFailedError, match="build indexes in on_activate"):
            await run(bank, "write", lambda actor: withdraw(vars(actor).pop("index")["main"]))
        await asyncio.gather(reader, return_exceptions=True)
        assert await bank.read() == (100, 0)


@pytest.mark.slow
@pytest.mark.parametrize("where", ["beside", "stream"])
async def test_write_through_a_global_cache_of_a_readers_copy_is_not_acknowledged(where: str) -> None:
    cache = list[Accounts]()
    async with ActorTestCluster([Bank]) as cluster:
        bank = cluster.client.actor(Bank, "a")
        await run(bank, where, lambda actor: cache.append(actor.accounts))
        for _ in range(6):  # each makes a newer snapshot
            await bank.transfer()
            await bank.peek()
        with pytest.raises(ActorFailedError, match="in an attribute or a cache"):
            await run(bank, "write", lambda _: withdraw(cache[0]))


async def test_writer_is_not_blamed_for_the_change_of_a_reader_that_has_failed() -> None:
    def change_and_fail(actor: Bank) -> None:
        withdraw(accounts := actor.accounts)
        raise ValueError(accounts.checking)  # the captured log keeps this frame

    async with ActorTestCluster([Bank]) as cluster:
        bank = cluster.client.actor(Bank, "a")
        with pytest.raises(ActorFailedError, match="99"):
            await run(bank, "beside", change_and_fail)
        assert await bank.read() == (100, 0)


async def test_index_of_a_readers_copy_does_not_go_stale(caplog: pytest.LogCaptureFixture) -> None:
    seen = []
    async with ActorTestCluster([LazyBank]) as cluster:
        bank = cluster.client.actor(LazyBank, "a")
        await run(bank, "beside", lambda actor: seen.append(actor.index["main"].savings))
        await bank.transfer()
        await bank.beside()
    assert seen == [0, 10]
    assert "build indexes in on_activate" in caplog.text


# -- reminders


async def test_interleaving_method_cancels_the_reminder_that_a_running_method_has_set() -> None:
    async def set_and_wait(actor: Bank) -> None:
        await actor.context.remind("transfer", due_ms=5000)
        await asyncio.sleep(1)

    async def cancel(actor: Bank) -> None:
        assert await actor.context.cancel_reminder("transfer")

    async with ActorTestCluster([Bank]) as cluster:
        bank = cluster.client.actor(Bank, "a")
        setting = asyncio.ensure_future(run(bank, "write", set_and_wait))
        await cluster.advance(500)
        await run(bank, "beside", cancel)
        await setting
        await cluster.advance(30_000)
        assert await bank.read() == (100, 0)


@pytest.mark.slow
@pytest.mark.catches("last_commit_of_a_reminder_wins")
async def test_reminder_that_survives_its_cancellation_is_detected() -> None:
    with inject_bug(BUGS["last_commit_of_a_reminder_wins"]), pytest.raises(AssertionError, match="90"):
        await test_interleaving_method_cancels_the_reminder_that_a_running_method_has_set()


class SlowStore(MemoryStore):
    """Takes 10 ms for a commit, and rejects those with a message."""

    commits = 0

    async def commit(self, commit: Commit) -> int:
        self.commits += 1
        await asyncio.sleep(0.01)
        if commit.messages:
            raise MessageLimitError("too many")
        return await super().commit(commit)


class Planner(Actor):
    sends_messages = True

    @method(interleave=True)
    async def plan(self, sends: bool = False) -> None:
        await self.context.remind("report", due_ms=10**9)
        if sends:
            await self.context.send(Bank, "a").transfer()

    async def on_reminder(self, name: str, payload: bytes) -> None: ...


@pytest.mark.slow
async def test_interleaving_methods_share_commits() -> None:
    async with ActorTestCluster([Planner], store=(store := SlowStore())) as cluster:
        planner = cluster.client.actor(Planner, "a")
        await asyncio.gather(*(planner.plan() for _ in range(100)))
    assert store.commits <= 3


async def test_limit_fails_only_its_own_turn_in_a_shared_commit() -> None:
    async with ActorTestCluster([Planner, Bank], store=SlowStore()) as cluster:
        planner = cluster.client.actor(Planner, "a")
        outcomes = await asyncio.gather(*(planner.plan(number == 2) for number in range(5)), return_exceptions=True)
    assert [type(each) for each in outcomes] == [type(None)] * 2 + [SaveFailedError] + [type(None)] * 2


# -- cost


class Encodings:
    """Counts the encodings of whole states."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.count = 0
        for kind, name in [
            (Persistent, "encode"),
            (Persistent, "encode_change"),
            (Persistent, "is_unchanged"),
            (PersistentAttribute, "fingerprint"),
        ]:
            monkeypatch.setattr(kind, name, self._wrap(getattr(kind, name)))

    def _wrap(self, original: Any) -> Any:
        def counting(*arguments: Any, **named: Any) -> Any:
            self.count += 1
            return original(*arguments, **named)

        return counting


@pytest.mark.slow
async def test_one_change_costs_few_encodings_for_any_number_of_subscribers(monkeypatch: pytest.MonkeyPatch) -> None:
    encodings, costs = Encodings(monkeypatch), []
    async with ActorTestCluster([Bank]) as cluster:
        for subscribers in (2, 50):
            bank = cluster.client.actor(Bank, str(subscribers))
            await bank.read()
            streams = [bank.follow() for _ in range(subscribers)]
            await asyncio.gather(*map(anext, streams))
            encodings.count = 0
            with patch.object(Persistent, "decode", autospec=True, side_effect=Persistent.decode) as decode:
                await bank.transfer()
                assert await asyncio.gather(*map(anext, streams)) == [10] * subscribers
            costs.append((encodings.count, decode.call_count))
            await asyncio.gather(*(each.aclose() for each in streams))
    assert all(encoded <= 5 and decoded == 1 for encoded, decoded in costs), costs


@pytest.mark.slow
async def test_readers_that_no_longer_use_the_state_encode_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    class Ticking(Bank):
        async def on_activate(self) -> None:
            self.context.start_task(self.tick())

        async def tick(self) -> None:
            await asyncio.sleep(0.1)
            for _ in range(self.accounts.checking):
                await asyncio.sleep(1)

        @method(interleave=True)
        async def ticks(self) -> AsyncGenerator[int]:
            for number in range(self.accounts.checking):
                yield number
                await asyncio.sleep(1)

    encodings = Encodings(monkeypatch)
    async with ActorTestCluster([Ticking]) as cluster, aclosing(cluster.client.actor(Ticking, "a").ticks()) as ticks:
        async for number in ticks:
            if number == 10:
                encodings.count = 0
            if number == 20:
                break
        assert encodings.count == 0
