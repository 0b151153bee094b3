"""Describes and compares those parts of a stored type whose meaning the stored values do not show.

A value names its fields, so a load can detect most changes of a class. It cannot detect that the fields of a tuple or
the members of an enum have traded places, that two classes have traded their tags or two attributes their encoded
names, that a list has become a set, or that a class has renamed a field which it can do without.
"""

from collections.abc import Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from enum import Enum
from itertools import chain, product
from operator import attrgetter
from typing import Any, Literal, Union

import msgspec

from callboard.host.common import pydantic_internals
from callboard.host.serialization.encoding import encode
from callboard.host.serialization.type_hints import Shape, get_attributes, is_subclass, is_typed_dict


class Node(msgspec.Struct, omit_defaults=True):
    """One class or collection within a stored type. Stores keep this form, so later releases must read it."""

    name: str
    codes: dict[str, str] = {}
    """What is stored instead of each name: a field's position or encoded name, or a member's value."""
    open_fields: list[str] = []
    """The fields of a class in which decoding would not notice a rename, and which has no validator to migrate them."""
    array: Literal["", "sequence", "set"] = ""
    """What a stored array is read as."""
    parts: dict[str, list[int]] = {}
    """The nodes that can be in each field or item, as indexes into the layout."""
    tag: str = ""
    """What may tell a class from the other members of a union: a list of `field=value`, or a struct's `=tag`."""


Layout = list[Node]
"""A graph, because types can be recursive. Its first node holds the stored type."""


def build_layout(shape: Shape, *, is_state: bool = True) -> Layout:
    """Return the layout of an annotation, which is empty if its stored values describe themselves.

    Args:
        shape: The annotation.
        is_state: Whether the values are state or entries. Unlike a load, a call does not look for renamed fields.
    """
    nodes = {each: _describe(each, is_state=is_state) for each in shape.walk()}
    telling = {each for each, node in nodes.items() if node != Node(node.name)}
    shapes = list(_list_alternatives(shape, telling))
    indexes = {each: index for index, each in enumerate(shapes, start=1)}
    layout = [Node("", parts={"": list(indexes.values())})] if shapes else []
    for each in shapes:
        node = nodes[each]
        for key, part in _name_parts(each):
            for member in _list_alternatives(part, telling):
                if member not in indexes:
                    shapes.append(member)
                    indexes[member] = len(shapes)
                node.parts.setdefault(key, []).append(indexes[member])
        layout.append(node)
    return layout


def _describe(shape: Shape, *, is_state: bool) -> Node:
    name = getattr(shape.kind, "__name__", "")
    node = Node(name, _list_codes(shape), _list_open_fields(shape, is_state=is_state), tag=_read_tag(shape))
    if shape.parts and not shape.has_fields and is_subclass(shape.kind, Sequence):
        node.array = "sequence"
    elif is_subclass(shape.kind, AbstractSet):
        node.array = "set"
    return node


def _list_alternatives(shape: Shape, telling: set[Shape], outer: tuple[Shape, ...] = ()) -> dict[Shape, None]:
    """Return the members of a union, or the shape itself, if they contain any of the shapes that must be recorded."""
    if shape in outer or telling.isdisjoint(shape.walk()):
        return {}
    if shape.kind is not Union and not pydantic_internals.is_root_model(shape.kind):
        return {shape: None}
    return {each: None for part in shape.parts.values() for each in _list_alternatives(part, telling, (*outer, shape))}


def _name_parts(shape: Shape) -> Iterator[tuple[str, Shape]]:
    """Yield the parts of a class or collection, each with a name that depends only on how it is stored."""
    names = get_attributes(shape.kind) or {}
    is_row = _is_positional(shape.kind) or (shape.kind is tuple and ... not in shape.parts)
    for position, (key, part) in enumerate(shape.parts.items()):
        if is_row or shape.has_fields:
            yield str(position) if is_row else names.get(key, key), part
        else:
            yield "keys" if key == 0 and is_subclass(shape.kind, Mapping) else "items", part


def _is_positional(kind: Any) -> bool:
    is_array = is_subclass(kind, msgspec.Struct) and kind.__struct_config__.array_like
    return is_array or (is_subclass(kind, tuple) and hasattr(kind, "_fields"))


def _list_codes(shape: Shape) -> dict[str, str]:
    kind = shape.kind
    if kind is Literal:
        return {each.name: encode(each.value).hex() for each in shape.choices if isinstance(each, Enum)}
    if is_subclass(kind, Enum):  # without aliases such as `LATEST` or `ALL`, which are meant to change
        return {member.name: encode(member.value).hex() for member in kind}
    if _is_positional(kind):
        return {name: str(position) for position, name in enumerate(shape.parts)}
    return dict(get_attributes(kind) or {}) if is_subclass(kind, msgspec.Struct) else {}


