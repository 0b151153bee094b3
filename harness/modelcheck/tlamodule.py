"""Extracts variables, definitions and calls from TLA+ modules. It is enough for linting, but not a full parser."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property

import attrs

_DEFINITION = re.compile(r"(?m)^(?:LOCAL )?(\w+)(?:\(([^)]*)\))?\s*==")
_FUNCTION = re.compile(r"(?m)^(?:LOCAL )?(\w+)\[[^\]]*\]\s*==")
_VARIABLES = re.compile(r"(?m)^VARIABLES?\b")
_SECTION_END = re.compile(
    r"(?m)^(?:CONSTANTS?\b|VARIABLES?\b|ASSUME\b|THEOREM\b|INSTANCE\b|RECURSIVE\b|LOCAL\b|-{4,}|={4,}|\w+(?:\([^)]*\)|\[[^\]]*\])?\s*==)"
)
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
    """An operator definition. Comments and strings in `body` are replaced by spaces, which preserves offsets."""

    name: str
    parameters: tuple[str, ...]
    body: str
    line: int  # of the name
    body_line: int
    actors: tuple[Actor, ...] = ()

    def line_of(self, offset: int) -> int:
        """Return the file's line number for an offset in the body."""
        return self.body_line + self.body.count("\n", 0, offset)


@attrs.frozen
class Mention:
    """An occurrence of a variable in source text."""

    variable: str
    offset: int
    index: str | None
    written: bool


@attrs.frozen(slots=False)
class TlaModule:
    """A module's variables, their owners, and its definitions."""

    lines: tuple[str, ...]
    variables: tuple[str, ...]
    owners: Mapping[str, str]
    definitions: Mapping[str, Definition]

    @cached_property
    def _variable_pattern(self) -> re.Pattern[str]:
        return _compile_any_word(self.variables)

    @cached_property
    def _call_pattern(self) -> re.Pattern[str]:
        return _compile_any_word(self.definitions)

    def find_mentions(self, text: str) -> Iterator[Mention]:
        """Yield variable occurrences, excluding record fields and operands of UNCHANGED."""
        text = _blank_unchanged(text)
        for match in self._variable_pattern.finditer(text):
            after = text[match.end() :]
            before = text[: match.start()].rstrip()
            if re.match(r"\s*==", after) or (
                before.endswith(("[", ",")) and re.match(r"\s*(?:\|->|:(?![>=:]))", after)
            ):
                continue  # a field of a record, a LET, or a set of records
            if before.endswith(".") and not before.endswith(".."):
                continue
            written = re.match(r"'\s*(?:=(?!>)|\\in\b)", after) is not None
            yield Mention(match[0], match.start(), _parse_index(match[0], after.removeprefix("'")), written)

    def find_calls(self, text: str) -> Iterator[tuple[str, tuple[str, ...], int]]:
        """Yield (name, arguments, offset) for each use of this module's operators."""
        text = _blank_unchanged(text)
        for match in self._call_pattern.finditer(text):
            if text[: match.start()].endswith((".", "!")) and not text[: match.start()].endswith(".."):
                continue
            if text[: match.start()].rstrip().endswith(("[", ",")) and re.match(r"\s*\|->", text[match.end() :]):
                continue  # a field of a record
            yield match[0], _parse_arguments(text, match.end()), match.start()


def parse_module(text: str) -> TlaModule:
    """Parse a module's text."""
    clean = blank(text)
    variables, owners = _read_variables(text, clean)
    names = [*_DEFINITION.finditer(clean), *_FUNCTION.finditer(clean)]
    definitions: dict[str, Definition] = {}
    for match in sorted(names, key=lambda m: m.start()):
        end = _SECTION_END.search(clean, match.end())
        parameters = match[2] if match.re is _DEFINITION else None
        definitions[match[1]] = Definition(
            name=match[1],
            parameters=tuple(p.strip() for p in (parameters or "").split(",") if p.strip()),
            body=clean[match.end() : end.start() if end else len(clean)],
            line=clean.count("\n", 0, match.start()) + 1,
            body_line=clean.count("\n", 0, match.end()) + 1,
            actors=_actors_above(text, match.start()),
        )
    return TlaModule(tuple(text.splitlines()), variables, owners, definitions)


