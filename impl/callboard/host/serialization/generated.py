"""Finds the fields that a stored value lacks, and whose defaults would be different at its next read."""

import dataclasses
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from functools import lru_cache
from typing import Any

import attrs
import msgspec

from callboard.host.common import pydantic_internals
from callboard.host.serialization.paths import name_steps
from callboard.host.serialization.type_hints import COMPILED_MAX, Shape, is_subclass

FIRST_TRIES = 30
"""How often a missing field's default is compared at first, because a random choice can repeat itself."""
_NEAR_S = 5 * 365 * 86_400
"""A factory's time that is this close to the present is taken to follow it, as an expiry date does."""


def find_generated_field(stored: Any, fill: Callable[[], Any], shape: Shape, tries: int) -> str | None:
    """Return the name of a field that is missing from a stored value, and whose default is generated.

    No declaration tells `uuid4` from `list`, so the defaults are made several times and compared. A coarse clock, such
    as `date.today`, passes that test. It shows as a factory that returns a time near the present.

    Args:
        stored: The value in its plain form.
        fill: Decodes the value, and returns it in its plain form, with its defaults.
        shape: The value's type.
        tries: How often to compare the defaults.
    """
    first = list(_list_added(stored, fill()))
    for name, default in first:
        if name in _list_factory_fields(shape) and _is_near_present(default):
            return name
    for _ in range(tries if first else 0):
        for (name, default), (_, again) in zip(first, _list_added(stored, fill()), strict=False):
            if repr(default) != repr(again):  # NaN does not equal itself
                return name
    return None


def _list_added(stored: Any, filled: Any) -> Iterator[tuple[str, Any]]:
    """Yield the names and values of the fields that only `filled` has."""
    if isinstance(stored, dict) and isinstance(filled, dict):
        for name, part in filled.items():
            yield from _list_added(stored[name], part) if name in stored else _list_within(str(name), part)
    elif isinstance(stored, list) and isinstance(filled, list):
        for before, after in zip(stored, filled, strict=False):
            yield from _list_added(before, after)
        for position in range(len(stored), len(filled)):  # the fields of a class that is stored as an array
            yield from _list_within(f"[{position}]", filled[position])


def _list_within(name: str, default: Any) -> Iterator[tuple[str, Any]]:
    """Yield an added field, and the fields of its value."""
    yield name, default
    yield from _list_added({} if isinstance(default, dict) else [], default)


@lru_cache(maxsize=COMPILED_MAX)
def has_factory_in_array(shape: Shape) -> bool:
    """Return whether a field with a factory is stored by its position, so that no missing name shows its absence."""
    return any(name.startswith("[") for name in _list_factory_fields(shape))


def _is_near_present(default: Any) -> bool:
    if isinstance(default, str):
        try:
            default = datetime.fromisoformat(default)
        except ValueError:
            return False
    if isinstance(default, datetime):
        default = default.replace(tzinfo=UTC).timestamp()
    return isinstance(default, int | float) and any(abs(default / per_s - time.time()) < _NEAR_S for per_s in (1, 1000))


@lru_cache(maxsize=COMPILED_MAX)
def _list_factory_fields(shape: Shape) -> frozenset[str]:
    """Return the stored names of the fields that have a factory, in all classes of a type."""
    names: set[str] = set()
    for kind in shape.kinds:
        if dataclasses.is_dataclass(kind):
            names |= {each.name for each in dataclasses.fields(kind) if callable(each.default_factory)}
        elif is_subclass(kind, msgspec.Struct):
            made = {each.name for each in msgspec.structs.fields(kind) if callable(each.default_factory)}
            steps = (step for step, name in name_steps(kind).items() if name in made)
            names |= {step if isinstance(step, str) else f"[{step}]" for step in steps}
        elif pydantic_internals.is_model(kind):
            names |= {name for name, each in pydantic_internals.get_fields(kind).items() if each.default_factory}
        elif attrs.has(kind):
            names |= {each.name for each in attrs.fields(kind) if hasattr(each.default, "factory")}
    return frozenset(names)
