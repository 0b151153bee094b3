"""Marks the unset fields of the pydantic models in a result.

A result must hold every field, because its reader may have other defaults, or none. Unlike arguments, it has no map
around it that could take a list of unset fields, and a model may reject or store an extra key. So the mark is in the
spelling: the name of an unset field has msgpack's format `str 16`, although a shorter one would do. Every decoder reads
the same value as without the marks, and they stay in place wherever the bytes go, as into a receipt.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import msgspec

from callboard.host.common import pydantic_internals
from callboard.host.serialization.changed_parts import read_header
from callboard.host.serialization.encoding import Payload, decode_plain, make_shallow_decoder
from callboard.host.serialization.object_marks import find_unset
from callboard.host.serialization.paths import MISSING, Path, PathResolver, Step, list_columns, list_steps
from callboard.host.serialization.type_hints import Shape
from callboard.host.serialization.unknown_fields import map_decoded_objects

_MARK = b"\xda\x00"
"""Begins a `str 16` of less than 256 bytes. The next byte is its length."""
_NAME_BYTES_MAX = 255
_ARRAY_32 = b"\xdd"
_split_array = make_shallow_decoder(list[msgspec.Raw])

type _Tree = dict[Step, _Tree]
"""The steps that lead to unset fields. The branch of such a field has the key None."""


def mark_unset(value: Any, shape: Shape, payload: bytes) -> bytes:
    """Return `payload`, the encoding of `value`, with a mark on each unset field."""
    tree: _Tree = {}
    resolver = PathResolver(value)
    places: dict[Path, dict[Step, int]] = {}  # the position of each member in the encoding of a set
    for names, paths in find_unset(list_columns(value, shape)):
        for path in paths:
            branch = tree
            for depth, step in enumerate(path):
                if isinstance(step, int) and step < 0:
                    if (outer := path[:depth]) not in places:
                        places[outer] = {each: place for place, each in enumerate(list_steps(resolver.get(outer)))}
                    branch = branch.setdefault(places[outer][step], {})
                elif step is not None:  # a root model is encoded as its root
                    branch = branch.setdefault(step, {})
            for name in names:
                branch.setdefault(name, {})[None] = {}
    return _mark(payload, tree) if tree else payload


def _mark(encoded: Payload, tree: _Tree) -> bytes:
    header, is_map, items = _split(encoded)
    for place in range(len(items) >> is_map):
        step = _read_step(items, place) if is_map else place
        if branch := tree.get(step) or tree.get(place):
            at = 2 * place + 1 if is_map else place
            if None in branch and isinstance(step, str) and len(name := step.encode()) <= _NAME_BYTES_MAX:
                items[at - 1] = _MARK + len(name).to_bytes() + name
            if len(branch) > (None in branch):
                items[at] = _mark(items[at], branch)
    return b"".join((header, *items))


def apply_marks(value: Any, shape: Shape, payload: bytes) -> Any:
    """Return the value that was decoded from `payload`, with the marked fields unset."""
    if _MARK not in payload:
        return value
    resolver = PathResolver(value)
    find_in_set = None
    for path, names in _find_marks(payload, ()):
        if (model := resolver.get(path)) is MISSING:  # a decoded set has no positions
            find_in_set = find_in_set or _make_finder(value, shape, payload)
            model = find_in_set(path)
        while pydantic_internals.is_root_model(model):
            model = model.root
        if pydantic_internals.is_model(type(model)):  # the host's release may have another class
            pydantic_internals.get_fields_set(model).difference_update(names)
    return value


def _make_finder(value: Any, shape: Shape, payload: bytes) -> Callable[[Path], Any]:
    """Return a slow function that finds the object which was decoded from a place in `payload`, or else None."""
    plain, objects = PathResolver(decode_plain(payload)), {}
    with suppress(ValueError):  # a Struct that is sent as an array has fields that this release lacks
        objects = map_decoded_objects(value, plain.root, shape)
    return lambda path: objects.get(id(plain.get(path)))


def _find_marks(encoded: bytes, path: Path) -> Iterator[tuple[Path, list[str]]]:
    """Yield the path of each map that has marks, with the marked names."""
    _, is_map, items = _split(encoded)
    if is_map and (names := [decode_plain(key) for key in items[::2] if bytes(key).startswith(_MARK)]):
        yield path, names
    for place, item in enumerate(items[1::2] if is_map else items):
        if _MARK in (part := bytes(item)):
            yield from _find_marks(part, (*path, _read_step(items, place) if is_map else place))


def _read_step(items: list[Payload], place: int) -> Step:
    """Return the step to a value of a map: its key if that is a string, and otherwise its position."""
    key = decode_plain(items[2 * place])
    return key if isinstance(key, str) else place


def _split(encoded: Payload) -> tuple[bytes, bool, list[Payload]]:
    """Return a value's header, whether it is a map, and its items. In a map, keys and values alternate."""
    form, begin, count = read_header(encoded)
    if form is None:
        return bytes(encoded), False, []
    view, is_map = memoryview(encoded), form is dict
    return bytes(view[:begin]), is_map, _split_array(_ARRAY_32 + (count << is_map).to_bytes(4) + view[begin:])
