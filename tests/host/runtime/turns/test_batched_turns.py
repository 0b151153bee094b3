"""Tests `batch_turns` with deadlines, moves, timers and tasks. test_atomic_turns.py compares it with the model."""

import asyncio
import functools
from collections.abc import AsyncIterator
from typing import Any, ClassVar

import pytest

from callboard.host import (
    Actor,
    ActorFailedError,
    CallError,
    Commit,
    MemoryStore,
    OutcomeUnknownError,
    StoreUnavailableError,
    method,
    persistent,
)
from callboard.host.actor.definition import ActorType
from callboard.host.stores.base import VALUE_BYTES_MAX
from callboard.testing import ActorTestCluster


class Log(Actor):
    batch_turns = True
    entries = persistent(list[str])
    ran: ClassVar[list[str]] = []

    @method
    async def add(self, entry: str) -> list[str]:
        self.ran.append(entry)
        invalid: dict[str, Any] = {"mistyped": 1, "huge": "x" * VALUE_BYTES_MAX} if entry.isupper() else {}
        self.entries.append(invalid.get(entry.lower(), entry))
        if "spawn" in entry:
            self.context.start_timer(entry, lambda: self.ran.append(f"timer of {entry}"), due_ms=0)
            self.context.start_task(self._add_later(f"task of {entry}"))
        if "raise" in entry:
            raise ValueError(entry)
        if entry == "deactivate":
            self.context.deactivate()
        return [] if invalid else self.entries

    async def _add_later(self, entry: str) -> None:
        await self.context.actor(Log, "a").is_stored()  # waits for the batch
        self.ran.append(entry)

    @method
    async def is_stored(self) -> bool:
        return self.entries[-1].encode() in (await self.context.load_bytes() or b"")


class SlowStore(MemoryStore):
    """Takes a second per commit. Commit number `fails` raises, and commit number `hangs` takes an hour."""

    commits = fails = hangs = 0

    async def commit(self, commit: Commit) -> int:
        self.commits += 1
        await asyncio.sleep(3600 if self.commits == self.hangs else 1)
        if self.commits == self.fails:
            raise StoreUnavailableError("not written")
        return await super().commit(commit)


@pytest.fixture
def store() -> SlowStore:
    Log.ran.clear()
    return SlowStore()


async def add_all(cluster: ActorTestCluster, *entries: str) -> list[Any]:
    """Queue calls behind one that commits alone, and return their outcomes."""
    calls = map(cluster.client.actor(Log, "a").add, ("first", *entries))
    return (await asyncio.gather(*calls, return_exceptions=True))[1:]


@pytest.mark.slow
async def test_queued_calls_share_bounded_commits_in_order(store: SlowStore) -> None:
    async with ActorTestCluster([Log], hosts=1, store=store) as cluster:
        entries = [str(number) for number in range(150)]
        assert (await add_all(cluster, *entries))[-1] == ["first", *entries]
        assert store.commits == 3


@pytest.mark.parametrize("bad", ["spawn and raise", "MISTYPED", "HUGE"])
async def test_a_failed_turn_rolls_back_only_itself(store: SlowStore, bad: str) -> None:
    async with ActorTestCluster([Log], hosts=1, store=store) as cluster:
        _, failed, last = await add_all(cluster, "spawn", bad, "last")
        await cluster.advance(5000)
        assert isinstance(failed, ActorFailedError)
        assert (last, store.commits) == (["first", "spawn", "last"], 2)
        assert sorted(Log.ran[4:]) == ["task of spawn", "timer of spawn"]


@pytest.mark.parametrize("fault", ["fails", "hangs"])
async def test_a_failed_commit_fails_and_undoes_all_turns(store: SlowStore, fault: str) -> None:
    setattr(store, fault, 2)
    async with ActorTestCluster([Log], hosts=1, store=store) as cluster:
        for error in await add_all(cluster, "spawn", "raise", "last"):
            assert isinstance(error, CallError)
            assert not error.definite
            assert "ValueError" not in str(error)
        assert await cluster.client.actor(Log, "a").add("next") == ["first", "next"]
        assert Log.ran == ["first", "spawn", "raise", "last", "next"]


async def test_callers_that_give_up_do_not_affect_the_others(store: SlowStore) -> None:
    async with ActorTestCluster([Log], hosts=1, store=store) as cluster:
        _, expired, cancelled, last = (
            asyncio.ensure_future(cluster.client.actor(Log, "a", timeout_ms=timeout_ms).add(entry))
            for entry, timeout_ms in {"a": 9000, "b": 1600, "c": 9000, "d": 9000}.items()
        )
        with pytest.raises(OutcomeUnknownError):
            await expired
        cancelled.cancel()
        assert await last == Log.ran == ["a", "b", "c", "d"]


async def test_a_method_that_awaits_sees_only_committed_state(store: SlowStore) -> None:
    async with ActorTestCluster([Log], hosts=1, store=store) as cluster:
        log = cluster.client.actor(Log, "a")
        assert (await asyncio.gather(log.add("a"), log.add("b"), log.add("c"), log.is_stored(), log.add("d")))[3]


async def test_deactivation_ends_the_batch(store: SlowStore) -> None:
    async with ActorTestCluster([Log], hosts=1, store=store) as cluster:
        assert (await add_all(cluster, "a", "deactivate", "b"))[-1] == Log.ran == ["first", "a", "deactivate", "b"]
        assert store.commits == 3


async def test_a_move_waits_for_the_commit(store: SlowStore) -> None:
    async with ActorTestCluster([Log], hosts=2, store=store) as cluster:
        calls = asyncio.ensure_future(add_all(cluster, "a", "b"))
        await cluster.advance(1200)
        await cluster.move(Log, "a")
        assert await cluster.client.actor(Log, "a").add("c") == [*(await calls)[-1], "c"] == Log.ran


async def test_a_subscription_shares_the_commits_of_a_batch(store: SlowStore) -> None:
    class Watched(Log):
        type_name = "Log"

        @method(interleave=True)
        async def follow(self) -> AsyncIterator[int]:
            while len(self.entries) < 51:
                yield len(self.entries)
                await self.context.wait_for_change()

    async def follow() -> list[int]:
        return [count async for count in cluster.client.actor(Watched, "a").follow()]

    async with ActorTestCluster([Watched], hosts=1, store=store) as cluster:
        seen = asyncio.ensure_future(follow())
        await cluster.advance(100)
        await add_all(cluster, *map(str, range(50)))
        assert (await seen, store.commits) == ([0, 1], 2)


@method
async def stream(self: Actor) -> AsyncIterator[int]:
    yield 1


@functools.wraps(Log.is_stored)
def hides_await(self: Log) -> Any:
    return Log.is_stored(self)


@pytest.mark.parametrize(
    ("base", "members", "problem"),
    [
        (Actor, {"batch_turns": True}, "no persistent attribute"),
        (Log, {"reentrant": True}, "is reentrant"),
        (Log, {"add": stream}, "there is none"),
        (Log, {"add": hides_await}, "there is none"),
        (Log, {"batch_turns": 50}, "50 is neither"),
    ],
)
def test_batch_turns_is_rejected_on_incompatible_actor_classes(
    base: type[Actor], members: dict[str, Any], problem: str
) -> None:
    with pytest.raises(TypeError, match=f"Bad.batch_turns.*{problem}"):
        ActorType.from_class(type("Bad", (base,), members))
