"""Generate the table that shows where each property is checked.

    python -m spec.catalogue            print the table
    python -m spec.catalogue --write    update spec/README.md
    python -m spec.catalogue --check    exit with 1 if that table overstates the coverage

Each column lists the modules whose code, excluding comments, mentions the property. spec/properties.toml supplies the
statements, the history checkers and the reason for each empty column. A missing or obsolete reason is an error.
"""

from __future__ import annotations

import ast
import re
import sys
import tomllib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from pathlib import Path
from typing import Any

from attrs import Factory, frozen

from harness.seeded_bugs import BUGS
from harness.tools.documents import format_markdown_table, write_section

ROOT = Path(__file__).resolve().parents[1]
README = ROOT / "spec" / "README.md"
PROPERTIES = ROOT / "spec" / "properties.toml"
BEGIN, END = "<!-- properties: made by python -m spec.catalogue --write -->", "<!-- end of properties -->"
HYPOTHESIS_PATHS = (
    "tests/properties/cluster/*.py",
    "tests/properties/reference/*.py",
    "tests/core/*.py",
    "tests/core/dapr/*.py",
    "tests/host/stores/*.py",
)
CHECKERS = ROOT / "harness" / "checkers"
VERDICTS = ROOT / "harness" / "faults" / "verdicts.py"
SHOWN_MAX = 4
"""The maximum number of links per cell. Further modules are only counted."""


@frozen
class Property:
    """An entry in properties.toml.

    Attributes:
        checkers: The functions in harness/checkers that check the property, as "module.function".
        empty: The reason for each empty column, by column name.
    """

    name: str
    group: str
    statement: str
    checkers: list[str] = Factory(list)
    empty: dict[str, str] = Factory(dict)


class CatalogueError(ValueError):
    """The catalogue is inconsistent. The message has one line per problem."""


def load_properties() -> list[Property]:
    """Load the entries of properties.toml in file order."""
    return [Property(**entry) for entry in tomllib.loads(PROPERTIES.read_text(encoding="utf-8"))["property"]]


@cache
def read_words(path: Path) -> frozenset[str]:
    """Return the words in a file, ignoring Python comments and docstrings."""
    text = path.read_text(encoding="utf-8")
    return frozenset(re.findall(r"\w+", text) if path.suffix != ".py" else _words_of_code(ast.parse(text)))


def _words_of_code(tree: ast.Module) -> Iterator[str]:
    docstrings = {
        id(node.value) for node in ast.walk(tree) if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    }
    for node in ast.walk(tree):
        match node:
            case ast.Constant(value=str(text)) if id(node) not in docstrings:
                yield from re.findall(r"\w+", text)
            case ast.Name(id=name) | ast.Attribute(attr=name) | ast.alias(name=name):
                yield from name.split(".")
            case ast.ClassDef(name=name) | ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                yield name


@cache
def read_imports(path: Path) -> frozenset[str]:
    """Return the fully qualified names that a Python file imports."""
    found: set[str] = set()
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module:
            found |= {node.module, *(f"{node.module}.{alias.name}" for alias in node.names)}
    return frozenset(found)


@cache
def list_files(patterns: tuple[str, ...]) -> list[Path]:
    """Return the sorted repository files that match any of the glob patterns."""
    return sorted({path for pattern in patterns for path in ROOT.glob(pattern)})


@cache
def load_entries(kind: str) -> list[dict[str, Any]]:
    """Load all `config` or `mutant` entries from the manifests in the subdirectories of tla/."""
    files = sorted((ROOT / "tla").glob("*/*.toml"))
    return [entry for path in files for entry in tomllib.loads(path.read_text(encoding="utf-8")).get(kind, [])]


def find_mentions(name: str, patterns: tuple[str, ...]) -> list[Path]:
    """Return the files that match the glob patterns and contain `name` as a word."""
    return [path for path in list_files(patterns) if name in read_words(path)]


