"""A caller gets SaveFailedError if, and only if, the turn's own commit has failed."""

import asyncio
import pickle
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import pytest

from callboard.host import (
    ActivationFailedError,
    Actor,
    ActorFailedError,
    Commit,
    MemoryStore,
    SaveFailedError,
    StateError,
    StoreError,
    StoreUnavailableError,
    method,
    persistent,
)
from callboard.testing import ActorTestCluster


class FullStore(MemoryStore):
    """Fails the commits of actors with the id "full", and all but the first of those with the id "filling"."""

    async def commit(self, commit: Commit) -> int:
        await asyncio.sleep(0.1)
        if commit.key.actor_id == "full" or (commit.key.actor_id == "filling" and commit.expected_version):
            raise StoreUnavailableError("the disk is full")
        return await super().commit(commit)


class Tally(Actor):
    count = persistent(int)

    @method
    async def add(self) -> None:
        self.count += 1

    @method
    async def add_and_save(self) -> None:
        self.count += 1
        await self.context.save_state()

    @method
    async def save_in_task(self) -> None:
        self.count += 1
        await asyncio.create_task(self.context.save_state())

    @method
    async def save_in_group(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.add_and_save())

    @method
    async def delete(self) -> None:
        await self.context.delete()

    @method
    async def stream(self) -> AsyncIterator[int]:
        self.count += 1
        yield self.count

    @method(interleave=True)
    async def stream_interleaved(self) -> AsyncIterator[int]:
        await self.context.remind("later", due_ms=10**9)
        yield self.count

    async def on_reminder(self, name: str, payload: bytes) -> None: ...

    @method
    async def raise_after_failed_save(self) -> None:
        with suppress(StoreUnavailableError):
            await self.add_and_save()
        raise StoreUnavailableError("the application's own store is down")

    @method
    async def call_other(self) -> None:
        await self.context.actor(Tally, "full").add()

    @method
    async def raise_cause_of_other(self) -> None:
        try:
            await self.context.actor(Tally, "full").add_and_save()
        except SaveFailedError as error:
            raise error.__cause__ or error from None


class Raw(Actor):
    @method
    async def write(self) -> None:
        await self.context.save_bytes(b"state")

    @method
    async def write_text(self) -> None:
        await self.context.save_bytes("state")  # type: ignore[arg-type]


class Eager(Tally):
    async def on_activate(self) -> None:
        await self.add_and_save()


class Batched(Actor):
    batch_turns = True
    count = persistent(int)

    @method
    async def add(self, *, is_valid: bool = True) -> None:
        invalid: Any = "many"
        self.count = self.count + 1 if is_valid else invalid


@pytest.mark.parametrize("local", [False, True])
@pytest.mark.parametrize(
    ("kind", "actor_id", "name", "expected", "cause"),
    [
        (Tally, "full", "add", SaveFailedError, StoreUnavailableError),
        (Tally, "full", "add_and_save", SaveFailedError, StoreUnavailableError),
        (Tally, "full", "save_in_task", SaveFailedError, StoreUnavailableError),
        (Tally, "full", "save_in_group", SaveFailedError, ExceptionGroup),
        (Raw, "full", "write_text", ActorFailedError, StoreError),
        (Tally, "full", "delete", SaveFailedError, StoreUnavailableError),
        (Tally, "full", "stream", SaveFailedError, StoreUnavailableError),
        (Tally, "full", "stream_interleaved", SaveFailedError, StoreUnavailableError),
        (Raw, "full", "write", SaveFailedError, StoreUnavailableError),
        (Eager, "full", "add", ActivationFailedError, StoreUnavailableError),
        (Tally, "full", "raise_after_failed_save", ActorFailedError, StoreUnavailableError),
        (Tally, "outer", "call_other", ActorFailedError, SaveFailedError),
        (Tally, "outer", "raise_cause_of_other", ActorFailedError, StoreUnavailableError),
    ],
)
@pytest.mark.slow
async def test_only_the_turns_own_commit_is_a_save_failure(
    *, kind: type[Actor], actor_id: str, name: str, expected: type[ActorFailedError], cause: type, local: bool
) -> None:
    async with ActorTestCluster([Tally, Raw, Eager], store=FullStore()) as cluster:
        client = cluster.hosts["host-1"].client if local else cluster.client
        call = getattr(client.actor(kind, actor_id), name)()
        with pytest.raises(ActorFailedError) as failed:
            await (anext(call) if isinstance(call, AsyncIterator) else call)
    for error in (failed.value, pickle.loads(pickle.dumps(failed.value))):  # noqa: S301
        assert type(error) is expected
        assert type(error.__cause__) is cause
        assert error.definite is (expected is ActivationFailedError)


async def test_failed_commit_of_a_batch_is_a_save_failure_for_each_call() -> None:
    async with ActorTestCluster([Batched], store=FullStore()) as cluster:
        batched = cluster.client.actor(Batched, "filling")
        outcomes = await asyncio.gather(*(batched.add() for _ in range(4)), return_exceptions=True)
    assert [type(outcome) for outcome in outcomes] == [type(None), SaveFailedError, SaveFailedError, SaveFailedError]


async def test_state_that_cannot_be_stored_is_a_save_failure_with_or_without_a_batch() -> None:
    async with ActorTestCluster([Batched], store=FullStore()) as cluster:
        batched = cluster.client.actor(Batched, "a")
        with pytest.raises(SaveFailedError) as alone:
            await batched.add(is_valid=False)
        calls = [batched.add(), batched.add(), batched.add(is_valid=False), batched.add()]
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert isinstance(alone.value.__cause__, StateError)
    assert [type(outcome) for outcome in outcomes] == [type(None), type(None), SaveFailedError, type(None)]
