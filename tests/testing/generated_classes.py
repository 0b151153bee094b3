"""Generates two releases of an actor class to test `callboard.testing.property_checks`."""

from __future__ import annotations

import copy
import dataclasses
import enum
import re
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from functools import partial
from ipaddress import IPv4Address
from pathlib import PurePosixPath
from typing import Any
from uuid import UUID

import attrs
import msgspec
import pydantic
from hypothesis import strategies as st

from callboard.host.actor.base import Actor
from callboard.host.actor.methods import method
from callboard.host.actor.state import persistent


class _Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


@attrs.frozen
class _Generated:
    """A field's type annotation in one release, and the factory for its default value."""

    annotation: Any
    default: Callable[[], Any]


_DEFAULTS: list[Any] = [0, "", False, 0.0, b"", date.min, datetime(2000, 1, 1, tzinfo=UTC), timedelta(), Decimal()]
_DEFAULTS += [UUID(int=0), _Colour.RED, PurePosixPath(), IPv4Address(0), re.compile("")]
_LEAVES = [_Generated(Any, int), *(_Generated(type(each), partial(copy.copy, each)) for each in _DEFAULTS)]
_WRAPPERS: list[Callable[[Any], _Generated]] = [
    lambda item: _Generated(list.__class_getitem__(item), list),
    lambda item: _Generated(tuple.__class_getitem__((item, ...)), tuple),
    lambda item: _Generated(dict.__class_getitem__((str, item)), dict),
    lambda item: _Generated(item | None, type(None)),
]
_STYLES = ("dataclass", "frozen dataclass", "attrs", "msgspec")
_STYLES_OF_PYDANTIC = ("pydantic", "pydantic with aliases", "pydantic dataclass")


@st.composite
def releases(draw: st.DrawFn) -> tuple[type[Actor], type[Actor]]:
    """Draw an older and a newer release of an actor class, whose state types differ in fields at every depth.

    The state nests dataclasses and attrs, msgspec and pydantic classes. Both releases have an `echo` method.
    """
    older, newer = _classes(draw, 0, in_pydantic=False)
    return _actor_class(older.annotation), _actor_class(newer.annotation)


def _actor_class(kind: Any) -> type[Actor]:
    async def echo(self: Actor, value: Any) -> Any:
        return value

    echo.__annotations__ = {"value": kind, "return": kind}
    return type("Drawn", (Actor,), {"state": persistent(kind), "echo": method(echo)})


def _annotations(draw: st.DrawFn, depth: int, *, in_pydantic: bool) -> list[_Generated]:
    """Draw the annotation of one field in both releases."""
    if depth < 2 and draw(st.booleans()):
        both = _classes(draw, depth + 1, in_pydantic=in_pydantic)
    else:
        both = [draw(st.sampled_from(_LEAVES))] * 2
    for wrap in draw(st.lists(st.sampled_from(_WRAPPERS), max_size=2)):
        both = [wrap(each.annotation) for each in both]
    return both


def _classes(draw: st.DrawFn, depth: int, *, in_pydantic: bool) -> list[_Generated]:
    """Draw a class in both releases. Pydantic cannot decode nested attrs or msgspec classes, so they are avoided."""
    styles = _STYLES[: 2 if in_pydantic else None] + _STYLES_OF_PYDANTIC[: None if in_pydantic or not depth else 2]
    style = draw(st.sampled_from(styles))
    fields: tuple[dict[str, _Generated], ...] = ({}, {})
    for number, owners in enumerate(draw(st.lists(st.sampled_from([(0, 1), (1,), (0,)]), min_size=1, max_size=3))):
        both = _annotations(draw, depth, in_pydantic=in_pydantic or style in _STYLES_OF_PYDANTIC)
        for release in owners:
            fields[release][f"field_{number}"] = both[release]
    return [_Generated(made, made) for made in map(partial(_class, style), fields)]


def _class(style: str, fields: dict[str, _Generated]) -> Any:
    if style == "attrs":
        made = {name: attrs.field(factory=each.default, type=each.annotation) for name, each in fields.items()}
        return attrs.make_class("Drawn", made)
    if style in _STYLES:
        field: Any = msgspec.field if style == "msgspec" else dataclasses.field
        make: Any = msgspec.defstruct if style == "msgspec" else dataclasses.make_dataclass
        rows = [(name, each.annotation, field(default_factory=each.default)) for name, each in fields.items()]
        return make("Drawn", rows, frozen=style.startswith("frozen"))
    declared: dict[str, Any] = {}
    for name, each in fields.items():
        shown: dict[str, Any] = {
            "validation_alias": f"in_{name}",
            "serialization_alias": f"out_{name}",
            "exclude": True,
        }
        options = shown if style.endswith("aliases") else {}
        declared[name] = each.annotation, pydantic.Field(default_factory=each.default, **options)
    if style.endswith("dataclass"):
        annotations = {name: each.annotation for name, each in fields.items()}
        body = {name: default for name, (_, default) in declared.items()} | {"__annotations__": annotations}
        return pydantic.dataclasses.dataclass(type("Drawn", (), body))
    return pydantic.create_model("Drawn", **declared)
