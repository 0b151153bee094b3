"""A `frozendict` works wherever a dict does."""

from dataclasses import dataclass, field
from datetime import datetime

import pytest
from pydantic import BaseModel

from callboard.host import Actor, CallError, entries, method, persistent
from callboard.host.serialization.immutable import is_immutable
from callboard.testing import ActorTestCluster
from callboard.testing.property_checks import check_releases, check_values
from tests.support.releases import declare, deploy, fill, read_after_move


class Patch(BaseModel):
    name: str = ""
    limits: frozendict[str, int] = frozendict()


@dataclass
class Line:
    count: int = 0


@dataclass
class NewLine:
    count: int = 0
    note: str = ""


@dataclass
class Cart:
    lines: list[Line] = field(default_factory=list)
    index: frozendict[int, Line] = frozendict()


class Shop(Actor):
    prices = persistent(frozendict[str, int])
    history = entries("history", int, frozendict[str, Patch])

    @method
    async def keep(self, prices: frozendict[str, int], patches: frozendict[str, Patch]) -> None:
        self.prices |= prices
        await self.history.put(1, patches)

    @method
    async def read(self) -> tuple[frozendict[str, int], frozendict[str, Patch] | None]:
        return self.prices, await self.history.get(1)


async def test_state_entries_arguments_and_results():
    async with ActorTestCluster([Shop], hosts=2) as cluster:
        shop = cluster.client.actor(Shop, "a")
        await shop.keep(frozendict(tea=1), frozendict())
        await shop.keep({"jam": 2}, frozendict(a=Patch(limits=frozendict(b=1))))
        await cluster.move(Shop, "a")
        prices, patches = await shop.read()
    assert repr(prices) == "frozendict({'tea': 1, 'jam': 2})"
    assert (type(patches), type(patches["a"].limits)) == (frozendict, frozendict)
    assert patches["a"].model_fields_set == {"limits"}


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (frozendict, frozendict(a=[1])),
        (frozendict[tuple[int, int], int], frozendict({(1, 2): 2**70})),
        (frozendict[str, datetime], frozendict(a=datetime.fromisoformat("2027-01-01T00:00+02:00"))),
        (set[frozendict[str, int]], {frozendict(a=1)}),
    ],
)
async def test_value_survives_a_move(kind, value):
    assert await read_after_move(kind, lambda _: value) == repr(value)


async def test_change_within_a_value_is_stored():
    store = await fill(declare(frozendict[str, list[int]], lambda _: frozendict(a=[1])))
    await deploy(store, box := declare(frozendict[str, list[int]], lambda each: each["a"].append(2)), call="change")
    assert await deploy(store, box) == "frozendict({'a': [1, 2]})"
    assert (is_immutable(frozendict(a=(1,))), is_immutable(frozendict(a=[1]))) == (True, False)


async def test_shared_object_stays_shared():
    def share(_):
        return Cart([line := Line(1)], frozendict({7: line}))

    assert await read_after_move(Cart, share, lambda cart: cart.index[7] is cart.lines[0]) == "True"


async def test_unknown_field_survives_a_rollback():
    def count(lines):
        lines["a"].count += 1

    store = await fill(new := declare(frozendict[str, NewLine], lambda _: frozendict(a=NewLine(1, "kept"))))
    await deploy(store, declare(frozendict[str, Line], count), call="change")
    assert await deploy(store, new) == "frozendict({'a': NewLine(count=2, note='kept')})"


@pytest.mark.parametrize(
    ("kind", "value"), [(frozendict[str, float], {"a": 1.5}), (dict[str, float], frozendict(a=1.5))]
)
async def test_state_of_the_other_class_is_refused(kind, value):
    with pytest.raises(CallError, match="would come back as"):
        await fill(declare(kind, lambda _: value))


@dataclass
class SharedDefault:
    groups: frozendict[str, Line] = field(default_factory=lambda shared=Line(): frozendict(a=shared))  # noqa: B008


@pytest.mark.parametrize(
    ("kind", "problem"), [(dict[frozendict[str, int], int], "cannot be keys"), (SharedDefault, "mutable default")]
)
def test_unsound_annotation_is_refused(kind, problem):
    with pytest.raises(TypeError, match=problem):
        persistent(kind)


@pytest.mark.slow
def test_property_checks_generate_them():
    check_values(Shop)
    check_releases(declare(frozendict[str, Line]), declare(frozendict[str, NewLine]))
