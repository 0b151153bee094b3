"""Names the places within a stored value by paths, which mean the same in every process and release.

A path is a sequence of steps that follows the encoding:

    str             a field's encoded name, or a key of a dict whose keys are all strings
    int, from 0     a position in a sequence, in any other dict, or in a Struct that is encoded as an array
    int, below 0    a member of a set, in the order of `_sort_members`
    None            the root of a `RootModel`

`list_columns` finds the paths of a value's objects, and `PathResolver` finds the object at a path.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from decimal import Decimal
from enum import Enum
from functools import cache, lru_cache
from itertools import chain, compress, repeat
from operator import add
from types import NoneType
from typing import Any, ForwardRef, Union

import msgspec
from attrs import Factory, define

from callboard.host.common import pydantic_internals
from callboard.host.serialization.encoding import decode_plain, encode
from callboard.host.serialization.inspection import identify, match_class
from callboard.host.serialization.type_hints import (
    ANY,
    COMPILED_MAX,
    DICTS,
    Shape,
    build_shape,
    get_attributes,
    is_subclass,
    list_members,
)

Step = str | int | None
Path = tuple[Step, ...]
MISSING: Any = object()
"""What is at a path that a value does not have."""
_MUTABLE = (list, dict, set, deque, bytearray)
_SEQUENCES = (list, tuple, deque)
_SETS = (set, frozenset)


# -- classes whose objects have an identity ------------------------------------------------------------------------


@cache
def has_identity(kind: Any) -> bool:
    """Return whether a program can tell an instance of a class from its copy, by changing or comparing it."""
    if get_attributes(kind) is None or is_subclass(kind, Enum):
        return is_subclass(kind, _MUTABLE)
    if kind.__eq__ is object.__eq__:
        return True
    if pydantic_internals.is_model(kind):
        return not kind.model_config.get("frozen")
    if config := getattr(kind, "__dataclass_params__", None) or getattr(kind, "__struct_config__", None):
        return not config.frozen or not config.eq
    return bool(kind.__setattr__.__name__ != "_frozen_setattrs")  # if attrs renames it, saves are only slower


@cache
def has_optional_fields(kind: Any) -> bool:
    """Return whether a class is a pydantic model whose fields may be unset."""
    fields = pydantic_internals.get_fields(kind) if pydantic_internals.is_model(kind) else {}
    return not all(each.is_required() for each in fields.values())


def may_share(shape: Shape) -> bool:
    """Return whether a value of an annotation can have one object with an identity in two places."""
    for each in shape.walk():
        parts = [_list_families(part) for part in each.parts.values()]
        if _has_extras(each.kind):
            return True
        if each.has_fields:
            found = [*chain.from_iterable(parts)]
            if len(found) > len({*found}):
                return True
        elif each.kind in (Any, ForwardRef) or (each.kind is not Union and any(parts)):
            return True
    return False


def _list_families(shape: Shape) -> set[Any]:
    """Return the classes with an identity within an annotation, up to inheritance."""
    found = {each for each in _MUTABLE for kind in shape.kinds if is_subclass(kind, each) or is_subclass(each, kind)}
    if shape.kinds & {Any, ForwardRef} or any(map(_has_extras, shape.kinds)):
        found.update(_MUTABLE)
    return found | {pydantic_internals.get_generic_origin(kind) for kind in shape.kinds if has_identity(kind)}


def _has_extras(kind: Any) -> bool:
    return pydantic_internals.is_model(kind) and kind.model_config.get("extra") == "allow"


def _is_relevant(shape: Shape) -> bool:
    return bool(_list_families(shape)) or any(map(has_optional_fields, shape.kinds))


# -- from objects to paths -----------------------------------------------------------------------------------------


@define(eq=False)
class _Edge:
    """Leads from the instances of one class to their parts: the values of one field, or all items."""

    shape: Shape
    read: Callable[[list[Any]], Iterable[Any]]
    extend: Callable[[list[Path], list[Any]], Iterable[Path]]
    """Returns the paths of the parts, given the instances and their paths."""


@define(eq=False)
class Column:
    """The instances of one class at one place of an annotation, such as the `cards` of all `players`."""

    kind: Any
    values: list[Any]
    edges: list[_Edge]
    _source: tuple[Column, _Edge, list[Any]] | None = None
    """The parent, the way from it, and all that was found there."""
    _paths: list[Path] | None = None

    def list_paths(self) -> list[Path]:
        """Return the path of each value. Most saves need none, so they are computed on demand."""
        if self._source is None:
            return [()]
        if self._paths is None:
            parent, edge, found = self._source
            paths = edge.extend(parent.list_paths(), parent.values)
            self._paths = [*(paths if found is self.values else compress(paths, match_class(found, self.kind)))]
        return self._paths


def list_columns(value: Any, shape: Shape) -> list[Column]:
    """Return the objects and collections within a value that has no cycles.

    This runs after every turn, so it handles all items of a collection together and keeps the loops in C.
    """
    kind: Any = type(value)
    columns = [Column(kind, [value], _compile_edges(shape, kind) or [])]
    for column in columns:
        for edge in column.edges:
            found = [*edge.read(column.values)]
            kinds = {*map(type, found)}
            for kind in kinds if len(kinds) == 1 else _order_kinds(edge.shape, kinds, found):
                if (edges := _compile_edges(edge.shape, kind)) is not None:
                    values = found if len(kinds) == 1 else [*compress(found, match_class(found, kind))]
                    columns.append(Column(kind, values, edges, (column, edge, found)))
    return columns


def _order_kinds(shape: Shape, kinds: set[type], found: list[Any]) -> Iterable[Any]:
    """Return at least the classes that have parts, in a repeatable order. Only several need another pass."""
    containers = [each for each in kinds if _compile_edges(shape, each) is not None]
    return containers if len(containers) < 2 else dict.fromkeys(map(type, found))


@lru_cache(maxsize=COMPILED_MAX)
def _compile_edges(outer: Shape, kind: Any) -> list[_Edge] | None:
    """Return the ways to those parts of `kind` that may matter, or None if its instances have no parts."""
    shape, *others = list_members(outer, kind)
    if others or shape.kind is Union:
        shape = ANY
    if get_attributes(kind) is not None and not issubclass(kind, Enum):
        edges = [_make_field_edge(name, step, shape.parts.get(name, ANY)) for step, name in name_steps(kind).items()]
        if _has_extras(kind):
            edges.append(_make_item_edge(ANY, dict, lambda model: pydantic_internals.get_extra(model) or {}))
    elif issubclass(kind, (*DICTS, *_SEQUENCES, *_SETS)):
        is_mixed = shape.has_fields or (shape.kind is tuple and ... not in shape.parts)
        if is_mixed and not any(map(_is_relevant, shape.parts.values())):
            return []
        edges = [_make_item_edge(ANY if is_mixed else shape.get_part(0), kind)]
    else:
        return [] if has_identity(kind) else None
    return [each for each in edges if _is_relevant(each.shape)]


def _make_field_edge(name: str, step: Step, shape: Shape) -> _Edge:
    return _Edge(
        shape,
        lambda owners: map(getattr, owners, repeat(name), repeat(None)),
        lambda paths, _: map(add, paths, repeat((step,))),
    )


def _make_item_edge(shape: Shape, kind: Any, get_items: Callable[[Any], Any] | None = None) -> _Edge:
    get_values = next((each.values for each in DICTS if issubclass(kind, each)), None)

    def read(owners: Iterable[Any]) -> Iterable[Any]:
        owners = map(get_items, owners) if get_items else owners
        return chain.from_iterable(map(get_values, owners) if get_values else owners)

    def extend(paths: list[Path], owners: Iterable[Any]) -> list[Path]:
        steps = map(list_steps, map(get_items, owners) if get_items else owners)
        return [(*path, step) for path, own in zip(paths, steps, strict=True) for step in own]

    return _Edge(shape, read, extend)


@cache
def name_steps(kind: Any) -> dict[Step, str]:
    """Map the steps into a class to the names of its attributes."""
    names = get_attributes(kind) or {}
    if pydantic_internals.is_root_model(kind):
        return {None: "root"}
    if issubclass(kind, msgspec.Struct) and kind.__struct_config__.array_like:
        return dict(enumerate(names, start=int(kind.__struct_config__.tag is not None)))
    return {key: name for name, key in names.items()}


def list_steps(collection: Any, *, breaks_ties: bool = True) -> Iterable[Step]:
    """Return the step to each item, in the order of iteration."""
    if isinstance(collection, _SETS):
        steps = {id(member): ~rank for rank, member in enumerate(_sort_members(collection, breaks_ties))}
        return [steps[id(member)] for member in collection]
    is_named = isinstance(collection, DICTS) and {*map(type, collection)} == {str}
    return collection if is_named else range(len(collection))


def _sort_members(members: Collection[Any], breaks_ties: bool) -> list[Any]:
    """Return a set's members in an order that its decoded copy has too. Stored paths depend on this order."""
    keys = {id(member): _spell(member) for member in members}
    ordered = members if not breaks_ties or len({*keys.values()}) == len(keys) else sorted(members, key=identify)
    return sorted(ordered, key=lambda member: keys[id(member)])