def find_misread_lines(text: str) -> Iterator[str]:
    """Yield lines whose declarations `parse_module` would miss, or mistake for top-level ones inside a LET."""
    clean, depth = blank(text), 0
    read = {match.end() for pattern in (_DEFINITION, _FUNCTION, _VARIABLES) for match in pattern.finditer(clean)}
    for match in re.finditer(r"\b(?:LET|IN|VARIABLES?)\b|(?<!=)==(?!=)", clean):
        if match[0] in ("LET", "IN"):
            depth += 1 if match[0] == "LET" else -1
        elif (match.end() in read) != (depth == 0):
            yield text.split("\n")[clean.count("\n", 0, match.start())].strip()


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


def _read_variables(text: str, clean: str) -> tuple[tuple[str, ...], dict[str, str]]:
    variables: list[str] = []
    owners: dict[str, str] = {}
    for match in _VARIABLES.finditer(clean):
        section_end = _SECTION_END.search(clean, match.end())
        end = section_end.start() if section_end else len(clean)
        current: str | None = None
        for raw, line in zip(text[match.end() : end].split("\n"), clean[match.end() : end].split("\n"), strict=True):
            names = re.findall(r"\w+", line)
            owner = _OWNER.search(raw)
            if owner and not names:
                current = owner[1]
            for name in names:
                variables.append(name)
                holder = owner[1] if owner else current
                if holder:
                    owners[name] = holder
    return tuple(variables), owners


def _actors_above(text: str, start: int) -> tuple[Actor, ...]:
    """Parse the @actor annotation in the comments directly above a definition."""
    for line in reversed(text[:start].split("\n")[:-1]):
        if not line.strip().startswith(("\\*", "(*")):
            return ()
        match = _ACTOR.search(line)
        if match:
            words = [part.split() for part in match[1].split(",") if part.strip()]
            return tuple(Actor(w[0], w[1] if len(w) > 1 else None) for w in words)
    return ()


def _compile_any_word(names: Iterable[str]) -> re.Pattern[str]:
    words = sorted(names, key=len, reverse=True)
    return re.compile(rf"(?<![\w@])(?:{'|'.join(map(re.escape, words))})(?!\w)") if words else re.compile(r"(?!)")


def _blank_unchanged(text: str) -> str:
    """Replace UNCHANGED expressions with spaces."""

    def spaces(match: re.Match[str]) -> str:
        return re.sub(r"[^\n]", " ", match[0])

    return re.sub(r"\bUNCHANGED\s*(?:<<[^>]*>>|\w+)", spaces, text)


def _parse_index(variable: str, rest: str) -> str | None:
    """Return `h` for `v[h]`, `v[h].x` or `v' = [v EXCEPT ![h] = ...]`, or None if `v` is not indexed."""
    direct = re.match(r"\s*\[\s*(\w+)\s*[\],]", rest)
    if direct:
        return direct[1]
    updated = re.match(r"\s*EXCEPT\s*(.*)", rest, re.DOTALL)
    if updated:
        return _common_index(updated[1])
    assigned = re.match(rf"\s*=\s*\[\s*{variable}\s+EXCEPT\s*(.*)", rest, re.DOTALL)
    if assigned:
        return _common_index(assigned[1])
    return None


def _common_index(text: str) -> str | None:
    """Return the index shared by all top-level `![i]` clauses of an EXCEPT, or None if they differ."""
    depth = 0
    indices: set[str] = set()
    for match in re.finditer(r"!\s*\[\s*([^\],]*?)\s*[\],]|[\[({]|[\])}]", text):
        if match[1] is not None:
            if depth == 0:
                indices.add(match[1])
            if match[0].endswith(","):
                depth += 1
        elif match[0] in "[({":
            depth += 1
        else:
            depth -= 1
            if depth < 0:
                break
    return indices.pop() if len(indices) == 1 else None


def _parse_arguments(text: str, position: int) -> tuple[str, ...]:
    match = re.compile(r"\s*\(").match(text, position)
    if not match:
        return ()
    depth, start, arguments = 0, match.end(), []
    for here in range(match.end(), len(text)):
        letter = text[here]
        if letter in "([{" or text.startswith("<<", here):
            depth += 1
        elif letter in ")]}" or text.startswith(">>", here):
            if depth == 0:
                arguments.append(text[start:here].strip())
                return tuple(arguments)
            depth -= 1
        elif letter == "," and depth == 0:
            arguments.append(text[start:here].strip())
            start = here + 1
    return ()
