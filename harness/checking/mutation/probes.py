"""Finds out which tests execute the lines of a change, also in processes that they start, and what each test costs.

A probe is a statement that logs its name when a test reaches it for the first time. Unlike tracing, a few hundred
probes cost next to nothing.
"""

from __future__ import annotations

import ast
import hashlib
import json
import threading
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any

import click
from attrs import asdict, frozen

from harness.checking.mutation.copies import KEPT, Copies, Copy, Ran
from harness.checking.mutation.judge import REPOSITORY, files_of
from harness.checking.mutation.operators import Functions, header_lines

_PRELUDE = """
_REACHED = vars(__import__("sys")).setdefault("reached", set())
def _reach(name):
    _REACHED.add(name)
    with __import__("io").open({log!r}, "a") as log:
        log.write(__import__("json").dumps({{"reached": name}}) + "\\n")
"""
_PROBE = "if {name!r} not in _REACHED: _reach({name!r})"


@frozen
class Change:
    """A slip or mutant. `file`: below impl/callboard; `lines`: first and last one that it changes; `text`: of the
    module with the change."""

    name: str
    file: str
    lines: tuple[int, int]
    text: str


def _statements(tree: ast.AST) -> Iterator[tuple[list[ast.stmt], ast.stmt]]:
    """Yield each statement within a function, but for docstrings, with its block."""
    inside = {node for function in ast.walk(tree) if isinstance(function, Functions) for node in ast.walk(function)}
    for node in (each for each in ast.walk(tree) if each in inside):
        for block in (getattr(node, name, None) for name in ("body", "orelse", "finalbody")):
            for each in block if isinstance(block, list) else ():
                if not (isinstance(each, ast.Expr) and isinstance(each.value, ast.Constant)):
                    yield block, each  # type: ignore[misc]


def with_probes(text: str, lines: Mapping[str, tuple[int, int]], log: Path) -> str:
    """Return a module with a probe of each name before the statements in its lines. If there are none, the probe stands
    before the statements around these lines, or else in every function."""
    tree = ast.parse(text)
    statements = list(_statements(tree))
    for name, (first, last) in lines.items():
        within = [(block, each) for block, each in statements if each.lineno <= last and first <= header_lines(each)[1]]
        around = [(block, each) for block, each in statements if each.lineno <= first <= (each.end_lineno or 0)]
        for block, statement in within or around[-1:] or statements:
            block.insert(block.index(statement), ast.parse(_PROBE.format(name=name)).body[0])
    future = [
        at for at, each in enumerate(tree.body) if isinstance(each, ast.ImportFrom) and each.module == "__future__"
    ]
    at = future[-1] + 1 if future else int(ast.get_docstring(tree) is not None)
    tree.body[at:at] = ast.parse(_PRELUDE.format(log=str(log))).body
    return ast.unparse(tree)


def _digest(test_file: Path) -> str:
    return hashlib.sha256(test_file.read_bytes()).hexdigest()


def _probed(copy: Copy, changes: Sequence[Change]) -> dict[str, str]:
    lines: dict[str, dict[str, tuple[int, int]]] = defaultdict(dict)
    for change in changes:
        lines[change.file][change.name] = change.lines
    return {file: with_probes(copy.read(file), some, copy.log) for file, some in lines.items()}


def _measure(copy: Copy, texts: Mapping[str, str], test_files: Sequence[str]) -> list[Ran]:
    ran: list[Ran] = []
    with copy.changed(texts):
        while not ran or ran[-1].failed:
            more = copy.run(test_files, skip=[each.test for each in ran])
            if not more:
                break
            if more[0].test in test_files:
                raise click.ClickException(f"the tests in {Path(test_files[0]).parent} cannot be imported")
            ran += more
    for each in ran:
        if each.failed:
            click.echo(f"{each.test} fails without a change, and judges none", err=True)
    return [each for each in ran if not each.failed]


def reaching(
    needed: Sequence[Change], every: Sequence[Change], test_files: Sequence[str], copies: Copies
) -> dict[str, list[Ran]]:
    """Return the tests that reach each of the `needed` changes, by its name.

    Results are kept. A test file runs again, with probes for `every` change, if it differs or lacks a needed probe.
    """
    path, saving = KEPT / "reached.json", threading.Lock()
    kept: dict[str, Any] = json.loads(path.read_text()) if path.exists() else {}
    names, probed = {each.name for each in needed}, cache(lambda copy: _probed(copy, every))
    folders: dict[Path, list[str]] = defaultdict(list)
    for file in test_files:
        is_same = file in kept and kept[file]["digest"] == _digest(REPOSITORY / file)
        if names and not (is_same and names <= {*kept[file]["probes"]}):
            folders[Path(file).parent].append(file)

    def measure(copy: Copy, files: list[str]) -> None:
        click.echo(f"which lines do {len(files)} files in {Path(files[0]).parent} execute?", err=True)
        ran = _measure(copy, probed(copy), files)
        with saving:
            for file in files:
                tests = [asdict(each) for each in ran if files_of([each.test]) == [file]]
                digest = _digest(copy.folder / file)  # the file in the repository may have changed meanwhile
                kept[file] = {"digest": digest, "probes": [each.name for each in every], "tests": tests}
            path.write_text(json.dumps(kept))

    copies.each(measure, list(folders.values()))
    tests = [Ran(**each) for file in test_files if file in kept for each in kept[file]["tests"]]
    return {name: [each for each in tests if name in each.reached] for name in names}
