"""Tests that an argument or result whose class differs from its annotation keeps its content or is rejected."""

import re
from collections import OrderedDict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from decimal import Decimal
from ipaddress import IPv4Address, IPv4Interface
from pathlib import PurePosixPath
from typing import Any

import pydantic
import pytest

from callboard.host import Actor, BadCallError, CallError, method
from callboard.host.serialization.type_checks import build_codec
from callboard.testing import ActorTestCluster


class Cache(Actor):
    @method
    async def touch(self, entries: dict[str, int], key: str) -> dict[str, Any]:
        ordered = OrderedDict(entries)
        ordered.move_to_end(key)
        return ordered


async def test_an_ordered_dict_keeps_its_order() -> None:
    entries = OrderedDict(a=1, b=2, c=3)
    entries.move_to_end("a")
    async with ActorTestCluster([Cache]) as cluster:
        assert list(await cluster.client.actor(Cache, "a").touch(entries, "b")) == ["c", "a", "b"]


@dataclass
class Ranking:
    scores: Mapping[str, int] | None


@pytest.mark.parametrize(
    ("annotation", "wrap", "path"),
    [
        (list[dict[str, int]], lambda scores: [{}, scores], "[...]"),
        (list[dict[str, int]] | None, lambda scores: (scores,), "[...]"),
        (tuple[str, dict[str, int]], lambda scores: ("week", scores), "[...]"),
        (dict[str, dict[str, int]], lambda scores: OrderedDict(week=scores), "[...]"),
        (Ranking, Ranking, ".scores"),
        (Ranking, lambda scores: {"scores": scores}, ".scores"),
    ],
)
async def test_reordered_nested_ordered_dict_is_rejected(
    annotation: Any, wrap: Callable[[Any], Any], path: str
) -> None:
    scores = OrderedDict(a=1, b=2)

    class Board(Actor):
        @method
        async def swap(self, value: Any) -> Any:
            return wrap(scores)

    Board.swap.__annotations__ = {"value": annotation, "return": annotation}
    async with ActorTestCluster([Board]) as cluster:
        board = cluster.client.actor(Board, "a")
        await board.swap(wrap(scores))
        scores.move_to_end("a")
        with pytest.raises(BadCallError, match=re.escape(f"`value{path}` is an OrderedDict")):
            await board.swap(wrap(scores))
        with pytest.raises(CallError, match=re.escape(f"`result{path}` is an OrderedDict")):
            await board.swap(wrap(dict(scores)))


@dataclass(frozen=True)
class Item:
    name: str


@dataclass(frozen=True)
class Gift(Item):
    note: str


@pytest.mark.parametrize(("annotated", "given"), [(list, set), (set, list), (frozenset, set)])
def test_the_items_of_a_converted_set_are_checked(annotated: Any, given: Any) -> None:
    codec = build_codec(annotated[Item])
    codec.check(given([Item("tea"), Item("tea"), Item("cup")]))
    with pytest.raises(TypeError, match="note` would be lost"):
        codec.check(given([Item("tea"), Gift("tea", "for you")]))
    with pytest.raises(TypeError, match="Decimal, and would come back as str"):
        build_codec(annotated[Any]).check(given([Decimal(1)]))


@pytest.mark.parametrize("kind", [PurePosixPath, IPv4Address, IPv4Interface])
def test_a_str_override_that_changes_the_value_is_rejected(kind: Any) -> None:
    codec, masked = build_codec(kind), type("Masked", (kind,), {"__str__": lambda _: "10.0.0.0"})
    assert codec.decode(codec.encode(masked("10.0.0.0"))) == kind("10.0.0.0")
    with pytest.raises(TypeError, match="Masked overrides __str__"):
        codec.encode(masked("10.0.0.7"))


@pytest.mark.parametrize("default", [..., 0])
def test_model_with_aliases_and_custom_init_is_rejected(default: Any) -> None:
    class User(pydantic.BaseModel):
        user_id: int = pydantic.Field(default, alias="userId")

        def __init__(self, **fields: Any) -> None:
            super().__init__(**fields)

    class ByName(User):
        model_config = pydantic.ConfigDict(validate_by_name=True)

    with pytest.raises(TypeError, match=r"User\.user_id has an alias.*validate_by_name=True"):
        build_codec(User)
    build_codec(ByName).check(ByName.model_validate({"userId": 7}))
