"""Tests the activation and deactivation hooks."""

from __future__ import annotations

import asyncio
from typing import ClassVar

import pytest

from callboard.host import (
    ActivationFailedError,
    Actor,
    ActorKey,
    Commit,
    DeactivationReason,
    MemoryStore,
    ReentrancyError,
    Stored,
    method,
    persistent,
)
from callboard.host.runtime.turns import lifecycle
from callboard.testing import ActorTestCluster
from tests.support.mail import Mail, language, tenant


class Asks(Actor):
    async def on_activate(self) -> None:
        await self.context.actor(Replies, "b").reply(self.context.actor_id)

    @method(interleave=True)
    async def name(self) -> str:
        return "a"


class Replies(Actor):
    @method
    async def reply(self, whom: str) -> str:
        return await self.context.actor(Asks, whom).name()


class Deregistration(Actor):
    """Calls itself in its last turn."""

    errors: ClassVar[list[str]] = []

    async def on_deactivate(self, reason: DeactivationReason) -> None:
        try:
            await self.context.actor(Deregistration, self.context.actor_id).end()
        except ReentrancyError as error:
            Deregistration.errors.append(str(error))

    @method
    async def begin(self) -> None: ...

    @method
    async def end(self) -> None:
        self.context.deactivate()


async def test_an_activation_deadlock_fails_immediately() -> None:
    async with ActorTestCluster(actors=[Asks, Replies]) as cluster:
        with pytest.raises(ActivationFailedError, match="call cycle: on_activate of"):
            await cluster.client.actor(Asks, "a").name()


async def test_a_deactivation_deadlock_fails_immediately() -> None:
    async with ActorTestCluster(actors=[Deregistration], hosts=2) as cluster:
        await cluster.client.actor(Deregistration, "a").end()
        await cluster.client.actor(Deregistration, "b").begin()
        await cluster.move(Deregistration, "b")
        await cluster.advance(1000)
    assert len(Deregistration.errors) == 2


async def test_each_turn_begins_with_the_context_variables_of_its_activation() -> None:
    async with ActorTestCluster(actors=[Mail]) as cluster:
        for name in ("acme", "acme", "other", "acme"):
            assert await cluster.hosts["host-1"].client.actor(Mail, name).whose() == f"{name} de"
        assert (tenant.get(), language.get()) == ("none", "none")


async def test_a_hook_that_takes_too_long_is_reported() -> None:
    async with ActorTestCluster(actors=[Mail]) as cluster:
        with pytest.raises(ActivationFailedError, match=r"hangs\.on_activate was still running after 600000 ms"):
            await cluster.client.actor(Mail, "hangs", timeout_ms=700_000).whose()


async def test_a_reminder_does_not_mistake_deactivation_for_a_move() -> None:
    async with ActorTestCluster(actors=[Mail]) as cluster:
        await cluster.client.actor(Mail, "a").retire()
        await cluster.advance(1)
        assert await cluster.client.actor(Mail, "a").was_woken()


class SlowStore(MemoryStore):
    """Serves 20 accesses a second, in the order in which they came."""

    def __init__(self) -> None:
        super().__init__()
        self._queue = asyncio.Lock()

    async def load(self, key: ActorKey, fence: int) -> Stored:
        async with self._queue:
            await asyncio.sleep(0.05)
        return await super().load(key, fence)

    async def commit(self, commit: Commit) -> int:
        async with self._queue:
            await asyncio.sleep(0.05)
        return await super().commit(commit)


class Tally(Actor):
    count = persistent(int)

    @method
    async def add(self) -> None:
        self.count += 1


@pytest.mark.virtual_time
@pytest.mark.slow
@pytest.mark.parametrize("loads_max", [10, 300])
async def test_a_burst_of_activations_completes_as_many_calls_as_the_store_allows(
    loads_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lifecycle, "LOADS_MAX", loads_max)
    async with ActorTestCluster(actors=[Tally], hosts=1, store=SlowStore()) as cluster:
        calls = (cluster.client.actor(Tally, str(number)).add() for number in range(300))
        assert (await asyncio.gather(*calls, return_exceptions=True)).count(None) >= 75
        await cluster.client.actor(Tally, "later", timeout_ms=3_000).add()  # no abandoned load is ahead of it