def _spell(value: Any) -> bytes:
    """Return a sort key that does not depend on the order of nested sets. Different values can have the same one."""
    if isinstance(value, _SETS):
        return b"".join(sorted(map(_spell, value)))
    if isinstance(value, frozendict):
        value = list(value.items())
    elif names := get_attributes(value.__class__):
        widened = _find_widened_fields(value.__class__)
        parts = ((name, getattr(value, name, None)) for name in names)
        value = [widened[name](part) if type(part) is int and name in widened else part for name, part in parts]
    return b"".join(map(_spell, value)) if isinstance(value, _SEQUENCES) else encode(value)


@lru_cache(maxsize=COMPILED_MAX)
def _find_widened_fields(kind: Any) -> dict[str, Callable[[int], Any]]:
    """Return the fields of a model in which an int, as in `price: float = 0`, is loaded as another class."""
    parts = build_shape(kind).parts if pydantic_internals.is_model(kind) else {}
    marks = (mark for part in parts.values() for each in part.walk(models=False) for mark in each.metadata)
    if parts and (pydantic_internals.runs_own_code(kind) or any(hasattr(mark, "func") for mark in marks)):
        return {}  # a validator may return an int on every load
    kinds = {name: part.kinds - {Union, NoneType} for name, part in parts.items()}
    return {name: wider for name, own in kinds.items() for wider in (float, Decimal) if own == {wider}}


