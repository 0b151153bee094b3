"""Checks what an application gives to hosts and routers. Each error names the field and its value."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import attrs

NAME_BYTES_MAX = 255


class SettingError(ValueError):
    """An application gave a host or router a value that it cannot use. The message is one line: field, value, cause."""


def find_name_problem(field: str, value: object) -> str | None:
    """Why a host, namespace or actor type cannot have this name, or None if it can."""
    if isinstance(value, str) and value.isprintable() and 1 <= len(value.encode()) <= NAME_BYTES_MAX:
        return None
    return f"{field}: {value!r:.80} is not a name of 1 to {NAME_BYTES_MAX} bytes without control characters"


def find_number_problem(field: str, value: object, least: int) -> str | None:
    """Why a field cannot have this value, or None if it is a whole number from `least` on."""
    if isinstance(value, int) and not isinstance(value, bool) and value >= least:
        return None
    advice = "" if isinstance(value, int) else ": give an int"  # 1500.0 looks like a whole number
    return f"{field}: {value!r:.80} is not a whole number from {least} on{advice}"


def check_numbers(settings: Any, *, above_0: Collection[str] = ()) -> None:
    """Check all fields that have a number as default: they need one from 0 on, or from 1 on if `above_0` names them.
    Raises SettingError if a field has another value."""
    for field in attrs.fields(type(settings)):
        if isinstance(field.default, int):
            problem = find_number_problem(field.name, getattr(settings, field.name), int(field.name in above_0))
            if problem:
                raise SettingError(problem)


def check_texts(field: str, value: object) -> None:
    """Raises SettingError if the value is no mapping of texts to texts."""
    try:
        pairs = dict(value)  # type: ignore[call-overload]
    except (TypeError, ValueError):
        pairs = {None: None}
    if not all(isinstance(text, str) for pair in pairs.items() for text in pair):
        raise SettingError(f"{field}: {value!r:.80} is no mapping of texts to texts")
