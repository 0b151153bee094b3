"""A datetime keeps its UTC offset, or is refused."""

from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime
from typing import Any

import pytest
from pydantic import AwareDatetime, BaseModel

from callboard.host import Actor, ActorFailedError, BadCallError, entries, method, persistent
from callboard.host.actor.state import Persistent
from callboard.host.serialization.declaration import MARK
from callboard.host.serialization.encoding import encode
from callboard.testing import ActorTestCluster
from tests.support.releases import declare, deploy, fill, read_after_move

TEXT = "2027-01-01T00:30:00+02:00"
LOCAL = datetime.fromisoformat(TEXT)


class Meeting(BaseModel):
    at: AwareDatetime | None = None


class Either(BaseModel):
    items: list[int] | list[datetime] | None = None
    pair: tuple[int, int] | tuple[str, datetime] | None = None


class Open(BaseModel, extra="allow"): ...


@dataclass
class Times:
    at: datetime | None = None
    others: dict[str, Any] = field(default_factory=dict)
    large: int = 0


class Calendar(Actor):
    last = persistent(Times)
    log = entries("log", int, datetime)

    @method
    async def echo(self, at: datetime, meeting: Meeting) -> tuple[datetime, Meeting, str]:
        await self.log.put(1, at)
        return at, meeting, (await self.log.get(1)).isoformat()

    @method
    async def swap(self, at: datetime, note: Any = None) -> datetime | None:
        before, self.last.at = self.last.at, at
        return before


@pytest.mark.parametrize(
    ("kind", "value", "find"),
    [
        (Times, Times(LOCAL, {"utc": LOCAL.astimezone(UTC)}, 2**70), lambda state: state.at),
        (list[Meeting], [Meeting(), Meeting(at=LOCAL)], lambda state: state[1].at),
        (dict[datetime, int], {LOCAL: 1}, min),
        (set[datetime], {LOCAL}, min),
        (list[tuple[int, datetime]], [(1, LOCAL)], lambda state: state[0][1]),
        (Either, Either(items=[LOCAL]), lambda state: state.items[0]),
        (Either, Either(pair=("a", LOCAL)), lambda state: state.pair[1]),
    ],
)
def test_offset_is_stored(kind, value, find):
    declared = Persistent(kind, 1, None)
    declared.check(value, stored := declared.encode(value), b"")
    assert find(declared.decode(stored)).isoformat() == TEXT


def test_utc_keeps_its_encoding():
    value = Times(LOCAL.astimezone(UTC))
    assert Persistent(Times, 1, None).encode(value) == MARK + encode((1, value))


async def test_offset_survives_calls_and_entries():
    async with ActorTestCluster([Calendar]) as cluster:
        at, meeting, entry = await cluster.client.actor(Calendar, "a").echo(LOCAL, Meeting(at=LOCAL))
    assert at.isoformat() == meeting.at.isoformat() == entry == TEXT


async def test_another_offset_alone_is_a_change():
    texts = ["2026-12-31T22:30:00+00:00", TEXT, "2026-12-31T17:30:00-05:00", "2026-12-31T22:30:00+00:00"]
    async with ActorTestCluster([Calendar], hosts=2) as cluster:
        calendar = cluster.client.actor(Calendar, "a")
        for text in texts:
            await calendar.swap(at := datetime.fromisoformat(text))
            await cluster.move(Calendar, "a")
            assert (await calendar.swap(at)).isoformat() == text


async def test_offset_survives_an_upgrade():
    store = await fill(declare(Times, lambda _: Times(LOCAL)))
    new = declare(Times, read=lambda state: state.at.isoformat(), version=2, upgrade=lambda _, stored: stored)
    assert await deploy(store, new) == TEXT


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (dict[str, Any], {"at": [LOCAL]}),
        (dict[Any, int], {(1, LOCAL): 1}),
        (Times, Times(LOCAL, {"at": LOCAL})),
        (Open, Open(at=LOCAL)),
    ],
)
async def test_offset_without_an_annotation_is_refused(kind, value):
    with pytest.raises(ActorFailedError, match="has a UTC offset, which would be lost"):
        await read_after_move(kind, lambda _: value)


async def test_offset_in_an_untyped_argument_is_refused():
    async with ActorTestCluster([Calendar]) as cluster:
        with pytest.raises(BadCallError, match="`note` has a UTC offset"):
            await cluster.client.actor(Calendar, "a").swap(LOCAL, LOCAL)


async def test_unknown_fields_survive_under_a_key_with_an_offset():
    old = make_dataclass("Line", [("count", int, 0)])
    new = make_dataclass("Line", [("count", int, 0), ("note", str, "")])
    writer = declare(dict[datetime, new], lambda _: {LOCAL: new(1, "kept")}, lambda state: state[LOCAL])
    store = await fill(writer)
    await deploy(store, declare(dict[datetime, old], lambda state: setattr(state[LOCAL], "count", 2)), call="change")
    assert await deploy(store, writer) == "Line(count=2, note='kept')"
