"""Tests `pipeline_turns` with limits, keys, timers and moves. test_atomic_turns.py compares it with the model."""

import asyncio
from datetime import timedelta
from typing import Any, ClassVar

import pytest

from callboard.host import (
    Actor,
    ActorFailedError,
    CallError,
    Commit,
    MemoryStore,
    SaveFailedError,
    StoreError,
    StoreUnavailableError,
    entries,
    method,
    persistent,
)
from callboard.host.actor.definition import ActorType
from callboard.host.runtime.activations.activation import PIPELINED_MAX
from callboard.host.stores.entries import CHANGES_MAX
from callboard.testing import ActorTestCluster


class Journal(Actor):
    pipeline_turns = True
    names = persistent(list[str])
    lines = entries("lines", int, str)
    ran: ClassVar[list[str]] = []

    @method
    async def add(self, name: str) -> list[str]:
        found = list(self.names)
        if "save" in name:
            await self.context.save_state()
        self.ran.append(name)
        self.names.append(name)
        await self.lines.put(len(self.names), name)
        if "timer" in name:
            self.context.start_timer("timer", lambda: self.ran.append(f"fired {name}"), due_ms=5000)
        await asyncio.sleep(0.5 if "slow" in name else 0)
        if "raise" in name:
            raise ValueError(found)
        return [*found, name]

    @method(idempotent=timedelta(hours=1))
    async def add_once(self, name: str) -> list[str]:
        return await self.add(name)

    @method
    async def fill(self, first: int) -> None:
        for number in range(first, first + CHANGES_MAX):
            await self.lines.put(number, "")

    @method
    async def list_lines(self) -> list[str]:
        return list((await self.lines.scan(limit=1000)).values())


class Batching(Journal):
    pipeline_turns = False
    batch_turns = True

    @method
    async def count(self) -> int:
        return len(self.names)


class SlowStore(MemoryStore):
    """Takes 100 ms for a commit, or 3 s for one that adds "stuck". Raises `error` if the state has "bad"."""

    error: Exception = StoreError("too large")

    def __init__(self) -> None:
        super().__init__()
        self.commits: list[Commit] = []

    async def commit(self, commit: Commit) -> int:
        self.commits.append(commit)
        await asyncio.sleep(3 if any(b"stuck" in (value or b"") for _, value in commit.entries) else 0.1)
        if b"bad" in (commit.value or b""):
            raise self.error
        return await super().commit(commit)


@pytest.fixture
def store() -> SlowStore:
    Journal.ran.clear()
    return SlowStore()


async def add_all(cluster: ActorTestCluster, *names: str, kind: type[Journal] = Journal) -> list[Any]:
    return await asyncio.gather(*map(cluster.client.actor(kind, "a").add, names), return_exceptions=True)


async def add_once(cluster: ActorTestCluster, name: str) -> list[str]:
    return await cluster.client.actor(Journal, "a", idempotency_key=name).add_once(name)


async def test_idempotent_calls_that_write_entries_share_bounded_commits(store: SlowStore) -> None:
    async with ActorTestCluster([Journal], hosts=1, store=store) as cluster:
        journal, names = cluster.client.actor(Journal, "a"), list(map(str, range(150)))
        assert (await asyncio.gather(*map(journal.add_once, names)))[-1] == names
        assert await journal.list_lines() == names
        assert len(store.commits) <= 10
        assert max(len(each.entries) for each in store.commits) <= 3 * PIPELINED_MAX  # with two rows for a receipt


async def test_large_changes_do_not_pile_up(store: SlowStore) -> None:
    async with ActorTestCluster([Journal], hosts=1, store=store) as cluster:
        await asyncio.gather(*map(cluster.client.actor(Journal, "a").fill, range(0, 4 * CHANGES_MAX, CHANGES_MAX)))
        assert max(len(each.entries) for each in store.commits) <= 2 * CHANGES_MAX


@pytest.mark.parametrize("error", [StoreError("too large"), StoreUnavailableError("down")])
@pytest.mark.parametrize("later", ["b", "raise", "slow", "slow raise", "save"])
async def test_no_answer_shows_a_state_that_is_not_stored(store: SlowStore, error: Exception, later: str) -> None:
    store.error = error
    async with ActorTestCluster([Journal], hosts=1, store=store) as cluster:
        await add_all(cluster, "a")
        assert [type(each) for each in await add_all(cluster, "bad", later)] == [SaveFailedError] * 2
        assert await add_all(cluster, "c") == [["a", "c"]]
        assert await cluster.client.actor(Journal, "a").list_lines() == ["a", "c"]
        assert "save" not in Journal.ran, "`save_state` must guard the effects that follow it"


