"""Converts between TLA+ values, as TLC prints them, and Python values.

Sets become frozensets. Tuples, sequences and functions over 1..n become tuples.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any

_TOKEN = re.compile(r'\s*("(?:[^"\\]|\\.)*"|<<|>>|\|->|:>|@@|\.\.|-?\d+|\w+|[\[\]{}(),])')


class Word(str):
    """A model value."""

    __slots__ = ()


class Record(dict[Any, Any]):
    """A hashable record or function. It must not be mutated."""

    def __hash__(self) -> int:  # type: ignore[override]
        return hash(frozenset(self.items()))


Value = Any
"""int, bool, str, Word, tuple, frozenset or Record."""
State = Mapping[str, Value]
"""The variables of one state of a specification."""


class _Reader:
    def __init__(self, text: str) -> None:
        self._tokens = _TOKEN.findall(text)
        self._next = 0

    def peek(self) -> str:
        return self._tokens[self._next] if self._next < len(self._tokens) else ""

    def take(self) -> str:
        token = self.peek()
        self._next += 1
        return token

    def expect(self, token: str) -> None:
        got = self.take()
        if got != token:
            raise ValueError(f"expected {token!r}, got {got!r}")

    def read_value(self) -> Value:
        head = self.take()
        match head:
            case "<<":
                return tuple(self._read_items(">>"))
            case "{":
                return frozenset(self._read_items("}"))
            case "[":
                return self._record()
            case "(":
                return self._read_function()
        if head.startswith('"'):
            return head[1:-1]
        if re.fullmatch(r"-?\d+", head):
            return self._read_number(int(head))
        if head in {"TRUE", "FALSE"}:
            return head == "TRUE"
        if re.fullmatch(r"\w+", head):
            return Word(head)
        raise ValueError(f"no value starts with {head!r}")

    def _read_number(self, number: int) -> Value:
        """Read a number, or an interval `a..b`."""
        if self.peek() != "..":
            return number
        self.take()
        return frozenset(range(number, int(self.take()) + 1))

    def _read_items(self, closing: str) -> Iterator[Value]:
        while self.peek() != closing:
            yield self.read_value()
            if self.peek() == ",":
                self.take()
        self.take()

    def _record(self) -> Record:
        found = Record()
        while self.peek() != "]":
            key = self.take()
            self.expect("|->")
            found[key] = self.read_value()
            if self.peek() == ",":
                self.take()
        self.take()
        return found

    def _read_function(self) -> Record:
        found = Record()
        while True:
            key = self.read_value()
            self.expect(":>")
            found[key] = self.read_value()
            if self.take() == ")":
                return found


def parse_value(text: str) -> Value:
    """Return the Python form of a value that TLC printed.

    Raises:
        ValueError: The text is malformed.
    """
    reader = _Reader(text)
    value = reader.read_value()
    if reader.peek():
        raise ValueError(f"unexpected {reader.peek()!r} after a value")
    return value


def to_tla(value: Value) -> str:
    """Format a value as TLA+."""
    if isinstance(value, bool):
        return str(value).upper()
    if isinstance(value, str) and not isinstance(value, Word):
        return '"' + value.replace("\\", "\\\\").replace('"', '\\"') + '"'
    if isinstance(value, (set, frozenset)):
        return "{" + ", ".join(sorted(map(to_tla, value), key=lambda text: (len(text), text))) + "}"
    if isinstance(value, Mapping):
        if all(isinstance(key, str) and not isinstance(key, Word) for key in value):
            return "[" + ", ".join(f"{key} |-> {to_tla(each)}" for key, each in value.items()) + "]"
        return "(" + " @@ ".join(f"{to_tla(key)} :> {to_tla(each)}" for key, each in value.items()) + ")"
    if isinstance(value, (tuple, list)):
        return "<<" + ", ".join(map(to_tla, value)) + ">>"
    return str(value)
