"""Property-based checks for actor serialization. Requires `pip install hypothesis`.

The checks generate values from type annotations and pass them through the code that hosts use to load, save and send
values. They never call actor methods.
"""

import copy
import enum
import re
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import lru_cache, partial
from types import NoneType
from typing import Any, ForwardRef, Literal, Union
from uuid import UUID

import msgspec

from callboard.host.actor.base import Actor
from callboard.host.actor.definition import ActorType
from callboard.host.actor.entries import MapDeclaration
from callboard.host.actor.schemas import find_misreading
from callboard.host.common import pydantic_internals
from callboard.host.serialization.declaration import Declaration
from callboard.host.serialization.encoding import format_error, has_pydantic_rules
from callboard.host.serialization.round_trip import Codec, find_difference
from callboard.host.serialization.type_checks import CONTAINERS, INPUTS, generate_simple_samples, make_object
from callboard.host.serialization.type_hints import DICTS, Shape, get_attributes, is_subclass

try:
    from hypothesis import HealthCheck, given, reject, settings
    from hypothesis import strategies as st
    from hypothesis.errors import Unsatisfiable
except ModuleNotFoundError as missing:
    raise ModuleNotFoundError(f"{__name__} needs Hypothesis: pip install hypothesis") from missing

Strategies = Mapping[Any, st.SearchStrategy[Any]]
ITEMS_MAX = 3
DEPTH_MAX = 6
"""Containers below this depth are empty, which bounds recursive types."""
_PLAIN = st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5)
_ZONES: st.SearchStrategy[Any] = st.sampled_from([None, UTC, timezone(timedelta(hours=-5))])
_SIMPLE: Strategies = {
    Any: _PLAIN | st.lists(_PLAIN, max_size=2) | st.dictionaries(st.text(max_size=3), _PLAIN, max_size=2),
    ForwardRef: st.integers(),  # inside a recursive alias, such as a JSON type
    bool: st.booleans(),
    bytes: st.binary(max_size=8),
    date: st.dates(),
    time: st.times(timezones=_ZONES),
    datetime: st.datetimes(datetime.min + timedelta(2), datetime.max - timedelta(2), timezones=_ZONES),  # noqa: DTZ901
    timedelta: st.timedeltas(timedelta(-10_000), timedelta(10_000)),
    UUID: st.uuids(version=4),
}


def check_values(
    actor_class: type[Actor],
    *,
    strategies: Mapping[Any, st.SearchStrategy[Any]] | None = None,
    data: st.DataObject | None = None,
) -> None:
    """Check that an actor's state, entries, arguments and results survive a serialization round trip.

    Args:
        actor_class: The class to check.
        strategies: Custom strategies by annotation, for types whose validators reject most generated values.
        data: The `st.data()` of an enclosing Hypothesis test, from which to draw one example. By default, the check
            runs 100 examples.

    Raises:
        AssertionError: A value was rejected or changed. The message names the field.
        TypeError: The actor class is invalid.
        ValueError: No valid value could be generated.

    Example:
        ```python
        def test_values_round_trip() -> None:
            check_values(Cart)
        ```
    """
    kind = ActorType.from_class(actor_class)

    def check(data: st.DataObject) -> None:
        for state in filter(None, (kind.persistent, *kind.maps)):
            value = _draw(data, state.codec.shape, strategies)
            with _label_failures(state.name):
                _compare(value, state.decode(_encode_state(state, value)), state.codec)
        for called in kind.methods.values():
            title = f"{actor_class.__qualname__}.{called.name}"
            arguments = {name: _draw(data, codec.shape, strategies) for name, codec in called.codecs.items()}
            result = _draw(data, called.result.shape, strategies)
            with _label_failures(title):
                received = called.decode_arguments(called.encode_arguments((), arguments))
                _compare(result, called.decode_result(called.encode_result(result)), called.result)
            for name, codec in called.codecs.items():
                with _label_failures(f"{title}({name})"):
                    _compare(arguments[name], received[name], codec)

    _run(check, data)