def link(path: Path) -> str:
    """Format a Markdown link to a file, relative to spec/README.md."""
    relative = path.relative_to(ROOT)
    inside = relative.parts[0] == "spec"
    target = relative.relative_to("spec") if inside else Path("..") / relative
    return f"[{path.stem}]({target.as_posix()})"


def format_links(paths: Iterable[Path]) -> str:
    """Format up to SHOWN_MAX links, followed by a count of the rest."""
    found = list(paths)
    more = f" and {len(found) - SHOWN_MAX} more" if len(found) > SHOWN_MAX else ""
    return ", ".join(link(path) for path in found[:SHOWN_MAX]) + more


def format_specification(name: str) -> str:
    """Format the TLA+ cell: the modules that define the property and the number of configs that check it."""
    defines = re.compile(rf"^{name}\b[^=\n]*==", re.MULTILINE)
    modules = [
        path for path in find_mentions(name, ("tla/*/*.tla",)) if defines.search(path.read_text(encoding="utf-8"))
    ]
    configs = sum(
        name in config.get("properties", []) and "violates" not in config for config in load_entries("config")
    )
    return f"{format_links(modules)}; {configs} config{'' if configs == 1 else 's'}" if modules else ""


def make_column(*patterns: str) -> Callable[[str], str]:
    """Return a cell formatter that links to the matching files that mention a property."""
    return lambda name: format_links(find_mentions(name, patterns))


def format_hypothesis_tests(name: str) -> str:
    """Format the Hypothesis cell: the property-based tests and helpers that mention the property."""
    return format_links(path for path in find_mentions(name, HYPOTHESIS_PATHS) if path in find_hypothesis_users())


@cache
def find_hypothesis_users() -> frozenset[Path]:
    """Return the test modules that import Hypothesis, and the helpers that they import transitively."""
    files = list_files(HYPOTHESIS_PATHS)
    found = {path for path in files if "hypothesis" in read_imports(path)}
    while used := {path for path in files if any(_module(path) in read_imports(user) for user in found)} - found:
        found |= used
    return frozenset(found)


def _module(path: Path) -> str:
    return ".".join(path.relative_to(ROOT).with_suffix("").parts)


def format_fault_suite(name: str) -> str:
    """Return the fault suite cell, which links to the checkers listed in properties.toml.

    Raises:
        CatalogueError: A checker does not exist, or the fault suite does not use it.
    """
    places: list[Path] = []
    for checker in next((entry.checkers for entry in load_properties() if entry.name == name), []):
        module, _, function = checker.rpartition(".")
        path = CHECKERS / f"{module}.py"
        if not path.exists() or not re.search(rf"^def {function}\(", path.read_text(encoding="utf-8"), re.MULTILINE):
            raise CatalogueError(f"{name}: harness/checkers has no {checker}")
        if function not in read_words(VERDICTS) | read_words(CHECKERS / "calls.py"):
            raise CatalogueError(f"{name}: harness/faults/verdicts.py does not use {checker}")
        places.append(path)
    return format_links(dict.fromkeys(places))


def format_bugs(name: str) -> str:
    """Format the seeded bugs cell: the number of bugs that violate the property, by location."""
    killed = sum(mutant["killed_by"] == name for mutant in load_entries("mutant"))
    parts = [f"{killed} in [tla](../tla)"] if killed else []
    seeded = [bug for bug in BUGS.values() if name in bug.properties]
    counts = Counter(Path(*bug.prepare.__module__.split(".")).with_suffix(".py") for bug in seeded)
    parts += [f"{count} in {link(ROOT / path)}" for path, count in counts.items()]
    return ", ".join(parts)


COLUMNS: dict[str, Callable[[str], str]] = {
    "TLA+": format_specification,
    "model": make_column("spec/model/*.py"),
    "Hypothesis": format_hypothesis_tests,
    "simulator": make_column("harness/simulation/*.py", "harness/checkers/rounds.py", "harness/dapr/checks.py"),
    "fault suite": format_fault_suite,
    "seeded bugs": format_bugs,
}


