"""Lint rules for impl/callboard that ruff lacks. They find mistakes that show only after a rare failure."""

from __future__ import annotations

import ast
import importlib
import re
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from attrs import frozen

PACKAGE = Path(__file__).resolve().parents[2] / "impl" / "callboard"
IMMEDIATE_RETRIES = {"_deliver_in_turn", "_drain", "ping"}
"""These need no pause: they follow an activation that has ended, a batch that has failed, or a timeout."""
BEGINS = re.compile(r"\b(ensure_future|create_task|call_later|call_at)$")


@frozen
class Function:
    """`names`: those of its module; `nodes`: all that it has, without the functions in it."""

    name: str
    names: dict[str, Any]
    nodes: list[ast.AST]


def _within(node: ast.AST) -> Iterator[ast.AST]:
    yield node
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef):
            yield from _within(child)


def _functions(module: str, text: str, names: dict[str, Any]) -> Iterator[Function]:
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield Function(f"{module}.{node.name}", names, list(_within(node)))


@cache
def all_functions() -> list[Function]:
    found: list[Function] = []
    for path in sorted(PACKAGE.rglob("*.py")):
        parts, text = path.relative_to(PACKAGE).with_suffix("").parts, path.read_text(encoding="utf-8")
        if not {"generated", "application", "__main__"} & {*parts} and re.search(r"except|suppress|await", text):
            module = ".".join(parts).removesuffix(".__init__")
            found += _functions(module, text, vars(importlib.import_module(f"callboard.{module}")))
    return found


def _mentions(name: str | None, nodes: Iterable[ast.AST]) -> bool:
    return any(isinstance(each, ast.Name) and each.id == name for node in nodes for each in ast.walk(node))


def _waits(node: ast.AST) -> bool:
    return any(isinstance(each, ast.Await | ast.AsyncWith | ast.AsyncFor) for each in _within(node))


def _classes(function: Function, *caught: ast.expr | None) -> Iterator[type | str]:
    """Yield the classes that these expressions name; their text if only the function imports them."""
    for each in caught:
        if isinstance(each, ast.Tuple):
            yield from _classes(function, *each.elts)
            continue
        text = "BaseException" if each is None else ast.unparse(each)
        try:
            yield from eval(f"({text},)", dict(function.names))  # noqa: S307
        except (NameError, KeyError):
            yield text


def hidden_clauses(function: Function) -> Iterator[str]:
    """No `except` takes the errors for which a later one was written."""
    for node in function.nodes:
        earlier: set[type | str] = set()
        for handler in node.handlers if isinstance(node, ast.Try) else ():
            caught = set(_classes(function, handler.type))
            if any(earlier.intersection(getattr(each, "__mro__", [each])) for each in caught):
                yield f"{function.name}: line {handler.lineno}"
            earlier |= caught


def unowned_tasks(function: Function) -> Iterator[str]:
    """A function that keeps a new task or timer in a variable cannot be cancelled before something will end that too:
    until its next await it has handed the variable on, or a `finally` has it."""
    attempts = [each for each in function.nodes if isinstance(each, ast.Try)]
    blocks = [getattr(node, part, None) for node in function.nodes for part in ("body", "orelse", "finalbody")]
    for block in (each for each in blocks if isinstance(each, list)):
        for at, statement in enumerate(block):
            for name in _begun(statement):
                ending = [each for each in attempts if _mentions(name, [*each.finalbody, *each.handlers])]
                later = (each for each in block[at + 1 :] if _waits(each) or _mentions(name, [each]))
                first = next(later, None)
                if first is not None and _waits(first) and not any(first in _within(each) for each in ending):
                    yield f"{function.name}: {name}"


def _begun(statement: ast.stmt) -> Iterator[str]:
    """Yield the variables to which a statement assigns new tasks or timers."""
    if isinstance(statement, ast.Assign):
        targets, values = (getattr(each, "elts", [each]) for each in (statement.targets[0], statement.value))
        for target, value in zip(targets, values, strict=False):
            if isinstance(target, ast.Name) and isinstance(value, ast.Call) and BEGINS.search(ast.unparse(value.func)):
                yield target.id


def retries_without_a_pause(function: Function) -> Iterator[str]:
    """A loop that awaits something again after an error also waits for a time, or for a change."""
    for loop in (each for each in function.nodes if isinstance(each, ast.While) and _waits(each)):
        attempts = [each for each in _within(loop) if isinstance(each, ast.Try) and any(map(_waits, each.body))]
        ends = (handler.body[-1] for each in attempts for handler in each.handlers)
        goes_on = any(not isinstance(each, ast.Raise | ast.Return | ast.Break) for each in ends)
        if goes_on and not re.search(r"await \S*(sleep|pause|wait|changed)\w*\(", ast.unparse(loop)):
            yield function.name


def endless_powers(function: Function) -> Iterator[str]:
    """An exponent is a constant or has a limit: after 1,024 failures, a doubled pause fits no float."""
    for node in function.nodes:
        exponent = node.right if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Pow) else None
        if exponent is not None and not re.match(r"min\(|[A-Z_\d]+$", ast.unparse(exponent)):
            yield function.name


def broken(rule: Callable[[Function], Iterator[str]]) -> list[str]:
    return [place for function in all_functions() for place in rule(function)]


def test_code_follows_the_rules() -> None:
    """One test for all rules, so that only one worker parses the code."""
    for rule in (hidden_clauses, unowned_tasks, endless_powers):
        assert broken(rule) == [], rule.__doc__
    retries = sorted(name.rpartition(".")[2] for name in broken(retries_without_a_pause))
    assert retries == sorted(IMMEDIATE_RETRIES), retries_without_a_pause.__doc__


@pytest.mark.parametrize(
    ("rule", "body"),
    [
        (hidden_clauses, "try: a()\n except LookupError: b()\n except KeyError: c()"),
        (unowned_tasks, "task = asyncio.ensure_future(a())\n await b()\n task.cancel()"),
        (retries_without_a_pause, "while True:\n  try: return await a()\n  except KeyError: pass"),
        (endless_powers, "await asyncio.sleep(min(0.05 * 2**failures, 1))"),
    ],
)
def test_a_rule_finds_a_seeded_bug(rule: Callable[[Function], Iterator[str]], body: str) -> None:
    (function,) = _functions("module", f"async def function():\n {body}", {})
    assert list(rule(function))
