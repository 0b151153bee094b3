"""Finds the fields of an argument that its caller has left to their defaults.

A deploy may add such a field, remove it or change its default, and a retry must still count as the same call. Only
pydantic records which fields were given. For other classes, a field counts as left if it equals its constant default,
or if its factory is a class, such as `list`, and nothing was added. Other factories are never called, since they may
have effects, so their values count as chosen. A field that tells the members of a union apart always counts.
"""

import dataclasses
from collections import deque
from collections.abc import Iterable, Iterator
from functools import cache, lru_cache
from itertools import permutations
from typing import Any, NamedTuple, get_origin

import attrs
import msgspec

from callboard.host.common import pydantic_internals
from callboard.host.serialization.canonical import list_choices
from callboard.host.serialization.paths import MISSING, Step, has_identity, name_steps
from callboard.host.serialization.type_hints import ANY, COMPILED_MAX, DICTS, SCALARS, Shape, is_subclass


class _Field(NamedTuple):
    name: str
    step: Step
    """Its encoded name or position."""
    default: Any
    """MISSING if it has none, or has a factory."""
    factory: Any


type _Tags = frozenset[tuple[Any, str]]
"""The classes and names of the fields that tell the members of a union apart."""


def is_default(value: Any, default: Any) -> bool:
    """Return whether a value is a constant default. False is not 0, and a field with `compare=False` counts."""
    if value is default:
        return True
    if type(value) is not type(default) or value != default:
        return False
    if type(value) in SCALARS:
        return True
    if isinstance(value, DICTS):
        return all(is_default(part, default[key]) for key, part in value.items())
    return all(map(is_default, _list_parts(value), _list_parts(default), strict=True))


def has_defaults(shape: Shape) -> bool:
    """Return whether the values of an annotation may have fields that were left to their defaults."""
    return any(each.default is not MISSING or each.factory for kind in shape.kinds for each in _list_fields(kind))


def list_opaque_factories(shape: Shape) -> Iterator[str]:
    """Yield the fields, as `Class.name`, whose generated defaults cannot be told from values that a caller chose."""
    for part in shape.walk():
        for each in _list_fields(part.kind):
            is_mutable = any(map(has_identity, part.parts.get(each.name, ANY).kinds))
            is_recorded = pydantic_internals.is_model(part.kind) and not is_mutable
            if each.factory and not (is_recorded or isinstance(each.factory, type)):
                yield f"{part.kind.__name__}.{each.name}"


def drop_defaults(value: Any, plain: Any, shape: Shape) -> None:
    """Remove the fields that were left to their defaults from `plain`, which is `value` as decoded without a type."""
    _drop(value, plain, _list_tags(shape))


def _drop(value: Any, plain: Any, tags: _Tags) -> None:
    if not isinstance(plain, dict | list):
        return
    kind: Any = type(value)
    if fields := _list_fields(kind):
        _drop_fields(value, plain, fields, tags)
    elif isinstance(value, DICTS) and isinstance(plain, dict):
        _drop_from_items(value.values(), plain.values(), tags)  # an OrderedDict is sent in its own order
    elif isinstance(value, list | tuple | set | frozenset | deque) and isinstance(plain, list):
        _drop_from_items(value, plain, tags)


def _drop_from_items(items: Any, plains: Any, tags: _Tags) -> None:
    if not SCALARS.issuperset(map(type, items)):
        for item, plain in zip(items, plains, strict=False):  # fields of another release may follow
            _drop(item, plain, tags)


def _drop_fields(value: Any, plain: Any, fields: tuple[_Field, ...], tags: _Tags) -> None:
    is_model, is_array = pydantic_internals.is_model(type(value)), isinstance(plain, list)
    given = pydantic_internals.get_fields_set(value) if is_model else ()
    for name, step, default, factory in reversed(fields):
        part = getattr(value, name, MISSING)
        if step is None:  # the one field of a `RootModel`
            _drop(part, plain, tags)
        elif step in (range(len(plain)) if is_array else plain):
            kind: Any = type(part)
            if kind not in SCALARS:
                _drop(part, plain[step], tags)
            if factory is None:
                is_left = default is not MISSING and is_default(part, default)
            else:
                is_empty = not (plain[step] if isinstance(plain[step], dict | list) else part)
                is_left = is_empty and (factory is kind or is_model)
            if is_model:  # a mutable default may have been changed in place, which pydantic does not record
                is_optional = default is not MISSING or factory
                is_left = is_optional and name not in given and (is_left or not _is_mutable(part))
            # An array can only lose its end.
            if is_left and (type(value), name) not in tags and not (is_array and step != len(plain) - 1):
                del plain[step]


def _is_mutable(value: Any) -> bool:
    kind: Any = type(value)
    return kind not in SCALARS and (has_identity(kind) or any(map(_is_mutable, _list_parts(value))))


def _list_parts(value: Any) -> Iterable[Any]:
    """Return the items of a sequence, or the values of a map or of an object's fields."""
    if isinstance(value, list | tuple):
        return value
    if isinstance(value, DICTS):
        return value.values()
    kind: Any = type(value)
    return [getattr(value, each.name, MISSING) for each in _list_fields(kind)]


@lru_cache(maxsize=COMPILED_MAX)
def _list_tags(shape: Shape) -> _Tags:
    """Return the fields that say which class the caller chose. If no `Literal` does that, all fields may."""
    tags: set[tuple[Any, str]] = set()
    for union in shape.walk():
        # The tag of a struct is no field, and so always counts.
        members = [
            each for each in list_choices(union) if each.has_fields and not is_subclass(each.kind, msgspec.Struct)
        ]
        for one, other in permutations(members, 2):
            names = [
                name
                for name, part in one.parts.items()
                if part.choices and all(each not in part.choices for each in other.parts.get(name, part).choices)
            ]
            tags.update((one.kind, name) for name in names or one.parts)
    return frozenset(tags)


@cache
def _list_fields(kind: Any) -> tuple[_Field, ...]:
    if not isinstance(kind, type):
        return ()
    defaults = _read_defaults(kind)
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
        name: (default, None) if id(factory) in absent else (MISSING, get_origin(factory) or factory)
        for name, (default, factory) in found.items()
        if default is None or id(default) not in absent or id(factory) not in absent
    }
