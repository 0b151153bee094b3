"""Describes where a type has secrets, such as `SecretStr`, so that a tool without the class can mask them.

A secret is stored as its plain value. Hosts therefore add these descriptions to the record of actor classes. The record
keeps those of earlier releases too, because their values may still be stored. Masking keeps a secret off a screen and
out of a pasted report. It is no protection from someone who can read the store.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Union

import msgspec

from callboard.host.common import pydantic_internals
from callboard.host.serialization.type_hints import (
    ANY,
    Shape,
    build_shape,
    get_attributes,
    get_extra_annotation,
    is_subclass,
)

type SecretPlaces = list[dict[str, list[int]]]
"""A graph, because types can be recursive. Stores keep this form, so later releases must read it.

A node maps each step, which is a field's stored name, a position or `_ITEMS`, to the nodes that may be there. `_SECRET`
in place of a node marks a secret. The first node has the whole value under the step "". The step `_EXTRAS` stands for
every field that its node does not list.
"""
type SecretRecord = dict[str, list[SecretPlaces]]
"""For each kind of value that an actor type stores, the places that its releases have declared."""

MASK = "**********"
STATE = "state"
_SECRET = -1
_ITEMS, _EXTRAS = "*", "**"
PLACES_MAX = 20
"""How many descriptions a record keeps for one kind of value. Beyond that, it forgets the oldest."""


def name_entries(name: str) -> str:
    """Return the key in a `SecretRecord` for the values of a map."""
    return f"entries {name}"


def name_argument(method: str, parameter: str) -> str:
    """Return the key in a `SecretRecord` for an argument of a message."""
    return f"argument {method}.{parameter}"


def name_result(method: str) -> str:
    """Return the key in a `SecretRecord` for the result in a receipt."""
    return f"result {method}"


def describe_secrets(shapes: Mapping[str, Shape]) -> SecretRecord:
    """Return the record for these kinds of values, without those that have no secrets."""
    search = _Search()
    return {name: [search.find_places(shape)] for name, shape in shapes.items() if search.has_secrets(shape)}


def merge_secrets(known: SecretRecord, own: SecretRecord) -> SecretRecord:
    """Add a release's record to that of the earlier ones."""
    merged = dict(known)
    for name, (places,) in own.items():
        if places not in (former := merged.get(name, [])):
            merged[name] = [*former, places][-PLACES_MAX:]
    return merged


class _Search:
    """Finds the secrets in shapes, and in the types of their undeclared fields, which are not among their parts."""

    def __init__(self) -> None:
        self._made: dict[Any, Shape] = {}
        self._extras: dict[Shape, Shape] = {}

    def _get_extras(self, shape: Shape) -> Shape:
        if shape.has_fields and shape not in self._extras:
            self._extras[shape] = ANY
            with suppress(NameError):  # nothing else needs this annotation, so it must not stop a host
                self._extras[shape] = build_shape(get_extra_annotation(shape), self._made)
        return self._extras.get(shape, ANY)

    def has_secrets(self, root: Shape) -> bool:
        seen, waiting = {root}, [root]
        while waiting:
            shape = waiting.pop()
            if hasattr(shape.kind, "get_secret_value"):
                return True
            found = {*shape.parts.values(), self._get_extras(shape)} - seen
            seen |= found
            waiting += found
        return False

    def find_places(self, root: Shape) -> SecretPlaces:
        nodes: SecretPlaces = [{}]
        indexes: dict[Shape, int] = {}

        def visit(shape: Shape, outer: tuple[Shape, ...] = ()) -> list[int]:
            if shape in outer or not self.has_secrets(shape):
                return []
            if self._is_masked_whole(shape):
                return [_SECRET]
            if shape.kind is Union or pydantic_internals.is_root_model(shape.kind):
                return [index for part in shape.parts.values() for index in visit(part, (*outer, shape))]
            if shape not in indexes:
                node: dict[str, list[int]] = {}
                indexes[shape] = len(nodes)
                nodes.append(node)
                if extras := visit(self._get_extras(shape)):
                    node[_EXTRAS] = extras
                node |= {step: found for step, part in _name_steps(shape).items() if (found := visit(part)) or extras}
            return [indexes[shape]]

        nodes[0][""] = visit(root)
        return nodes

    def _is_masked_whole(self, shape: Shape) -> bool:
        """Return whether a shape with secrets is one, has them in its keys, or is stored as a text."""
        has_secret_keys = not shape.has_fields and is_subclass(shape.kind, Mapping) and self.has_secrets(shape.parts[0])
        is_text = any(map(pydantic_internals.marks_encoded_input, shape.metadata))
        return hasattr(shape.kind, "get_secret_value") or has_secret_keys or is_text


def _name_steps(shape: Shape) -> dict[str, Shape]:
    config = getattr(shape.kind, "__struct_config__", None)
    if getattr(config, "array_like", False) or (is_subclass(shape.kind, tuple) and ... not in shape.parts):
        first = int(getattr(config, "tag", None) is not None)
        return {str(position): part for position, part in enumerate(shape.parts.values(), first)}
    if shape.has_fields:
        names = get_attributes(shape.kind) or {}
        return {names.get(name, name): part for name, part in shape.parts.items()}
    return {_ITEMS: shape.get_part(0)}


class _Record(msgspec.Struct):
    secrets: SecretRecord = {}


def read_secrets(record: bytes) -> SecretRecord:
    """Return the secrets in the stored record of an actor type. Raises ValueError."""
    return msgspec.json.decode(record, type=_Record).secrets


def mask_secrets(value: Any, record: SecretRecord, name: str) -> Any:
    """Return a result of `decode_plain` with `MASK` in place of each secret that the record has for that name."""
    for places in record.get(name, ()):
        value = _mask(value, places, places[0][""])
    return value


def _mask(value: Any, places: SecretPlaces, here: list[int]) -> Any:
    if value is None or not here:
        return value
    if _SECRET in here:
        return MASK

    def descend(step: object, part: Any) -> Any:
        below: set[int] = set()
        for node in (places[each] for each in here):
            below.update(node.get(str(step), node.get(_EXTRAS, ())), node.get(_ITEMS, ()))
        return _mask(part, places, list(below))

    if isinstance(value, dict):
        return {key: descend(key, part) for key, part in value.items()}
    return [descend(*each) for each in enumerate(value)] if isinstance(value, list | tuple) else value