async def test_batch_turns_lets_no_method_with_await_act_on_an_unstored_state(store: SlowStore) -> None:
    async with ActorTestCluster([Batching], hosts=1, store=store) as cluster:
        assert (await add_all(cluster, "bad", "b", kind=Batching))[1] == ["b"]


async def test_a_limit_spares_the_earlier_turns_of_a_shared_commit(store: SlowStore) -> None:
    async with ActorTestCluster([Journal], hosts=1, store=store) as cluster:
        _, second, raised, third, *failed = await add_all(cluster, "a", "b", "raise", "c", "bad", "d")
        assert (second, raised.error_type, third) == (["a", "b"], "ValueError", ["a", "b", "c"])
        assert list(map(type, failed)) == [SaveFailedError] * 2


async def test_failed_turns_restore_the_timer_that_they_have_replaced(store: SlowStore) -> None:
    async with ActorTestCluster([Journal], hosts=1, store=store) as cluster:
        await add_all(cluster, "first timer", "bad timer", "last timer")
        await cluster.advance(10_000)
        assert Journal.ran[3:] == ["fired first timer"]


@pytest.mark.parametrize("name", ["b", "raise"])
async def test_a_key_gets_no_answer_from_a_state_that_is_not_stored(store: SlowStore, name: str) -> None:
    async with ActorTestCluster([Journal], hosts=1, store=store) as cluster:
        await add_once(cluster, "a")
        calls = (add_once(cluster, each) for each in ("bad", name, name))
        _, first, repeat = await asyncio.gather(*calls, return_exceptions=True)
        assert isinstance(first, SaveFailedError)
        if name == "raise":
            assert isinstance(repeat, ActorFailedError)
            assert repeat.__cause__ is not None
            assert repeat.__cause__.args == (["a"],)
        else:
            assert repeat == ["a", "b"]


@pytest.mark.parametrize("name", ["b", "raise"])
async def test_a_repeat_during_the_commit_does_not_run_the_method(store: SlowStore, name: str) -> None:
    async with ActorTestCluster([Journal], hosts=1, store=store) as cluster:
        calls = (add_once(cluster, each) for each in ("a", name, name))
        _, first, repeat = await asyncio.gather(*calls, return_exceptions=True)
        assert (str(first), Journal.ran) == (str(repeat), ["a", name])


async def test_a_turn_that_is_cancelled_during_a_shared_commit_loses_nothing(store: SlowStore) -> None:
    async with ActorTestCluster([Journal], hosts=1, store=store) as cluster:
        patient, impatient = (cluster.client.actor(Journal, "a", timeout_ms=each) for each in (10_000, 500))
        calls = patient.add("a"), patient.add("b"), impatient.add("stuck"), patient.add("c")
        _, sender, _, later = await asyncio.gather(*calls, return_exceptions=True)
        assert sender == ["a", "b"]
        assert isinstance(later, SaveFailedError)
        assert isinstance(later.__cause__, StoreUnavailableError), "its change is stored, so the error must allow that"
        assert await patient.add("d") == await patient.list_lines() == ["a", "b", "stuck", "c", "d"]


async def test_a_move_waits_for_all_pending_commits(store: SlowStore) -> None:
    async with ActorTestCluster([Journal], hosts=2, store=store) as cluster:
        adding = asyncio.ensure_future(add_all(cluster, "a", "b", "c"))
        while len(Journal.ran) < 3:
            await cluster.advance(1)
        await cluster.move(Journal, "a")
        assert not any(isinstance(each, CallError) for each in await adding)
        assert await cluster.client.actor(Journal, "a").list_lines() == ["a", "b", "c"]


@pytest.mark.parametrize(
    ("base", "members", "problem"),
    [
        (Actor, {"pipeline_turns": True}, "no persistent attribute"),
        (Journal, {"reentrant": True}, "is reentrant"),
        (Journal, {"pipeline_turns": 50}, "50 is neither"),
    ],
)
def test_incompatible_classes_are_rejected(base: type[Actor], members: dict[str, Any], problem: str) -> None:
    with pytest.raises(TypeError, match=f"Bad.pipeline_turns.*{problem}"):
        ActorType.from_class(type("Bad", (base,), members))
