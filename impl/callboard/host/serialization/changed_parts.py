"""Reduces a state to the parts that have changed, so that the cost of checking it does not grow with its size.

Whatever depends only on the annotation and on a value's class is decided once, and compiled into a *reducer*: a
function of the value, its encoding and its former encoding.
"""

import copy
import dataclasses
from collections import Counter
from collections.abc import Callable
from functools import cache, lru_cache
from itertools import compress, count, islice
from operator import getitem, ne, setitem
from typing import Any, TypeVar, Union

import attrs
import msgspec

from callboard.host.common import pydantic_internals
from callboard.host.serialization.encoding import Payload, encode, make_shallow_decoder
from callboard.host.serialization.type_hints import (
    COMPILED_MAX,
    Shape,
    get_attributes,
    is_subclass,
    is_typed_dict,
    resolve_type_arguments,
    select_member,
)

_Reducer = Callable[[Any, Payload, Payload], Any]
_split_list = make_shallow_decoder(list[msgspec.Raw])
_split_dict = make_shallow_decoder(dict[Any, msgspec.Raw])
_COLLECTIONS = (list, dict, set, frozenset, frozendict)


def extract_changes(value: Any, shape: Shape, payload: Payload, former: Payload) -> Any:
    """Return a copy of a value whose lists and dicts have only the items that the encoding `former` did not have."""
    kind: Any = type(value)
    reduce = _compile_reducer(shape, kind)
    return value if reduce is None else reduce(value, payload, former)


@lru_cache(maxsize=COMPILED_MAX)
def _compile_reducer(outer: Shape, kind: Any) -> _Reducer | None:
    """Return the reducer for instances of `kind` at a place with the annotation `outer`. None keeps them whole."""
    shape = select_member(outer, kind)
    is_root = pydantic_internals.is_root_model(kind)
    if not _has_collections(shape) or _is_constrained(outer, kind):
        return None  # constraints such as a minimum length apply to the whole value
    forms = (list, dict) if is_root else (list,) if kind in (list, set, frozenset) else (dict,)
    if any(_count_members(outer, form) > 1 for form in forms):
        return None  # unchanged parts may have been validated as a different union member
    if not shape.has_fields:
        if kind not in _COLLECTIONS or not (shape.kind is Any or is_subclass(kind, shape.kind)):
            return None
        return _compile_collection(shape.get_part(0), kind)
    if (shape.kind is not kind and not (kind is dict and is_typed_dict(shape.kind))) or has_own_checks(shape.kind):
        return None
    if is_root:
        root = shape.get_part("root")
        return lambda value, *encoded: value.model_copy(update={"root": extract_changes(value.root, root, *encoded)})
    return _compile_object(shape, kind)


def _has_collections(shape: Shape) -> bool:
    return any(kind is Any or is_subclass(each, kind) for kind in shape.kinds for each in _COLLECTIONS)


def _compile_object(shape: Shape, kind: Any) -> _Reducer:
    names = get_attributes(kind) or {name: name for name in shape.parts}
    fields = [(name, key, part) for name, key in names.items() if _has_collections(part := shape.get_part(name))]
    set_field: Any = msgspec.structs.force_setattr if issubclass(kind, msgspec.Struct) else object.__setattr__
    get_field, set_field = (getitem, setitem) if kind is dict else (getattr, set_field)

    def reduce(value: Any, payload: Payload, former: Payload) -> Any:
        try:
            parts, before = _split_dict(payload), _split_dict(former)
        except msgspec.ValidationError:  # the class is encoded as an array, or the former value was no object
            return value
        reduced = copy.copy(value)
        for name, key, part in fields:
            if key in parts and key in before:
                set_field(reduced, name, extract_changes(get_field(value, name), part, parts[key], before[key]))
        return reduced

    return reduce


def _compile_collection(item: Shape, kind: Any) -> _Reducer:
    if kind is not list and kind is not dict:
        return lambda value, payload, former: kind() if payload == former else value
    reduce_items = _reduce_list if kind is list else _reduce_dict

    def reduce(value: Any, payload: Payload, former: Payload) -> Any:
        form, begin, length = read_header(former)
        if form is not kind:
            return value
        if bytes(payload).startswith(memoryview(former)[begin:], read_header(payload)[1]):  # only appended, if at all
            return value[length:] if kind is list else dict(islice(value.items(), length, None))
        return reduce_items(value, item, payload, former)

    return reduce


