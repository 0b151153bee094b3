"""Gives equal arguments one form, whatever the order of their maps and sets ("Receipts" in spec/protocol.md).

Receipts store a hash of this form, so it must never change. It is made from what the caller sent: decoding would add
defaults, which differ between releases and can be random.
"""

from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Any, Union

from msgspec.msgpack import encode

from callboard.host.serialization.places import name_steps
from callboard.host.serialization.type_hints import ANY, Shape, is_subclass


def make_canonical(plain: Any, declared: Iterable[Shape]) -> Any:
    """Return the canonical form of a value that was decoded without its annotation, which is one of `declared`."""
    if isinstance(plain, float) and plain.is_integer() and abs(plain) < 2**63:
        return int(plain)
    if not isinstance(plain, dict | list | tuple):
        return plain
    shapes = [each for shape in declared for each in _list_choices(shape)]
    if isinstance(plain, dict):
        keys = [shape.parts.get(0, ANY) for shape in shapes if is_subclass(shape.kind, Mapping)]
        pairs = ((make_canonical(key, keys), _convert_part(each, shapes, key)) for key, each in plain.items())
        return {"": sorted(map(encode, pairs))}
    items = [_convert_part(each, shapes, place) for place, each in enumerate(plain)]
    # If a union allows both, the order counts: refusing a repeat is safer than mistaking another call for one.
    is_set = any(is_subclass(shape.kind, AbstractSet) for shape in shapes) and not any(map(_is_ordered, shapes))
    return sorted(map(encode, items)) if is_set else items


def _convert_part(plain: Any, owners: list[Shape], step: Any) -> Any:
    return make_canonical(plain, (part for owner in owners for part in _find_part(owner, step)))


def _find_part(owner: Shape, step: Any) -> list[Shape]:
    """Return the shape of a field or item by its encoded name or position, unless `owner` has no such part."""
    if not owner.has_fields:
        return [owner.get_part(step)] if owner.parts else []
    name = (dict(enumerate(owner.parts)) if is_subclass(owner.kind, tuple) else name_steps(owner.kind)).get(step, step)
    return [owner.parts[name]] if name in owner.parts else []


def _list_choices(shape: Shape) -> list[Shape]:
    """Look through unions, and through pydantic's root models, which are encoded as their one field."""
    if shape.kind is Union or (shape.has_fields and None in name_steps(shape.kind)):
        return [each for part in shape.parts.values() for each in _list_choices(part)]
    return [shape]


def _is_ordered(shape: Shape) -> bool:
    return shape.kind is Any or (is_subclass(shape.kind, Sequence) and not is_subclass(shape.kind, str | bytes))
