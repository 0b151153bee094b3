"""A Griffe extension for the API reference, which spec/guide.yml loads."""

from __future__ import annotations

from enum import Enum
from typing import Any

import attrs
import griffe

from callboard import host, testing


def _format_default(default: Any) -> str | None:
    if default is attrs.NOTHING:
        return None
    if factory := getattr(default, "factory", None):
        return f"{factory.__name__}()" if isinstance(factory, type) else "..."
    if isinstance(default, Enum):
        return f"{type(default).__name__}.{default.name}"
    return f"{default:_}" if type(default) is int else repr(default)


class AttrsSignatures(griffe.Extension):
    """Adds the constructors that attrs generates. Griffe reads only source, so settings would show no defaults."""

    def on_class_members(self, *, cls: griffe.Class, **_: Any) -> None:
        """Add `__init__` to a public attrs class."""
        public = (vars(host) | vars(testing)).get(cls.name)
        if not isinstance(public, type) or not attrs.has(public):
            return
        kinds = {False: griffe.ParameterKind.positional_or_keyword, True: griffe.ParameterKind.keyword_only}
        parameters = [
            griffe.Parameter(
                each.alias, annotation=each.type, kind=kinds[bool(each.kw_only)], default=_format_default(each.default)
            )
            for each in attrs.fields(public)
            if each.init
        ]
        cls.set_member("__init__", griffe.Function("__init__", parameters=griffe.Parameters(*parameters)))