def _reduce_dict(value: Any, item: Shape, payload: Payload, former: Payload) -> Any:
    entries, before = _split_dict(payload), _split_dict(former)
    if len(entries) != len(value):  # two keys have one encoding
        return value
    if {*map(type, entries), *map(type, before)} not in ({str}, {int}):
        # Equal keys can differ in type. If 1.0 or True replaced 1 unchecked, a `dict[int, ...]` would not load again.
        entries, before = ({encode(key): part for key, part in each.items()} for each in (entries, before))
    differ = map(ne, entries.values(), map(before.get, entries), strict=True)
    return {
        key: extract_changes(value[key], item, entries[stored], before[stored]) if stored in before else value[key]
        for key, stored in compress(zip(value, entries, strict=True), differ)
    }


def _reduce_list(value: Any, item: Shape, payload: Payload, former: Payload) -> Any:
    parts = _split_list(payload)
    old = _split_list(former)
    places = list(compress(count(), map(ne, parts, old, strict=False)))
    if len(places) <= len(parts) // 2 + 1:
        return [extract_changes(value[at], item, parts[at], old[at]) for at in places] + value[len(old) :]
    encoded = list(map(bytes, parts))  # items have moved
    added = Counter(encoded) - Counter(map(bytes, old))
    return list(compress(value, map(added.__contains__, encoded)))


def read_header(payload: Payload) -> tuple[type | None, int, int]:
    """Parse a msgpack header into the container type, the offset of its items, and their count."""
    view = memoryview(payload)
    if 0x80 <= view[0] <= 0x9F:
        return dict if view[0] < 0x90 else list, 1, view[0] & 0x0F
    if 0xDC <= view[0] <= 0xDF:
        begin = 5 if view[0] & 1 else 3
        return list if view[0] < 0xDE else dict, begin, int.from_bytes(view[1:begin])
    return None, 0, 0


def has_decode_hooks(shape: Shape, value: Any) -> bool:
    """Whether application code may have changed the parts of a value while it was decoded."""
    member = shape.find_member(value)
    return _is_constrained(shape, type(value)) or (member.has_fields and has_own_checks(member.kind))


def _is_constrained(shape: Shape, kind: Any) -> bool:
    """Return whether the shape of a class's values, or an enclosing union, has `Annotated` metadata.

    Type variables count too, since their choices or default may carry constraints.
    """
    if shape.metadata or isinstance(shape.annotation, TypeVar):
        return True
    members = shape.parts.values() if shape.kind is Union else ()
    return any(
        _is_constrained(each, kind) for each in members if select_member(each, kind) is select_member(shape, kind)
    )


def _count_members(shape: Shape, form: type) -> int:
    """Count the union members that may be encoded as `form` (list or dict). At most 1 for a non-union."""
    if shape.kind is Union:
        return sum(_count_members(each, form) for each in shape.parts.values())
    return bool(shape.parts) and shape.kind is not (dict if form is list else list)


@cache
def has_own_checks(kind: Any) -> bool:
    """Return whether decoding a class applies rules that its annotations do not show."""
    return _checks_itself(kind) or _has_other_constraints(kind)


def _has_other_constraints(kind: Any) -> bool:
    """Return whether a class may have constraints outside its annotations.

    pydantic also takes them from custom schemas, from decorators in a dataclass or TypedDict, and from a dataclass
    field's `metadata` or default.
    """
    bases = resolve_type_arguments(kind)  # unlike `__mro__`, this has the bases of a TypedDict
    if any(map(pydantic_internals.declares_validation, bases)):
        return True
    fields = dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else ()
    return any(each.metadata or pydantic_internals.is_field(each.default) for each in fields)


def _checks_itself(kind: Any) -> bool:
    """Return whether decoding runs the class's own code, which may need the complete value."""
    if pydantic_internals.is_model(kind):
        return pydantic_internals.runs_own_code(kind)
    if attrs.has(kind) and any(each.validator or each.converter for each in attrs.fields(kind)):
        return True
    return (
        hasattr(kind, "__post_init__") or hasattr(kind, "__attrs_post_init__") or pydantic_internals.is_dataclass(kind)
    )