def check_releases(
    older: type[Actor],
    newer: type[Actor],
    *,
    strategies: Mapping[Any, st.SearchStrategy[Any]] | None = None,
    data: st.DataObject | None = None,
) -> None:
    """Check that two releases of an actor class can share their state and calls across an upgrade and a rollback.

    A host compares a class with all earlier releases, so also check against one whose fields you have since removed.

    One release saves a generated state. The other loads it, reorders or removes items, and saves it. The first must
    then load the same value as if it had made those changes itself. If `newer` has a higher `version`, rollback is
    impossible, so only its `upgrade` is checked. Generated values are short, so this misses a validator or `upgrade`
    that fails only for long ones.

    Args:
        older: The class in the earlier release.
        newer: The class in the later release.
        strategies: See `check_values`.
        data: See `check_values`.

    Raises:
        AssertionError: One release loses, changes or rejects the other's state, or would misread the arguments or
            the results of any of its methods.
        TypeError: A class is invalid, the newer one lacks the older one's persistent attribute, or their type names
            differ.
        ValueError: No valid value could be generated.

    Example:
        ```python
        def test_rollback_loses_nothing() -> None:
            check_releases(shop_1_4.Cart, Cart)
        ```
    """
    before, after = ActorType.from_class(older), ActorType.from_class(newer)
    if (name := before.name) != after.name:
        raise TypeError(f'{newer.__qualname__} would not find the state of {name}: set `type_name = "{name}"` in it')
    pairs: list[tuple[Declaration, Declaration]] = []
    if before.persistent is not None:
        if after.persistent is None:
            raise TypeError(f"{newer.__qualname__} has no persistent attribute")
        pairs = [(before.persistent, after.persistent), *_pair_maps(before, after)]
    for old, new in pairs:
        if old.version == new.version:
            _compare_fields(old.codec.shape, new.codec.shape, new.name, set())
            _compare_lengths(old.codec.shape, new.codec.shape, new.name, [*(strategies or ())])
    if problem := find_misreading(before, after):
        raise AssertionError(problem)

    def check(data: st.DataObject) -> None:
        for old, new in pairs:
            if old.version != new.version:
                value = _draw(data, old.codec.shape, strategies)
                with _label_failures(new.name, "the newer release cannot upgrade what the older one has stored: "):
                    _encode_state(new, new.decode(_encode_state(old, value)))
                continue
            if isinstance(new, MapDeclaration):
                value = _draw(data, old.codec.shape, strategies)
                with _label_failures(new.name, "the newer release cannot read what the older one has stored: "):
                    new.decode_entry(b"", _encode_state(old, value))
            for own, other, who in ((new, old, "older"), (old, new, "newer")):
                value = _draw(data, own.codec.shape, strategies)
                changes = data.draw(st.lists(st.sampled_from(_CHANGES), min_size=1, max_size=3))
                with _label_failures(own.name, f"after turns of the {who} release: "):
                    _take_turns(own, other, value, changes)

    _run(check, data)


def _pair_maps(before: ActorType, after: ActorType) -> Iterator[tuple[Declaration, Declaration]]:
    """Yield the entries of the older release with those of the newer. Raises AssertionError if that lacks some."""
    newer = {each.keys: each for each in after.maps}
    for old in before.maps:
        if old.keys not in newer:
            text = f"the newer release would not find the entries {old.keys.name!r} with {old.keys.kind.__name__} keys"
            raise AssertionError(f"{old.name}: {text}: keep their name and key type")
        yield old, newer[old.keys]


def _compare_fields(old: Shape, new: Shape, path: str, seen: set[tuple[Shape, Shape]]) -> None:
    """Raise AssertionError if a schema change would silently drop or misassign stored fields."""
    if (old, new) in seen:
        return
    seen.add((old, new))
    members = [each for each, _ in _list_members(new)]
    by_name = {each.kind.__name__: each for each in members if each.has_fields}
    for (one, _), in_order in zip(_list_members(old), members, strict=False):
        other = by_name.get(one.kind.__name__, in_order) if one.has_fields else in_order
        if problem := _describe_field_change(one, other):
            raise AssertionError(f"{path}: {problem}: raise `version` and provide an `upgrade`")
        for key in filter(other.parts.__contains__, one.parts):
            _compare_fields(one.parts[key], other.parts[key], f"{path}.{key}" if one.has_fields else path, seen)


