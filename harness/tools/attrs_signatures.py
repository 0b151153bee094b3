"""A Griffe extension for the API reference, which spec/guide.yml loads."""

from enum import Enum
from typing import Any

import attrs
import griffe

from callboard import host, testing
from harness.tools.public_api import format_annotation, list_public_parameters


def _format_default(default: Any) -> str | None:
    if default is attrs.NOTHING:
        return None
    if factory := getattr(default, "factory", None):
        return f"{factory.__name__}()" if isinstance(factory, type) else "..."
    if isinstance(default, Enum):
        return f"{type(default).__name__}.{default.name}"
    return f"{default:_}" if type(default) is int else repr(default)


def _build_parameters(public: type[attrs.AttrsInstance]) -> griffe.Parameters:
    kinds = {False: griffe.ParameterKind.positional_or_keyword, True: griffe.ParameterKind.keyword_only}
    parameters = [
        griffe.Parameter(
            each.alias,
            annotation=format_annotation(each.type),
            kind=kinds[bool(each.kw_only)],
            default=_format_default(each.default),
        )
        for each in attrs.fields(public)
        if each.init
    ]
    return griffe.Parameters(*parameters)


class AttrsSignatures(griffe.Extension):
    """Adds the constructors that attrs generates. Griffe reads only source, so settings would show no defaults.

    It also removes internal parameters from all constructors.
    """

    def on_class_members(self, *, cls: griffe.Class, **_: Any) -> None:
        """Give a public class an `__init__` with exactly its public parameters."""
        public = getattr(testing, cls.name, None) or getattr(host, cls.name, None)
        if not isinstance(public, type):
            return
        if attrs.has(public):
            cls.set_member("__init__", griffe.Function("__init__", parameters=_build_parameters(public)))
        if isinstance(constructor := cls.members.get("__init__"), griffe.Function):
            names = {"self", *(each.name for each in list_public_parameters(public))}
            constructor.parameters = griffe.Parameters(*(each for each in constructor.parameters if each.name in names))
