"""Recognizes values that no Python code can change, so that the same object always has the same encoding.

Frozen dataclasses, models and Structs do not count: `object.__setattr__` changes them, and that write would be lost.
"""

from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from itertools import chain, compress
from operator import attrgetter
from typing import Any, Literal, Union

from callboard.host.serialization.inspection import match_class
from callboard.host.serialization.type_hints import SCALARS, Shape

_LEAVES = SCALARS | {date, timedelta, timezone, Decimal}


def may_be_immutable(shape: Shape) -> bool:
    """Return whether `is_immutable` is worth trying for the values of an annotation."""
    return all(kind in _LEAVES or kind in (datetime, Union, Literal) or _is_container(kind) for kind in shape.kinds)


def is_immutable(value: Any) -> bool:
    """Return whether a value is immutable at every depth. Its classes decide, since it may not match its annotation."""
    level = [value]
    while level:
        parts: list[Any] = []
        for kind in {*map(type, level)} - _LEAVES:
            group = compress(level, match_class(level, kind))
            if kind is datetime:
                parts += map(attrgetter("tzinfo"), group)
            elif kind is frozendict:
                parts += chain.from_iterable(chain(each, each.values()) for each in group)
            elif _is_container(kind):
                parts += chain.from_iterable(group)
            else:
                return False
        level = parts
    return True


def _is_container(kind: Any) -> bool:
    """Return whether a class is `tuple`, `frozenset`, `frozendict`, or a named tuple without other attributes."""
    is_named = getattr(kind, "__bases__", ()) == (tuple,) and hasattr(kind, "_fields") and not kind.__dictoffset__
    return is_named or kind in (tuple, frozenset, frozendict)
