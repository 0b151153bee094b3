"""Finds the fields of an argument that its caller has left to their defaults.

A deploy may add such a field, remove it or change its default, and a retry must still count as the same call. Only
pydantic records which fields were given. For other classes, a field counts as left if it equals its constant default,
or if its factory is a class, such as `list`, and nothing was added. Other factories are never called, since they may
have effects, so their values count as chosen.
"""

import dataclasses
from collections import deque
from collections.abc import Iterator
from functools import cache
from typing import Any, NamedTuple

import attrs
import msgspec

from callboard.host.common import pydantic_internals
from callboard.host.serialization.places import MISSING, Step, has_identity, name_steps
from callboard.host.serialization.type_hints import ANY, SCALARS, Shape, build_shape, is_subclass


class _Field(NamedTuple):
    name: str
    step: Step
    """Its encoded name or position."""
    default: Any
    """MISSING if it has none, or has a factory."""
    factory: Any


def is_default(value: Any, default: Any) -> bool:
    """Return whether a value is a constant default. False is not 0."""
    return type(value) is type(default) and bool(value == default)


def has_defaults(shape: Shape) -> bool:
    """Return whether the values of an annotation may have fields that were left to their defaults."""
    return any(each.default is not MISSING or each.factory for kind in shape.kinds for each in _list_fields(kind))


def list_opaque_factories(shape: Shape) -> Iterator[str]:
    """Yield the fields, as `Class.name`, whose generated defaults cannot be told from values that a caller chose."""
    for part in shape.walk():
        for each in () if pydantic_internals.is_model(part.kind) else _list_fields(part.kind):
            if each.factory and not isinstance(each.factory, type):
                yield f"{part.kind.__name__}.{each.name}"


def drop_defaults(value: Any, plain: Any) -> None:
    """Remove the fields that were left to their defaults from `plain`, which is `value` as decoded without a type."""
    if not isinstance(plain, dict | list):
        return
    kind: Any = type(value)
    if fields := _list_fields(kind):
        _drop_fields(value, plain, fields)
    elif isinstance(value, dict) and isinstance(plain, dict):
        _drop_from_items(dict.values(value), plain.values())
    elif isinstance(value, list | tuple | set | frozenset | deque) and isinstance(plain, list):
        _drop_from_items(value, plain)


def _drop_from_items(items: Any, plains: Any) -> None:
    if not SCALARS.issuperset(map(type, items)):
        for item, plain in zip(items, plains, strict=False):  # fields of another release may follow
            drop_defaults(item, plain)


def _drop_fields(value: Any, plain: Any, fields: tuple[_Field, ...]) -> None:
    is_model, is_array = pydantic_internals.is_model(type(value)), isinstance(plain, list)
    given = pydantic_internals.get_fields_set(value) if is_model else ()
    for name, step, default, factory in reversed(fields):
        part = getattr(value, name, MISSING)
        if step is None:  # the one field of a `RootModel`
            drop_defaults(part, plain)
        elif step in (range(len(plain)) if is_array else plain):
            kind: Any = type(part)
            if kind not in SCALARS:
                drop_defaults(part, plain[step])
            is_left = is_default(part, default) or (factory is kind and not plain[step])
            if is_model:  # a mutable default may have been changed in place, which pydantic does not record
                is_optional = default is not MISSING or factory
                is_left = is_optional and name not in given and (is_left or not has_identity(kind))
            if is_left and not (is_array and step != len(plain) - 1):  # an array can only lose its end
                del plain[step]


@cache
def _list_fields(kind: Any) -> tuple[_Field, ...]:
    if not isinstance(kind, type):
        return ()
    defaults = _read_defaults(kind)
    if defaults:  # the tag of a union's member says which class the caller chose
        parts = build_shape(kind).parts
        defaults = {name: each for name, each in defaults.items() if len(parts.get(name, ANY).choices) != 1}
    steps = dict(enumerate(getattr(kind, "_fields", ()))) if is_subclass(kind, tuple) else name_steps(kind)
    return tuple(_Field(name, step, *defaults.get(name, (MISSING, None))) for step, name in steps.items())


def _read_defaults(kind: Any) -> dict[str, tuple[Any, Any]]:
    """Return the constant default and the factory of each field that has one of them."""
    found: dict[str, tuple[Any, Any]]
    if fields := pydantic_internals.get_fields(kind).items():
        found = {name: (each.default, each.default_factory) for name, each in fields if not each.is_required()}
    elif is_subclass(kind, msgspec.Struct):
        found = {each.name: (each.default, each.default_factory) for each in msgspec.structs.fields(kind)}
    elif dataclasses.is_dataclass(kind):
        found = {each.name: (each.default, each.default_factory) for each in dataclasses.fields(kind)}
    elif attrs.has(kind):
        found = {each.name: (each.default, getattr(each.default, "factory", None)) for each in attrs.fields(kind)}
    else:
        found = {name: (each, None) for name, each in getattr(kind, "_field_defaults", {}).items()}
    absent = {id(None), id(msgspec.NODEFAULT), id(dataclasses.MISSING), id(attrs.NOTHING)}
    return {
        name: (default, None) if id(factory) in absent else (MISSING, factory)
        for name, (default, factory) in found.items()
        if default is None or id(default) not in absent or id(factory) not in absent
    }
