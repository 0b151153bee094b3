"""An early save in a delayed message does not store the deleted actor that has sent it to itself."""

import uuid
from dataclasses import dataclass, field
from datetime import timedelta

import pytest

from callboard.host import Actor, ActorQuery, method, persistent
from callboard.testing import ActorTestCluster

pytestmark = pytest.mark.virtual_time


@dataclass
class Seats:
    released: int = 0


@dataclass
class SeatsWithCode(Seats):
    code: uuid.UUID = field(default_factory=uuid.uuid4)


class Event(Actor):
    sends_messages = True
    seats = persistent(Seats)

    @method
    async def call_off(self, released: int) -> None:
        await self.context.send(type(self), "gala", due=timedelta(seconds=1)).expire(released)
        await self.context.delete()

    @method
    async def expire(self, released: int) -> None:
        await self.context.save_state(resumes=True)
        self.seats.released += released


class EventWithCode(Event):
    seats = persistent(SeatsWithCode)


@pytest.mark.parametrize(
    ("kind", "released", "is_stored"), [(Event, 0, False), (Event, 1, True), (EventWithCode, 0, True)]
)
async def test_only_a_change_or_a_generated_default_is_saved(kind: type[Event], released: int, is_stored: bool) -> None:
    async with ActorTestCluster([kind]) as cluster:
        await cluster.client.actor(kind, "gala").call_off(released)
        await cluster.advance(5_000)
        assert bool(await cluster.store.list_actors(ActorQuery("default", kind.__name__))) is is_stored
