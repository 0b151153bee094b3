"""Validates host and router settings. Each error names the field and its value."""

from collections.abc import Collection
from typing import Any

import attrs

NAME_BYTES_MAX = 255


class SettingError(ValueError):
    """A host or router setting is invalid. The one-line message gives the field, value and reason."""


def find_name_problem(field: str, value: object) -> str | None:
    """Return an error message if `value` is not a valid host, namespace or actor type name."""
    if isinstance(value, str) and value.isprintable() and 1 <= len(value.encode()) <= NAME_BYTES_MAX:
        return None
    return f"{field}: {value!r:.80} is not a name of 1 to {NAME_BYTES_MAX} bytes without control characters"


def find_number_problem(field: str, value: object, least: int) -> str | None:
    """Return an error message unless `value` is an integer of at least `least`."""
    if isinstance(value, int) and not isinstance(value, bool) and value >= least:
        return None
    advice = "" if isinstance(value, int) else ": give an int"  # 1500.0 looks like a whole number
    return f"{field}: {value!r:.80} is not a whole number of at least {least}{advice}"


def check_numbers(settings: Any, *, above_0: Collection[str] = ()) -> None:
    """Check that fields with integer defaults are non-negative integers, or positive if listed in `above_0`.

    Raises:
        SettingError: A field is invalid.
    """
    for field in attrs.fields(type(settings)):
        if isinstance(field.default, int):
            problem = find_number_problem(field.name, getattr(settings, field.name), int(field.name in above_0))
            if problem:
                raise SettingError(problem)


def check_string_map(field: str, value: object) -> None:
    """Raise SettingError unless `value` maps strings to strings."""
    try:
        pairs = dict(value)  # type: ignore[call-overload]
    except TypeError, ValueError:
        pairs = {None: None}
    if not all(isinstance(text, str) for pair in pairs.items() for text in pair):
        raise SettingError(f"{field}: {value!r:.80} is not a mapping of strings to strings")