def _describe_field_change(old: Shape, new: Shape) -> str | None:
    if is_subclass(old.kind, enum.Enum) and is_subclass(new.kind, enum.Enum):
        members = new.kind.__members__
        changed = [each.name for each in old.kind if members.get(each.name, each).value != each.value]
        return f"the values of {changed} changed" if changed else None
    if not new.has_fields or pydantic_internals.is_root_model(new.kind):
        return None
    if not old.has_fields:
        return "a dict became a class" if is_subclass(old.kind, Mapping) else None
    before, after = ([(get_attributes(each.kind) or {}).get(name, name) for name in each.parts] for each in (old, new))
    if is_subclass(old.kind, tuple) or (
        is_subclass(old.kind, msgspec.Struct) and old.kind.__struct_config__.array_like
    ):
        return None if before == after else f"fields stored by position changed from {before} to {after}"
    removed, added = sorted(set(before) - set(after)), sorted(set(after) - set(before))
    if removed and added:
        return f"removing {removed} while adding {added} may be a rename"
    return f"after removing {removed}, hosts would reject a later new field as a rename" if removed else None


def _compare_lengths(old: Shape, new: Shape, path: str, left_out: list[Any]) -> None:
    """Compare length limits directly, since generated values are too short to reach them.

    `left_out` holds annotations with custom strategies and shape pairs that were already compared.

    Raises:
        AssertionError: The releases have different limits.
    """
    if any(each in left_out for each in ((old, new), old.annotation, old.kind, new.annotation, new.kind)):
        return
    left_out.append((old, new))
    for (one, before), (other, after) in zip(_list_members(old), _list_members(new), strict=False):
        if any(each in left_out for each in (one.annotation, one.kind, other.annotation, other.kind)):
            continue
        if before != after:
            text = f"{path}: max_length was {before} and is {after}"
            raise AssertionError(f"{text}: one release may reject state saved by the other")
        for key in filter(other.parts.__contains__, one.parts):
            _compare_lengths(one.parts[key], other.parts[key], f"{path}.{key}" if one.has_fields else path, left_out)


def _list_members(shape: Shape, outer: int | None = None) -> list[tuple[Shape, int | None]]:
    """Flatten a union into its non-None members. Any other shape is its own only member.

    Returns:
        (member, `max_length`) pairs sorted by kind. Classes with fields keep their declared order, since a release may
        rename them.
    """
    limit = _read_constraints(shape).get("max_length") if outer is None else outer
    if shape.kind is not Union:
        return [] if shape.kind is NoneType else [(shape, limit)]
    members = [each for part in shape.parts.values() for each in _list_members(part, limit)]
    return sorted(members, key=lambda each: "" if each[0].has_fields else str(each[0].kind))


def _take_turns(own: Declaration, other: Declaration, value: Any, changes: list[str]) -> None:
    stored = _encode_state(own, value)
    loaded = other.decode(stored)
    unknown = other.find_unknown_fields(loaded, stored)
    for change in changes:
        loaded, value = _mutate(copy.copy(loaded) if change == "copy the root" else loaded, value, change)
        try:
            stored = _encode_state(other, loaded)
            _encode_state(own, value)
        except TypeError, ValueError:  # the change violates a constraint, such as a minimum length
            return
        if unknown is not None:
            stored, unknown = other.restore_fields([unknown], loaded, stored)
        _compare(value, own.decode(stored), own.codec)


_CHANGES = ("nothing", "copy the root", "reverse lists", "drop first items")


