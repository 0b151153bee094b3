"""Preserves the marks about fields that only another release knows.

Unknown fields travel with their objects as plain values. So their marks are attached to those values, by
subclasses that encode like the originals, and are collected wherever a save has put them.
"""

from collections import defaultdict
from typing import Any

from callboard.host.serialization.object_marks import ObjectMarks, locate
from callboard.host.serialization.paths import MISSING, Path, PathResolver, list_columns, walk_plain
from callboard.host.serialization.type_hints import Shape


class _UnsetName(str):
    """The key of a field that is unset."""

    __slots__ = ()


class _Shared:
    """A copy of a shared object."""

    original: Any
    """The object, if this release has it in a known field. Otherwise, it only identifies the other copies."""


class _SharedDict(_Shared, dict[Any, Any]): ...


class _SharedList(_Shared, list[Any]): ...


def mark_foreign(plain: Any, value: Any, marks: ObjectMarks) -> None:
    """Mark the parts of `plain` that have marks, and that `value`, which was decoded from it, lacks."""
    known, stored = PathResolver(value, marks.breaks_ties), PathResolver(plain)
    for names, paths in marks.unset:
        for path in paths:
            model = known.get(path)
            foreign = [name for name in names if name not in getattr(type(model), "model_fields", ())]
            if foreign and isinstance(fields := stored.get(path), dict):
                marked = {_UnsetName(name) if name in foreign else name: each for name, each in fields.items()}
                fields.clear()
                fields.update(marked)
    for paths in marks.shared:
        objects = [known.get(path) for path in paths]
        original = next((each for each in objects if each is not MISSING), object())
        for path, each in zip(paths, objects, strict=True):
            if each is MISSING and path[-1] is not None and type(part := stored.get(path)) in (dict, list):
                copy = _SharedDict(part) if isinstance(part, dict) else _SharedList(part)
                copy.original = original
                stored.put(path, copy)


def collect_foreign(plain: Any, value: Any, shape: Shape, marks: ObjectMarks) -> ObjectMarks:
    """Return a value's marks together with those that are marked in `plain`, its form with unknown fields.

    This also updates each marked copy, in case this release has changed the original.
    """
    copies = [each for _, each in walk_plain(plain) if isinstance(each, _Shared)]
    known = locate(list_columns(value, shape), {id(each.original) for each in copies}) if copies else {}
    stored = PathResolver(plain)
    for each in copies:
        if paths := known.get(id(each.original)):
            _update(each, stored.get(paths[0]))
    shared = {paths[0]: paths for paths in marks.shared}
    marked: dict[int, list[Path]] = defaultdict(list)
    unset: dict[Path, set[str]] = defaultdict(set)
    for names, paths in marks.unset:
        for path in paths:
            unset[path].update(names)
    for path, part in walk_plain(plain):
        if isinstance(part, _Shared):
            marked[id(part.original)].append(path)
        if isinstance(part, dict) and (foreign := [str(key) for key in part if type(key) is _UnsetName]):
            unset[path].update(foreign)
    for address, paths in marked.items():
        if len(paths := known.get(address, []) + paths) > 1:
            shared[paths[0]] = paths
    grouped = defaultdict(list)
    for path, own in unset.items():
        grouped[tuple(sorted(own))].append(path)
    return ObjectMarks(list(shared.values()), list(grouped.items()), marks.breaks_ties)


def _update(copy: Any, original: Any) -> None:
    if isinstance(original, dict) and isinstance(copy, dict):
        copy.clear()
        copy.update(original)
    elif isinstance(original, list) and isinstance(copy, list):
        copy[:] = original
