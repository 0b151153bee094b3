"""Reads the variables and definitions of TLA+ modules, and the annotations in their comments."""

import io
import re
from collections.abc import Hashable, Iterator, Mapping
from contextlib import redirect_stdout
from functools import cache
from typing import Any

import attrs
import tla

from harness.modelcheck.tools import TlaError

type Node = Any
"""A node of the `tla` package's syntax tree, which is a named tuple."""

_MODULE = re.compile(r"-{4,} *MODULE +(\w+).*?={4,}", re.DOTALL)
_OWNER = re.compile(r"\\\*.*?@owner:\s*(\w+)")
_ACTOR = re.compile(r"\\\*.*?@actor:\s*([\w ,]+)")
_COMMENT_OR_STRING = re.compile(r'\(\*|\\\*[^\n]*|"(?:[^"\\\n]|\\.)*"')
_COMMENT_BRACKET = re.compile(r"\(\*|\*\)")


@attrs.frozen
class Actor:
    """The role that performs an action, and the parameter that identifies the process."""

    owner: str
    parameter: str | None


@attrs.frozen
class Definition:
    """An operator definition. Lines count from 1, but those in `body` are relative to `module_line`."""

    name: str
    parameters: tuple[str, ...]
    body: Node
    line: int
    module_line: int
    actors: tuple[Actor, ...]


@attrs.frozen
class TlaModule:
    """The variables, their owners, and the definitions of a module and those that follow it in the same text."""

    variables: tuple[str, ...]
    owners: Mapping[str, str]
    definitions: Mapping[str, Definition]

    def list_callees(self, node: Node) -> list[str]:
        """Return the definitions that an expression uses directly."""
        return [name for name in map(operator_of, walk(node)) if name in self.definitions]


def quote(node: Node) -> str:
    """Return an expression, or a list of them, as text on one line."""
    return ", ".join(map(quote, node)) if isinstance(node, list) else " ".join(tla.pformat_ast(node).split())


def strip_positions(node: Node) -> Hashable:
    """Return a value that is equal for equal expressions, wherever they stand."""
    if not isinstance(node, tuple | list):
        return str(node)
    return tuple(map(strip_positions, node[:-2] if kind_of(node) else node))


def kind_of(node: Node) -> str:
    """Return the kind of a node, such as `except`, or "" for the strings and lists that hold a node's parts."""
    return node.symbol.value if hasattr(node, "symbol") else ""


def operator_of(node: Node) -> str:
    """Return the name or operator that a node applies, or "" if it applies none."""
    return getattr(node, "operator", "")


def list_children(node: Node) -> list[Node]:
    """Return the expressions directly inside a node. In `I!Name(a)`, `Name` is another module's, and omitted."""
    if kind_of(node) == "subexpression_reference":
        return [node.items[0], *(each for item in node.items[1:] for each in list_children(item))]
    parts = node if isinstance(node, tuple | list) else ()
    return [each for part in parts for each in ([part] if kind_of(part) else list_children(part))]


def walk(node: Node) -> Iterator[Node]:
    """Yield a node and all that it contains, except the operands of UNCHANGED."""
    yield node
    for child in list_children(node) if operator_of(node) != "UNCHANGED" else ():
        yield from walk(child)


def parse_module(text: str) -> TlaModule:
    """Parse the text of one or more modules. Raises TlaError if the parser rejects one."""
    text = text.expandtabs()
    lines, code = text.split("\n"), blank(text, strings=False)
    variables: list[str] = []
    owners: dict[str, str] = {}
    definitions: dict[str, Definition] = {}
    for found in _MODULE.finditer(code):
        first = code.count("\n", 0, found.start())
        for unit in _parse_units(found[1], found[0]):
            if kind_of(unit) == "variables":
                variables += map(operator_of, unit.names)
                owners |= _read_owners(unit, lines[first:])
            elif kind_of(unit) == "operator_definition":
                parameters, line = tuple(map(operator_of, unit.arity or ())), first + unit.start.line
                actors = _read_actors(lines[:line])
                definitions[unit.name] = Definition(unit.name, parameters, unit.definiens, line + 1, first + 1, actors)
    return TlaModule(tuple(variables), owners, definitions)


@cache
def _parse_units(name: str, code: str) -> list[Node]:
    printed = io.StringIO()  # the parser prints where it has failed, among its stacks
    try:
        with redirect_stdout(printed):
            return tla.parse(code).units or []
    except ValueError as error:
        found = re.search(r"Next symbol in input:\n.*?line=(\d+)", printed.getvalue())
        problem = f"syntax error in line {int(found[1]) + 1} of the module" if found else str(error).splitlines()[0]
        raise TlaError(f"the linter cannot parse {name}.tla: {problem}") from None


def blank(text: str, *, strings: bool = True) -> str:
    """Replace comments (including nested ones) and optionally strings with spaces, preserving line breaks."""
    parts, end = [], 0
    while found := _COMMENT_OR_STRING.search(text, end):
        parts.append(text[end : found.start()])
        end, depth = found.end(), int(found[0] == "(*")
        while depth and (bracket := _COMMENT_BRACKET.search(text, end)):
            end, depth = bracket.end(), depth + (1 if bracket[0] == "(*" else -1)
        end = len(text) if depth else end
        part = text[found.start() : end]
        parts.append(part if part[0] == '"' and not strings else re.sub(r"[^\n]", " ", part))
    return "".join(parts) + text[end:]


def _read_owners(declaration: Node, lines: list[str]) -> dict[str, str]:
    """Read each variable's @owner from its own line, or else from the last line above that has no variable."""
    owners, current = dict[str, str](), None
    for number in range(declaration.start.line, declaration.end.line + 1):
        names = [operator_of(name) for name in declaration.names if name.start.line == number]
        found = _OWNER.search(lines[number])
        if not names:
            current = found or current
        elif owner := found or current:
            owners |= dict.fromkeys(names, owner[1])
    return owners


def _read_actors(above: list[str]) -> tuple[Actor, ...]:
    """Parse the @actor annotation in the comments that end the given lines."""
    for line in reversed(above):
        if not line.strip().startswith(("\\*", "(*")):
            break
        if found := _ACTOR.search(line):
            words = [part.split() for part in found[1].split(",") if part.strip()]
            return tuple(Actor(w[0], w[1] if len(w) > 1 else None) for w in words)
    return ()