def _mutate(value: Any, twin: Any, change: str) -> tuple[Any, Any]:
    """Apply the same change recursively to a value and to its counterpart from the other release."""
    if isinstance(value, list | tuple) and type(value) in (list, tuple) and type(twin) is type(value):
        pairs = [_mutate(*pair, change) for pair in zip(value, twin, strict=True)]
        if isinstance(value, list):
            pairs = {"reverse lists": pairs[::-1], "drop first items": pairs[1:]}.get(change, pairs)
        return type(value)(pair[0] for pair in pairs), type(value)(pair[1] for pair in pairs)
    if isinstance(value, frozendict) and isinstance(twin, frozendict):
        one, other = _mutate(dict(value), dict(twin), change)
        return frozendict(one), frozendict(other)
    names, twin_names = get_attributes(value.__class__), get_attributes(twin.__class__)
    if isinstance(value, dict) and isinstance(twin, dict):
        for key in value.keys() & twin.keys():
            value[key], twin[key] = _mutate(value[key], twin[key], change)
    for name in (names or {}).keys() & (twin_names or {}).keys():
        for each, part in zip((value, twin), _mutate(getattr(value, name), getattr(twin, name), change), strict=True):
            (msgspec.structs.force_setattr if isinstance(each, msgspec.Struct) else object.__setattr__)(
                each, name, part
            )
    return value, twin


def _encode_state(declared: Declaration, value: Any) -> bytes:
    """Encode and validate state as a host would on an actor's first save."""
    encoded = declared.encode(value)
    declared.check(value, encoded, b"")
    return encoded


def _compare(value: Any, back: Any, codec: Codec) -> None:
    if (problem := find_difference(value, back, codec.shape, stored=codec.stored)) is not None:
        raise ValueError(f"`${problem}")


@contextmanager
def _label_failures(name: str, when: str = "") -> Iterator[None]:
    try:
        yield
    except Exception as error:
        text = format_error(name, error)
        raise AssertionError(when + (text if name in text else f"{name}: {text}")) from error


def _run(check: Callable[[st.DataObject], None], data: st.DataObject | None) -> None:
    if data is not None:
        check(data)
        return
    configure = settings(
        deadline=None, database=None, suppress_health_check=list(HealthCheck), report_multiple_bugs=False
    )
    try:
        configure(given(st.data())(check))()
    except Unsatisfiable:
        raise ValueError("all generated values failed validation: pass `strategies` for their types") from None


# -- values ------------------------------------------------------------------------------------------------------------


def _draw(data: st.DataObject, shape: Shape, strategies: Strategies | None) -> Any:
    return data.draw(_build_strategy(shape, tuple((strategies or {}).items()), 0))


@lru_cache(maxsize=10_000)
def _build_strategy(
    shape: Shape, own: tuple[tuple[Any, st.SearchStrategy[Any]], ...], depth: int, in_model: bool = False
) -> st.SearchStrategy[Any]:
    """Build a strategy for an annotation.

    Args:
        shape: The parsed annotation.
        own: The caller's (annotation, strategy) overrides.
        depth: Current nesting depth.
        in_model: Whether an enclosing pydantic model validates the values.

    Returns:
        The matching override, or else a derived strategy.
    """
    for annotation, strategy in own:
        if annotation in (shape.annotation, shape.kind):
            return strategy
    if depth > 2 * DEPTH_MAX:
        return st.nothing()
    validates = pydantic_internals.is_model(shape.kind) or (in_model and not shape.has_fields)
    values = _build_composite_strategy(
        shape, {name: _build_strategy(part, own, depth + 1, validates) for name, part in shape.parts.items()}, depth
    )
    has_rules = any(has_pydantic_rules(shape) or isinstance(mark, msgspec.Meta) for mark in shape.metadata)
    if has_rules and not in_model:  # no enclosing model enforces the constraints
        return values.filter(partial(_fits, Codec(shape.annotation)))
    return values


def _fits(codec: Codec, value: Any) -> bool:
    """Return whether a value passes validation and, if it is a scalar, is left unchanged."""
    with suppress(msgspec.ValidationError, ValueError):
        return codec.decode(codec.encode(value)) == value or bool(codec.shape.parts)
    return False


