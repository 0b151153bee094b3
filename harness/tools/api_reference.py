"""Generates the guide's API reference from signatures and Google-style docstrings."""

import ast
import inspect
import re
import textwrap
from collections.abc import Callable, Iterator
from enum import Enum
from itertools import pairwise
from pkgutil import resolve_name
from typing import Any, is_typeddict

from harness.tools.public_api import (
    MADE_BY_CALLBOARD,
    OUTLINE,
    is_internal,
    list_members,
    list_public_parameters,
    read_signature,
)

SECTION = re.compile(r"^(Args|Attributes|Examples?|Raises|Returns|Yields):\n((?: {4}.*\n|\n)+)", re.MULTILINE)
ITEM = re.compile(r"^(\*{0,2}[\w.]+): ", re.MULTILINE)
"""Begins the description of a parameter, an attribute or an exception."""
LISTS = {"Args": "Parameters", "Attributes": "Attributes", "Raises": "Raises"}
"""The titles of the sections that consist of such items."""
WIDTH = 72
"""Longer signatures get one line for each parameter."""


class _Source(str):
    """Text that a signature shows without quotes."""

    __slots__ = ()
    __repr__ = str.__str__


def format_docstring(docstring: str) -> str:
    """Return a docstring as Markdown."""

    def format_section(section: re.Match[str]) -> str:
        title, body = section[1], textwrap.dedent(section[2]).strip()
        if title in LISTS:
            items = ITEM.sub(r"- `\1`: ", body)
            return f"**{LISTS[title]}**\n\n{items}\n\n"
        return f"**{title}**\n\n{body}\n\n"

    return SECTION.sub(format_section, f"{docstring}\n").strip()


def _format_default(default: Any) -> str:
    if factory := getattr(default, "factory", None):
        return f"{factory.__name__}()" if isinstance(factory, type) else "..."
    if isinstance(default, Enum):
        return f"{type(default).__name__}.{default.name}"
    return f"{default:_}" if type(default) is int else repr(default)


def _format_signature(name: str, function: Callable[..., Any]) -> str:
    # The constructors that attrs generates hide their factories.
    defaults = {each.alias: each.default for each in getattr(function, "__attrs_attrs__", ())}
    parameters = [
        each
        if each.default is each.empty
        else each.replace(default=_Source(_format_default(defaults.get(each.name, each.default))))
        for each in list_public_parameters(function)
    ]
    signature = read_signature(function).replace(parameters=parameters)
    if inspect.isclass(function):
        signature = signature.replace(return_annotation=signature.empty)
    else:
        name = f"{'async ' * inspect.iscoroutinefunction(function)}def {name}"
    return f"```python\n{name}{signature.format(max_width=WIDTH - len(name), quote_annotation_strings=False)}\n```"


def _read_attributes(described: type) -> Iterator[tuple[str, str, str]]:
    """Yield the name, source and docstring of each attribute that has one. Python keeps those only in the source."""
    (definition,) = ast.parse(inspect.getsource(described)).body
    assert isinstance(definition, ast.ClassDef)
    for statement, following in pairwise(definition.body):
        match statement, following:
            case (
                ast.AnnAssign(target=ast.Name(name)) | ast.Assign(targets=[ast.Name(name)]),
                ast.Expr(ast.Constant(str(docstring))),
            ):
                # A computed value, such as a call of `attrs.field`, would mean nothing to a reader.
                source = ast.unparse(statement)
                is_computed = isinstance(statement.value, ast.Call | ast.Name)
                yield name, source.partition(" = ")[0] if is_computed else source, inspect.cleandoc(docstring)


def _describe_class(path: str, described: type) -> Iterator[str]:
    name = described.__name__
    yield f"### class `{name}`"
    if issubclass(described, BaseException):
        yield f"A subclass of `{described.__bases__[0].__name__}`."
    elif not (issubclass(described, Enum) or is_typeddict(described) or name in MADE_BY_CALLBOARD):
        yield _format_signature(name, described)
    yield (description := format_docstring(inspect.getdoc(described) or ""))
    attributes = [each for each in _read_attributes(described) if not is_internal(path, each[0])]
    if attributes:
        yield "**Class attributes**" if "**Attributes**" in description else "**Attributes**"
        yield "\n".join(f"- `{source}`: {' '.join(text.split())}" for _, source, text in attributes)
    for member in list_members(described):
        value = getattr(described, member, None)
        if is_internal(path, member):
            continue
        if inspect.isfunction(value):
            yield from (f"#### `{name}.{member}()`", _format_signature(member, value))
            yield format_docstring(inspect.getdoc(value) or "")
        elif isinstance(value, property) and value.fget is not None:
            yield f"#### `{name}.{member}`"
            yield f"```python\n{member}: {read_signature(value.fget).return_annotation}\n```"
            yield format_docstring(inspect.getdoc(value) or "")


def format_api() -> str:
    """Return Markdown that describes every name in spec/reference.toml."""
    blocks = []
    for section in OUTLINE["section"]:
        blocks += [f"## {section['title']}", section["introduction"]]
        for path in section["names"]:
            described, name = resolve_name(path), path.rpartition(".")[2]
            if inspect.isclass(described):
                blocks += _describe_class(path, described)
            else:
                blocks += [f"### `{name}()`", _format_signature(name, described)]
                blocks.append(format_docstring(inspect.getdoc(described) or ""))
    return "\n\n".join(filter(None, blocks))
