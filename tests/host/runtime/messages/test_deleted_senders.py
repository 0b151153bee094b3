"""A delayed message that an actor has sent to itself does not store it again after its deletion."""

import asyncio
import uuid
from dataclasses import dataclass, field
from datetime import timedelta

import pytest

from callboard.host import Actor, ActorKey, ActorQuery, DeactivationReason, entries, method, persistent
from callboard.host.stores.scan import list_actor_reminders
from callboard.testing import ActorTestCluster

pytestmark = pytest.mark.virtual_time

DELAY = timedelta(minutes=1)


@dataclass
class Hall:
    holds: int = 0


@dataclass
class NumberedHall(Hall):
    number: uuid.UUID = field(default_factory=uuid.uuid4)


class Event(Actor):
    sends_messages = True
    hall = persistent(Hall)
    seats = entries("seats", int, str)

    async def on_activate(self) -> None:
        self.context.start_task(asyncio.sleep(0))

    async def on_deactivate(self, reason: DeactivationReason) -> None:
        self.hall.holds += 1

    async def on_reminder(self, name: str, payload: bytes) -> None:
        pass

    @method
    async def send_and_delete(self, receiver: str, work: str, due: timedelta | None) -> None:
        await self.context.send(type(self), receiver, due=due).expire(work)
        await self.context.delete()

    @method
    async def expire(self, work: str) -> None:
        match work:
            case "removes":
                await self.seats.delete(7)
                await self.context.cancel_reminder("bill")
            case "sends":
                await self.context.send(type(self), "b").expire("nothing")
            case "changes":
                self.hall.holds += 1
            case "puts":
                await self.seats.put(7, "ann")
            case "reminds":
                await self.context.remind("bill", due_ms=0)


class PipelinedEvent(Event):
    pipeline_turns = True


class NumberedEvent(Event):
    hall = persistent(NumberedHall)


async def list_stored(kind: type[Event], receiver: str, work: str, due: timedelta | None = DELAY) -> list[str]:
    async with ActorTestCluster([kind]) as cluster:
        await cluster.client.actor(kind, "a").send_and_delete(receiver, work, due)
        await cluster.advance(70_000)
        await cluster.stop("host-1")
        key = ActorKey("default", kind.__name__, "a")
        assert not await list_actor_reminders(cluster.store, key, with_messages=True)
        return list(await cluster.store.list_actors(ActorQuery("default", kind.__name__)))


@pytest.mark.parametrize("kind", [Event, PipelinedEvent, NumberedEvent])
@pytest.mark.parametrize("work", ["nothing", "removes"])
async def test_message_that_changes_nothing_stores_nothing(kind: type[Event], work: str) -> None:
    assert await list_stored(kind, "a", work) == []


@pytest.mark.parametrize("work", ["changes", "puts", "reminds"])
async def test_message_that_changes_something_creates_the_actor(work: str) -> None:
    assert await list_stored(Event, "a", work) == ["a"]


async def test_further_message_stores_only_a_default_that_is_generated() -> None:
    assert await list_stored(Event, "a", "sends") == ["b"]
    assert await list_stored(NumberedEvent, "a", "sends") == ["a", "b"]


async def test_other_messages_create_their_receiver() -> None:
    assert await list_stored(Event, "b", "nothing") == ["b"]
    assert await list_stored(Event, "a", "nothing", due=None) == ["a"]