def _build_composite_strategy(
    shape: Shape, parts: dict[Any, st.SearchStrategy[Any]], depth: int
) -> st.SearchStrategy[Any]:
    """Combine the strategies for an annotation's parts."""
    kind = shape.kind
    if shape.has_fields:
        fields = st.fixed_dictionaries(parts)
        return st.none().flatmap(lambda _: fields).map(partial(_build_object, kind))  # flatmap keeps the repr short
    if kind is Union:
        return st.one_of(*parts.values())
    if kind is tuple and ... not in parts:
        return st.tuples(*parts.values())
    limits = _read_constraints(shape)
    least = limits.get("min_length", 0)
    if kind in CONTAINERS or is_subclass(
        kind, (dict, deque)
    ):  # pydantic converts these to defaultdicts, counters and deques
        made = CONTAINERS.get(kind, dict if is_subclass(kind, dict) else list)
        sizes = {"min_size": least, "max_size": limits.get("max_length", least + ITEMS_MAX * (depth < DEPTH_MAX))}
        parts = parts or {0: st.text(max_size=8)}  # a bare `deque` or `Counter` does not say what it holds
        if made in DICTS:
            return st.dictionaries(parts[0].filter(_is_key), parts.get(1, st.integers(0, 9)), **sizes).map(made)
        if made in (set, frozenset):
            return st.sets(parts[0].filter(_is_key), **sizes).map(made)
        return st.lists(*parts.values(), **sizes).map(made)
    if kind is str:
        texts = st.text(min_size=least, max_size=limits.get("max_length", least + 8))
        return _build_pattern_strategy(limits["pattern"]) if "pattern" in limits else texts
    if kind in (int, float, Decimal):
        return _build_number_strategy(kind, limits)
    if kind is Literal or is_subclass(kind, enum.Enum):
        return st.sampled_from(shape.choices or list(kind))
    return _SIMPLE[kind] if kind in _SIMPLE else st.one_of(*map(st.just, generate_simple_samples(shape)))


def _read_constraints(shape: Shape) -> dict[str, Any]:
    """Read an annotation's constraints. pydantic and msgspec use the same names."""
    marks = [each for mark in shape.metadata for each in (mark, *getattr(mark, "metadata", ()))]
    names = ("ge", "gt", "le", "lt", "min_length", "max_length", "pattern", "decimal_places")
    return {name: limit for mark in marks for name in names if (limit := getattr(mark, name, None)) is not None}


def _build_pattern_strategy(pattern: str) -> st.SearchStrategy[str]:
    """Build a strategy for matching strings. Raise ValueError if `re` does not support the pattern."""
    try:
        return st.from_regex(re.compile(pattern), fullmatch=True)
    except re.error as error:
        raise ValueError(f"cannot generate strings for {pattern} ({error}): pass `strategies` for their type") from None


def _build_number_strategy(kind: Any, limits: dict[str, Any]) -> st.SearchStrategy[Any]:
    low, high = limits.get("ge", limits.get("gt")), limits.get("le", limits.get("lt"))
    if kind is not int:  # Hypothesis rejects bounds that the type cannot represent exactly, such as 0.01
        low, high = (None if each is None else kind(str(each)) for each in (low, high))
    numbers: st.SearchStrategy[Any]
    if kind is Decimal:
        # If the limits are less than 0.1 apart, few or no numbers with two decimal places lie between them.
        needed = 0 if low is None or high is None else 1 - (high - low).adjusted()
        places = limits.get("decimal_places", max(2, needed))
        numbers = st.decimals(low, high, allow_nan=False, allow_infinity=False, places=places)
    else:
        numbers = st.integers(low, high) if kind is int else st.floats(low, high)
    return numbers.filter(lambda number: number not in (limits.get("gt"), limits.get("lt")))


def _is_key(value: Any) -> bool:
    """Return whether the value is usable as a dict key: hashable and not NaN."""
    return value.__hash__ is not None and value == value  # noqa: PLR0124


def _build_object(kind: Any, fields: dict[str, Any]) -> Any:
    """Construct an object, replacing fields that pydantic rejects with sample inputs or defaults."""
    for instead in (*INPUTS, None):
        try:
            return make_object(kind, fields)
        except Exception as error:  # noqa: BLE001  # whatever the class raises
            rejected = {each["loc"][0] for each in getattr(error, "errors", list)() if each["loc"]}
        fields = fields | dict.fromkeys(rejected, instead)
    with suppress(Exception):
        return make_object(kind, {name: value for name, value in fields.items() if name not in rejected})
    return reject()