def walk_plain(plain: Any, path: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yield the dicts and lists in a plain value, with their paths."""
    if isinstance(plain, dict | list | tuple):
        yield path, plain
        items = plain.values() if isinstance(plain, dict) else plain
        is_named = isinstance(plain, dict) and all(isinstance(key, str) for key in plain)
        for step, item in zip(plain if is_named else range(len(plain)), items, strict=True):
            yield from walk_plain(item, (*path, step))


def format_path(path: Path) -> str:
    """Return a path as an expression, with `$` for the root."""
    return "$" + "".join(f".{step}" if isinstance(step, str) else f"[{step}]" for step in path if step is not None)


# -- from paths to objects -----------------------------------------------------------------------------------------


@define(eq=False)
class PathResolver:
    """Reads and replaces the parts of a value, or reads those of its plain form.

    Another release may have written the paths, so any of them may be missing.
    """

    root: Any
    breaks_ties: bool = True
    """False for the paths of 2.0.0, which left similar members of a set in their order of iteration."""
    _keys: dict[int, tuple[Any, dict[Any, Any]]] = Factory(dict)
    """A dict or set, and its keys by step. Without this, a lookup would take linear time."""
    _deferred: dict[int, dict[Path, dict[Step, Any]]] = Factory(lambda: defaultdict(dict))
    """The new parts of immutable collections, by depth and path. Each is then rebuilt only once."""

    def get(self, path: Path) -> Any:
        """Return the part at a path, or MISSING."""
        part = self.root
        for step in path:
            part = self._get_part(part, step)
        return part

    def put(self, path: Path, new: Any) -> None:
        """Replace the part at an existing path. In an immutable collection, that waits for `rebuild`."""
        outer, step = self.get(path[:-1]), path[-1]
        if step is not None and pydantic_internals.is_root_model(outer):
            path, outer = (*path[:-1], None, step), outer.root
        if isinstance(outer, tuple | frozenset | frozendict):
            self._deferred[len(path) - 1].setdefault(path[:-1], {})[step] = new
        elif isinstance(outer, set):
            members = self._index_keys(outer)
            outer.remove(members[step])
            outer.add(new)
            members[step] = new
        elif isinstance(outer, dict):
            outer[self._get_key(outer, step)] = new
        elif isinstance(outer, _SEQUENCES):
            outer[step] = new  # type: ignore[index]
        elif (name := name_steps(outer.__class__).get(step)) is None:
            (pydantic_internals.get_extra(outer) or {})[str(step)] = new
        elif isinstance(outer, msgspec.Struct):
            msgspec.structs.force_setattr(outer, name, new)
        else:
            object.__setattr__(outer, name, new)

    def rebuild(self) -> None:
        """Replace each immutable collection in which `put` has replaced parts."""
        while self._deferred:
            for path, parts in self._deferred.pop(max(self._deferred)).items():
                if isinstance(old := self.get(path), tuple):
                    new = getattr(old, "_make", tuple)(map(parts.get, range(len(old)), old, strict=True))
                elif isinstance(old, frozendict):
                    new = old | {self._get_key(old, step): part for step, part in parts.items()}
                else:
                    new = frozenset((self._index_keys(old) | parts).values())
                if path:
                    self.put(path, new)
                else:
                    self.root = new

    def _get_part(self, outer: Any, step: Any) -> Any:
        if isinstance(outer, (*DICTS, *_SEQUENCES, *_SETS)) and step is None:  # the plain form of a `RootModel`
            return outer
        if isinstance(outer, _SEQUENCES):
            return outer[step] if isinstance(step, int) and 0 <= step < len(outer) else MISSING
        if isinstance(outer, _SETS):
            return self._index_keys(outer).get(step, MISSING)
        if isinstance(outer, DICTS):
            return outer.get(self._get_key(outer, step), MISSING)
        if (name := name_steps(outer.__class__).get(step)) is not None:
            return getattr(outer, name, MISSING)
        if pydantic_internals.is_root_model(outer):  # a path that was found in a plain form
            return self._get_part(outer.root, step)
        return (pydantic_internals.get_extra(outer) or {}).get(step, MISSING)

    def _get_key(self, outer: Any, step: Step) -> Any:
        return step if isinstance(step, str) and step in outer else self._index_keys(outer).get(step, MISSING)

    def _index_keys(self, outer: Any) -> dict[Any, Any]:
        if id(outer) not in self._keys:
            keys: dict[Any, Any]
            if isinstance(outer, DICTS):
                names = zip(decode_plain(encode(list(outer))), outer, strict=True)  # as a plain form has them
                keys = dict(enumerate(outer)) | {name: key for name, key in names if isinstance(name, str)}
            else:
                keys = dict(zip(list_steps(outer, breaks_ties=self.breaks_ties), outer, strict=True))
            self._keys[id(outer)] = outer, keys
        return self._keys[id(outer)][1]