def render_table() -> str:
    """Return the property table as Markdown.

    Raises:
        CatalogueError: An empty column has no reason, or a non-empty column has one.
    """
    problems: list[str] = []
    reasons: list[str] = []
    rows = []
    for entry in load_properties():
        cells = []
        for column, format_cell in COLUMNS.items():
            cell, reason = format_cell(entry.name), entry.empty.get(column)
            if not cell and reason is None:
                problems.append(f"{entry.name}: column {column} is empty, and properties.toml does not say why")
            if cell and reason is not None:
                problems.append(f"{entry.name}: properties.toml says why column {column} is empty, but it has {cell}")
            if reason is not None and reason not in reasons:
                reasons.append(reason)
            cells.append(cell or (f"- ({reasons.index(reason) + 1})" if reason is not None else ""))
        unknown = entry.empty.keys() - COLUMNS.keys()
        problems += [f"{entry.name}: properties.toml names column {column}, which does not exist" for column in unknown]
        rows.append([f"`{entry.name}`", entry.statement, *cells])
    if problems:
        raise CatalogueError("\n".join(problems))
    notes = [f"{number}. {reason}" for number, reason in enumerate(reasons, 1)]
    return "\n".join([format_markdown_table(("property", "in one sentence", *COLUMNS), rows), "", *notes])


def find_drift(text: str) -> list[str]:
    """List the false claims and missing rows in the table in `text`. Unlisted extra checks are allowed."""
    present = dict(_parse_rows(text.partition(BEGIN)[2].partition(END)[0]))
    problems = []
    for name, wanted in _parse_rows(render_table()):
        if name not in present:
            problems.append(f"{name} has no row")
            continue
        (statement, *cells), (should_be, *made) = present[name], wanted
        if statement != should_be:
            problems.append(f"{name}: the statement differs from properties.toml")
        for column, cell, fresh in zip(COLUMNS, cells, made, strict=True):
            if cell.startswith("- (") != fresh.startswith("- ("):
                problems.append(f"{name}: column {column} says {cell}, it should be {fresh}")
            problems += [
                f"{name}: column {column} names {target}, which does not mention it"
                for target in re.findall(r"\]\(([^)]+)\)", cell)
                if not _is_about(name, (README.parent / target).resolve())
            ]
            if _parse_count(cell) > _parse_count(fresh):
                problems.append(f"{name}: column {column} says {cell}, there are {fresh}")
    return problems


def _is_about(name: str, path: Path) -> bool:
    """Return whether a file mentions the property or contains one of its checkers."""
    checkers = (checker for entry in load_properties() if entry.name == name for checker in entry.checkers)
    if path.parent == CHECKERS and any(checker.startswith(f"{path.stem}.") for checker in checkers):
        return True
    return path.is_dir() or (path.exists() and name in read_words(path))


def _parse_rows(text: str) -> list[tuple[str, list[str]]]:
    found = (line.strip("| ").split(" | ") for line in text.splitlines() if line.startswith("| `"))
    return [(name.strip("`"), cells) for name, *cells in found]


def _parse_count(cell: str) -> int:
    return sum(map(int, re.findall(r"(\d+) (?:in|config)", cell)))


def main(arguments: list[str]) -> int:
    """Run the command and return its exit code."""
    known: dict[str, Any] = {"--write": None, "--check": None}
    unknown = [argument for argument in arguments if argument not in known]
    if unknown:
        print(f"spec.catalogue: unknown option {unknown[0]}; use {' or '.join(known)}", file=sys.stderr)
        return 2
    present = README.read_text(encoding="utf-8")
    try:
        if "--write" in arguments:
            write_section(README, BEGIN, END, render_table())
        elif "--check" not in arguments:
            print(render_table())
        problems = find_drift(present) if "--check" in arguments else []
    except CatalogueError as error:
        problems = str(error).splitlines()
    for problem in problems:
        print(f"spec/README.md: {problem}", file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
