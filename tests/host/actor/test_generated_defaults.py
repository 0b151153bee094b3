"""A generated default that a caller has seen in stored data stays, or the read is refused."""

import random
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, timedelta
from typing import Any
from uuid import UUID, uuid4

import attrs
import msgspec
import pydantic
import pytest

from callboard.host import Actor, ActorFailedError, entries, method, persistent
from callboard.testing import ActorTestCluster

pytestmark = pytest.mark.virtual_time


@dataclass
class Old:
    visits: int = 0


@dataclass
class New:
    visits: int = 0
    invite: UUID = field(default_factory=uuid4)


class OldUser(Actor):
    type_name = "User"
    profile = persistent(Old)
    teams = entries("teams", int, Old)

    @method
    async def visit(self) -> None:
        self.profile.visits += 1
        await self.teams.put(1, Old(1))


class User(Actor):
    profile = persistent(New)
    teams = entries("teams", int, Old)

    @method(read_only=True)
    async def get_invite(self) -> UUID:
        return self.profile.invite

    @method
    async def refuse(self) -> None:
        raise ValueError(self.profile.invite)


@pytest.mark.parametrize("is_refused_first", [False, True])
async def test_default_of_a_stored_state_stays(is_refused_first: bool) -> None:
    async with ActorTestCluster([OldUser]) as old:
        await old.client.actor(OldUser, "a").visit()
    async with ActorTestCluster([User], store=old.store) as cluster:
        user = cluster.client.actor(User, "a", timeout_ms=60_000)
        if is_refused_first:
            with suppress(ActorFailedError):
                await user.refuse()
        invite = await user.get_invite()
        await cluster.kill("host-1")
        await cluster.add_host()
        assert await user.get_invite() == invite


def add_field(library: str, kind: Any, factory: Callable[[], Any]) -> Any:
    """Return `Old` with a further field."""
    if library == "dataclass":
        return make_dataclass("Old", [("visits", int, 0), ("added", kind, field(default_factory=factory))])
    if library == "attrs":
        fields = {"visits": attrs.field(type=int, default=0), "added": attrs.field(type=kind, factory=factory)}
        return attrs.make_class("Old", fields)
    if library == "msgspec":
        return msgspec.defstruct("Old", [("visits", int, 0), ("added", kind, msgspec.field(default_factory=factory))])
    return pydantic.create_model("Old", visits=(int, 0), added=(kind, pydantic.Field(default_factory=factory)))


async def read_old_entry(kind: Any, version: int = 1) -> int:
    """Read an entry of the former release, after one that has all fields."""

    class Reader(Actor):
        type_name = "User"
        profile = persistent(Old)
        teams = entries("teams", int, kind, version=version, upgrade=lambda _, stored: stored)

        @method
        async def count_visits(self) -> int:
            await self.teams.put(2, kind())
            assert await self.teams.get(2)
            visits: int = (await self.teams.scan())[1].visits
            return visits

    async with ActorTestCluster([OldUser]) as old:
        await old.client.actor(OldUser, "a").visit()
    async with ActorTestCluster([Reader], store=old.store) as cluster:
        return await cluster.client.actor(Reader, "a").count_visits()


@pytest.mark.parametrize("library", ["dataclass", "attrs", "msgspec", "pydantic"])
@pytest.mark.parametrize(
    ("kind", "factory"),
    [
        (UUID, uuid4),
        (date, lambda: datetime.now(UTC).date()),
        (date, lambda: datetime.now(UTC).date() + timedelta(days=30)),
        (int, lambda: int(time.time())),
        (str, lambda: random.choice("AB")),
    ],
    ids=["uuid", "today", "expiry", "seconds", "coin"],
)
@pytest.mark.slow
async def test_entry_that_lacks_a_generated_field_is_refused(library: str, kind: Any, factory: Any) -> None:
    with pytest.raises(ActorFailedError, match=r"lacks the field 'added'.*a constant default"):
        await read_old_entry(add_field(library, kind, factory))


async def test_upgrade_that_leaves_out_a_generated_field_is_refused() -> None:
    with pytest.raises(ActorFailedError, match="lacks the field 'invite'"):
        await read_old_entry(New, version=2)


@pytest.mark.parametrize("library", ["dataclass", "attrs", "msgspec", "pydantic"])
@pytest.mark.parametrize(("kind", "factory"), [(list[str], lambda: ["guest"]), (date, lambda: date(2000, 1, 1))])
async def test_entry_gets_a_constant_from_a_factory(library: str, kind: Any, factory: Any) -> None:
    assert await read_old_entry(add_field(library, kind, factory)) == 1


async def test_entry_gets_a_constant_date_that_happens_to_be_today() -> None:
    today = datetime.now(UTC).date()
    assert await read_old_entry(msgspec.defstruct("Old", [("visits", int, 0), ("since", date, today)])) == 1
