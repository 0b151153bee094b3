"""A new actor's defaults are stored by its first successful turn, and by nothing else."""

import asyncio
from dataclasses import dataclass, field
from uuid import UUID, uuid4

import pytest

from callboard.host import (
    Actor,
    ActorFailedError,
    ActorKey,
    ActorQuery,
    CallError,
    DeactivationReason,
    MemoryStore,
    Stored,
    method,
    persistent,
)
from callboard.testing import ActorTestCluster

pytestmark = pytest.mark.virtual_time


@dataclass
class State:
    number: UUID = field(default_factory=uuid4)


class Lot(Actor):
    state = persistent(State)
    idle_timeout_ms = 5_000

    @method
    async def read(self) -> UUID:
        return self.state.number

    @method(interleave=True)
    async def peek(self) -> UUID:
        return self.state.number

    @method
    async def fail(self) -> None:
        raise ValueError


class LotWithHooks(Lot):
    async def on_activate(self) -> None:
        self.first_number = self.state.number

    async def on_deactivate(self, reason: DeactivationReason) -> None:
        pass

    @method
    async def is_consistent(self) -> bool:
        return self.first_number == self.state.number


class SlowStore(MemoryStore):
    async def load(self, key: ActorKey, fence: int) -> Stored:
        await asyncio.sleep(1.2)
        return await super().load(key, fence)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Lot, LotWithHooks])
@pytest.mark.parametrize(("name", "timeout_ms"), [("read", 1_000), ("peek", 1_000), ("fail", 5_000)])
async def test_unsuccessful_call_stores_nothing(kind: type[Lot], name: str, timeout_ms: int) -> None:
    async with ActorTestCluster([kind], store=SlowStore()) as cluster:
        with pytest.raises(CallError):
            await getattr(cluster.client.actor(kind, "a", timeout_ms=timeout_ms), name)()
        await cluster.advance(30_000)
        assert not len(cluster.hosts["host-1"]._runtime.table)
        assert not await cluster.store.list_actors(ActorQuery("default", kind.__name__))


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Lot, LotWithHooks])
@pytest.mark.parametrize("name", ["read", "peek"])
async def test_returned_default_survives_a_crash(kind: type[Lot], name: str) -> None:
    async with ActorTestCluster([kind]) as cluster:
        read = getattr(cluster.client.actor(kind, "a", timeout_ms=60_000), name)
        number = await read()
        await cluster.kill("host-1")
        await cluster.add_host()
        assert await read() == number


async def test_rollback_keeps_the_defaults_that_on_activate_saw() -> None:
    async with ActorTestCluster([LotWithHooks]) as cluster:
        lot = cluster.client.actor(LotWithHooks, "a")
        with pytest.raises(ActorFailedError):
            await lot.fail()
        assert await lot.is_consistent()
