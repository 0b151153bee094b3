"""Records what a value's encoding leaves out: which objects are shared, and which pydantic fields are unset.

The encoding stays complete, with a copy of a shared object in each place and a value for each unset field. The *marks*
beside it only list paths. So checks, `upgrade` and tools can ignore them, and a release that lacks one of the places
still finds all data.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection
from functools import cached_property, lru_cache, partial
from itertools import chain, compress
from typing import Any

import msgspec

from callboard.host.common import pydantic_internals
from callboard.host.serialization.encoding import Payload, decode_plain, encode
from callboard.host.serialization.paths import (
    MISSING,
    Column,
    Path,
    PathResolver,
    format_path,
    has_identity,
    has_optional_fields,
    list_columns,
    may_share,
    walk_plain,
)
from callboard.host.serialization.type_hints import Shape, list_init_variables
from callboard.util.logs import get_logger

log = get_logger(__name__)


class ObjectMarks(msgspec.Struct, omit_defaults=True):
    """The stored form of the marks."""

    shared: list[list[Path]] = []
    """All paths of each object that has several. The parts of such an object are listed too."""
    unset: list[tuple[tuple[str, ...], list[Path]]] = []
    """Names of fields, and the models in which these are unset."""
    breaks_ties: bool = False
    """Whether the paths order similar members of a set by value. Those of 2.0.0 do not."""

    def encode(self) -> bytes:
        """Return the encoding, which is empty if there is nothing to mark."""
        return encode(self) if self.shared or self.unset else b""


decode_marks = msgspec.msgpack.Decoder(ObjectMarks).decode


# -- saving --------------------------------------------------------------------------------------------------------


def make_mark_collector(shape: Shape) -> Callable[[Any], bytes] | None:
    """Return a function that encodes the marks of a value without cycles, or None if no value can need any."""
    shares, has_models = may_share(shape), _has_models(shape)

    def collect_marks(value: Any) -> bytes:
        columns = list_columns(value, shape)
        shared, unset = _find_shared(columns) if shares else [], find_unset(columns) if has_models else []
        has_sets = any(each.edges and issubclass(each.kind, set | frozenset) for each in columns)
        return ObjectMarks(shared, unset, has_sets).encode()

    if shares or not has_optional_fields(shape.kind) or any(map(_has_models, shape.parts.values())):
        return collect_marks if shares or has_models else None
    # Only the root needs marks, so they depend on nothing but its set fields.
    return lambda value: _mark_root(shape.kind, frozenset(getattr(value, "model_fields_set", ())))


def _has_models(shape: Shape) -> bool:
    return any(map(has_optional_fields, shape.kinds))


@lru_cache(maxsize=1000)
def _mark_root(model: Any, given: frozenset[str]) -> bytes:
    unset = _list_fields(model) - given
    return ObjectMarks(unset=[(tuple(sorted(unset)), [()])] if unset else []).encode()


def _find_shared(columns: list[Column]) -> list[list[Path]]:
    columns = [each for each in columns[1:] if has_identity(each.kind)]
    addresses = [*map(id, chain.from_iterable([each.values for each in columns]))]
    if len({*addresses}) == len(addresses):
        return []
    counts = Counter(addresses)
    return list(locate(columns, {*compress(counts, map((1).__lt__, counts.values()))}).values())


def locate(columns: list[Column], addresses: Collection[int]) -> dict[int, list[Path]]:
    """Return the paths of some objects, by their `id`."""
    found = defaultdict(list)
    for column in columns:
        if any(is_wanted := [*map(addresses.__contains__, map(id, column.values))]):
            for value, path in compress(zip(column.values, column.list_paths(), strict=True), is_wanted):
                found[id(value)].append(path)
    return found


def find_unset(columns: list[Column]) -> list[tuple[tuple[str, ...], list[Path]]]:
    """Return the unset fields of a value, in the form of `ObjectMarks.unset`."""
    found = defaultdict(list)
    for column in columns:
        if names := _list_fields(column.kind):
            unset = [*map(names.difference, map(pydantic_internals.get_fields_set, column.values))]
            if any(unset):
                for own, path in zip(unset, column.list_paths(), strict=True):
                    found[own].append(path)
    return [(tuple(sorted(names)), paths) for names, paths in found.items() if names]


@lru_cache(maxsize=1000)
def _list_fields(kind: Any) -> frozenset[str]:
    return frozenset(pydantic_internals.get_fields(kind) if has_optional_fields(kind) else ())


# -- loading -------------------------------------------------------------------------------------------------------


def apply_marks(value: Any, payload: Payload, marks: ObjectMarks) -> Any:
    """Return the value that was decoded from `payload`, with its shared objects and unset fields."""
    resolver = PathResolver(value, marks.breaks_ties)
    if marks.shared:
        linker = _Linker(resolver, payload)
        groups = sorted(marks.shared, key=lambda paths: len(paths[0]))  # an outer link settles the inner ones
        if _run_hooks_again(resolver, linker.link(groups)):
            linker.link(groups)  # a hook may have copied a collection
    for names, paths in marks.unset:
        for path in paths:
            if pydantic_internals.is_model(type(model := resolver.get(path))):
                pydantic_internals.get_fields_set(model).difference_update(names)
    return resolver.root


class _Linker:
    """Replaces the copies of each shared object by one of them."""

    def __init__(self, resolver: PathResolver, payload: Payload) -> None:
        self._resolver = resolver
        self._payload = payload

    @cached_property
    def _stored(self) -> PathResolver:
        return PathResolver(decode_plain(self._payload))

    def link(self, groups: list[list[Path]]) -> list[Path]:
        """Link the paths of each group, and return those that got another object."""
        replaced = []
        for paths in groups:
            copies = {path: each for path in paths if has_identity((each := self._resolver.get(path)).__class__)}
            if len({*map(id, copies.values())}) > 1:
                for path, original in self._choose_originals(copies).items():
                    if copies[path] is not original:
                        self._resolver.put(path, original)
                        replaced.append(path)
        self._resolver.rebuild()
        return replaced

    def _choose_originals(self, copies: dict[Path, Any]) -> dict[Path, Any]:
        """Return the object for each path that can share one. A link must not change any stored value."""
        encodings = {path: encode(each) for path, each in copies.items()}
        first = next(iter(copies))
        if len({*encodings.values()}) == len({*map(type, copies.values())}) == 1:
            return dict.fromkeys(copies, copies[first])
        # Each copy computes its own default for a new field, and a `list[float]` converts integers.
        stored = next((each for path in copies if (each := self._stored.get(path)) is not MISSING), MISSING)
        if stored is not MISSING:
            exact = encode(stored)
            first = next((path for path in copies if encodings[path] == exact), first)
        original, plain, chosen = copies[first], decode_plain(encodings[first]), {}
        for path, each in copies.items():
            if _is_same_class(each, original) and _agree(decode_plain(encodings[path]), plain, stored):
                chosen[path] = original
            else:
                _warn_of_split(type(original), first, path)
        return chosen


def _is_same_class(one: Any, other: Any) -> bool:
    return pydantic_internals.get_generic_origin(type(one)) is pydantic_internals.get_generic_origin(type(other))


def _agree(one: Any, other: Any, stored: Any) -> bool:
    """Return whether two plain values are equal, apart from fields that the `stored` one lacks."""
    if type(one) is type(other) is type(stored) is dict:
        return all(_agree(one.get(key), other.get(key), part) for key, part in stored.items())
    if type(one) is type(other) is type(stored) is list and len(one) == len(other) == len(stored):
        return all(map(_agree, one, other, stored, strict=True))
    return one == other or encode(one) == encode(other)  # nan is not equal to itself


_split_classes: set[type] = set()


def _warn_of_split(kind: type, one: Path, other: Path) -> None:
    """Log, once per class, that this release makes two objects of one."""
    if kind not in _split_classes:
        _split_classes.add(kind)
        text = "a shared object is now two, because an annotation, a validator or `upgrade` has made its copies differ"
        log.warning(text, of_class=kind.__qualname__, one=format_path(one), other=format_path(other))


def _run_hooks_again(resolver: PathResolver, replaced: list[Path]) -> bool:
    """Run `__post_init__` and its like for the objects around the replaced copies, innermost first.

    Such a hook may have put a copy into a private index, through which writes would be lost. It runs on its own result
    at every load, so it tolerates this.

    Returns:
        Whether there were any hooks.
    """
    outer = dict.fromkeys(path[:length] for path in replaced for length in range(len(path)))
    objects = {id(each): each for each in map(resolver.get, sorted(outer, key=len, reverse=True))}
    hooks = [hook for each in objects.values() for hook in _list_hooks(each)]
    for hook in hooks:
        hook()
    return bool(hooks)


def _list_hooks(value: Any) -> list[Callable[[], object]]:
    kind = value.__class__
    if pydantic_internals.is_model(kind):
        if not pydantic_internals.runs_own_code(kind):
            return []
        # For an instance, pydantic runs only the model's own validators, and leaves the fields alone.
        validate = partial(pydantic_internals.get_validator(kind).validate_python, by_alias=False, by_name=True)
        hooks = [partial(value.model_post_init, None), partial(validate, value)]
    else:
        declared = getattr(kind, "__dataclass_fields__", {})
        defaults = [each.default for name, each in declared.items() if name in list_init_variables(kind)]
        names = ("__post_init__", "__attrs_post_init__")
        hooks = [partial(getattr(value, name), *defaults) for name in names if hasattr(kind, name)]
    return [partial(_clear_caches, value), *hooks] if hooks else []


def _clear_caches(value: Any) -> None:
    for name in list(getattr(value, "__dict__", ())):
        if isinstance(getattr(value.__class__, name, None), cached_property):
            del value.__dict__[name]


# -- upgrading -----------------------------------------------------------------------------------------------------


def follow_upgrade(marks: ObjectMarks, payload: Payload, upgrade: Callable[[Any], Any]) -> tuple[Any, ObjectMarks]:
    """Return the result of `upgrade` for the plain form of `payload`, and the marks that hold for that result.

    `upgrade` gets copies, because it would convert a shared object twice. A mark moves with its dict or list. If the
    result does not have that object, the mark stays at its path.
    """
    given = PathResolver(decode_plain(payload))
    marked = chain(*marks.shared, *(paths for _, paths in marks.unset))
    objects = {path: given.get(path) for path in marked}
    result = upgrade(given.root)
    found = defaultdict(list)
    for path, each in walk_plain(result):
        found[id(each)].append(path)

    def follow(path: Path) -> list[Path]:
        suffix = (None,) if path[-1:] == (None,) else ()
        return [(*each, *suffix) for each in found.get(id(objects[path]), ())] or [path]

    before, after, unset = PathResolver(decode_plain(payload)), PathResolver(result), []
    for names, paths in marks.unset:
        for old in paths:
            for new in follow(old):  # a field that `upgrade` has changed is set
                kept = tuple(name for name in names if before.get((*old, name)) == after.get((*new, name)))
                unset.append((kept, [new]))
    shared = [[new for old in paths for new in follow(old)] for paths in marks.shared]
    return result, ObjectMarks(shared, unset, marks.breaks_ties)