def _read_tag(shape: Shape) -> str:
    """Return a struct's tag, or else the values of the `Literal` fields by which pydantic selects a class."""
    if is_subclass(shape.kind, msgspec.Struct):
        tags = [("", each) for each in {shape.kind.__struct_config__.tag} - {None}]
    else:
        tags = [(name, each) for name, part in shape.parts.items() for each in part.choices if shape.has_fields]
    return ",".join(sorted(f"{name}={encode(each).hex()}" for name, each in tags))


def _list_open_fields(shape: Shape, *, is_state: bool) -> list[str]:
    is_open = pydantic_internals.is_model(shape.kind) and shape.kind.model_config.get("extra") == "allow"
    may_omit = shape.has_fields and (is_typed_dict(shape.kind) or any(map(_may_be_unset, shape.parts.values())))
    is_unchecked = shape.has_fields and not is_state
    if not (is_open or may_omit or is_unchecked) or pydantic_internals.reads_raw_fields(shape.kind, shape.metadata):
        return []
    return sorted(name for name, _ in _name_parts(shape))


def _may_be_unset(shape: Shape) -> bool:
    return shape.kind is Union and any(each.kind is msgspec.UnsetType for each in shape.parts.values())


def find_conflict(old: Layout, new: Layout) -> str | None:
    """Describe how a type with the layout `new` would misread values that were stored with `old`."""
    pairs = [(0, 0)] if old and new else []
    seen = set(pairs)
    for one, other in pairs:
        before, after = old[one], new[other]
        if problem := _compare(before, after):
            return problem
        for stored, read in _pair_parts(before, after):
            if swap := _find_tag_swap(_list_tags(old, stored), _list_tags(new, read)):
                return f"a stored `{swap[0]}` would be read as `{swap[1]}`. Restore the former tags"
            for pair in _match(old, stored, new, read):
                if pair not in seen:
                    seen.add(pair)
                    pairs.append(pair)
    return None


def _pair_parts(old: Node, new: Node) -> Iterator[tuple[list[int], list[int]]]:
    """Yield each stored part with the one that reads it. A list and a tuple can read each other's items."""
    for (before, stored), (after, read) in product(old.parts.items(), new.parts.items()):
        if before == after or (before == "items" and after.isdigit()) or (after == "items" and before.isdigit()):
            yield stored, read


def _list_tags(layout: Layout, members: list[int]) -> dict[str, str]:
    """Return the name of the class that each tag selects. Only a field that no two classes agree on can select."""
    tags = {layout[each].name: layout[each].tag.split(",") for each in members if layout[each].tag}
    found: dict[str, str] = {}
    for field in {tag.partition("=")[0] for tag in chain.from_iterable(tags.values())}:
        pairs = [(tag, name) for name, own in tags.items() for tag in own if tag.startswith(f"{field}=")]
        if len(dict(pairs)) == len(pairs) and {name for _, name in pairs} == tags.keys():
            found.update(pairs)
    return found


def _find_tag_swap(old: dict[str, str], new: dict[str, str]) -> tuple[str, str] | None:
    """Given the class of each tag, return a stored class and the one as which it would be read, unless renamed."""
    for tag, name in sorted(old.items()):
        if (reader := new.get(tag, name)) != name and (name in new.values() or reader in old.values()):
            return name, reader
    return None


def _find_swap(old: dict[str, str], new: dict[str, str]) -> tuple[str, str] | None:
    """Given the code of each name, return a name that was stored and the one under which it would be read."""
    old_names, new_names = ({code: name for name, code in each.items()} for each in (old, new))
    for name, code in old.items():
        if new.get(name, code) == code:
            continue
        if code in new_names:
            return name, new_names[code]
        if new[name] in old_names:
            return old_names[new[name]], name
    return None


def _compare(old: Node, new: Node) -> str | None:
    if swap := _find_swap(old.codes, new.codes):
        return f"{new.name} would read the stored `{swap[0]}` as `{swap[1]}`. Restore the former order, values or names"
    removed, added = sorted({*old.open_fields} - {*new.open_fields}), sorted({*new.open_fields} - {*old.open_fields})
    if removed and added:
        return f"{new.name} replaces `{removed[0]}` by `{added[0]}`, which would start empty. Declare both"
    if (old.array, new.array) == ("sequence", "set"):
        return f"a {new.name} would drop the order and the duplicates of a stored {old.name}. Restore the former type"
    return None


def _match(old: Layout, before: list[int], new: Layout, after: list[int]) -> list[tuple[int, int]]:
    """Pair the members of two unions by name, and then by tag. If one member is left in each, it was renamed."""
    pairs, left, right = [], list(before), list(after)
    for identify in (attrgetter("name", "tag"), attrgetter("name"), attrgetter("tag")):
        for one in [each for each in left if identify(old[each])]:
            if (other := next((each for each in right if identify(new[each]) == identify(old[one])), None)) is not None:
                left.remove(one)
                right.remove(other)
                pairs.append((one, other))
    return [*pairs, (left[0], right[0])] if len(left) == len(right) == 1 else pairs
