"""Lint rules for impl/callboard that ruff lacks. They find mistakes that surface only after a rare failure."""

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
"""These functions may retry without a pause, because a retry follows a deactivation, a failed batch or a timeout."""
SCHEDULING_CALL = re.compile(r"\b(ensure_future|create_task|call_later|call_at)$")


@frozen
class Function:
    """A parsed function. `names` holds its module's globals, and `nodes` its AST nodes without nested functions."""

    name: str
    names: dict[str, Any]
    nodes: list[ast.AST]


def _walk(node: ast.AST) -> Iterator[ast.AST]:
    yield node
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef):
            yield from _walk(child)


def _functions(module: str, text: str, names: dict[str, Any]) -> Iterator[Function]:
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield Function(f"{module}.{node.name}", names, list(_walk(node)))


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
    return any(isinstance(each, ast.Await | ast.AsyncWith | ast.AsyncFor) for each in _walk(node))


def _classes(function: Function, *caught: ast.expr | None) -> Iterator[type | str]:
    """Yield the exception classes in `caught`, or their source text if they are imported locally."""
    for each in caught:
        if isinstance(each, ast.Tuple):
            yield from _classes(function, *each.elts)
            continue
        text = "BaseException" if each is None else ast.unparse(each)
        try:
            yield from eval(f"({text},)", dict(function.names))  # noqa: S307
        except NameError, KeyError:
            yield text


def find_hidden_clauses(function: Function) -> Iterator[str]:
    """An `except` clause must not catch the errors that a later clause is meant to handle."""
    for node in function.nodes:
        earlier: set[type | str] = set()
        for handler in node.handlers if isinstance(node, ast.Try) else ():
            caught = set(_classes(function, handler.type))
            if any(earlier.intersection(getattr(each, "__mro__", [each])) for each in caught):
                yield f"{function.name}: line {handler.lineno}"
            earlier |= caught


def find_unowned_tasks(function: Function) -> Iterator[str]:
    """A new task or timer must have an owner before the next `await`, or cancellation would leak it.

    The function must either pass the variable on, or clean it up in a `finally` or `except` clause.
    """
    attempts = [each for each in function.nodes if isinstance(each, ast.Try)]
    blocks = [getattr(node, part, None) for node in function.nodes for part in ("body", "orelse", "finalbody")]
    for block in (each for each in blocks if isinstance(each, list)):
        for at, statement in enumerate(block):
            for name in _find_task_variables(statement):
                ending = [each for each in attempts if _mentions(name, [*each.finalbody, *each.handlers])]
                later = (each for each in block[at + 1 :] if _waits(each) or _mentions(name, [each]))
                first = next(later, None)
                if first is not None and _waits(first) and not any(first in _walk(each) for each in ending):
                    yield f"{function.name}: {name}"


def _find_task_variables(statement: ast.stmt) -> Iterator[str]:
    """Yield the variables to which a statement assigns new tasks or timers."""
    if isinstance(statement, ast.Assign):
        targets, values = (getattr(each, "elts", [each]) for each in (statement.targets[0], statement.value))
        for target, value in zip(targets, values, strict=False):
            if (
                isinstance(target, ast.Name)
                and isinstance(value, ast.Call)
                and SCHEDULING_CALL.search(ast.unparse(value.func))
            ):
                yield target.id


def find_busy_retries(function: Function) -> Iterator[str]:
    """A loop that retries after an error must sleep or wait for a change."""
    for loop in (each for each in function.nodes if isinstance(each, ast.While) and _waits(each)):
        attempts = [each for each in _walk(loop) if isinstance(each, ast.Try) and any(map(_waits, each.body))]
        ends = (handler.body[-1] for each in attempts for handler in each.handlers)
        continues = any(not isinstance(each, ast.Raise | ast.Return | ast.Break) for each in ends)
        if continues and not re.search(r"await \S*(sleep|pause|wait|changed)\w*\(", ast.unparse(loop)):
            yield function.name


def find_unbounded_exponents(function: Function) -> Iterator[str]:
    """An exponent must be constant or bounded, because a doubling backoff overflows a float after 1,024 failures."""
    for node in function.nodes:
        exponent = node.right if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Pow) else None
        if exponent is not None and not re.match(r"min\(|[A-Z_\d]+$", ast.unparse(exponent)):
            yield function.name


def find_violations(rule: Callable[[Function], Iterator[str]]) -> list[str]:
    return [place for function in all_functions() for place in rule(function)]


@pytest.mark.slow
def test_code_follows_the_rules() -> None:
    # All rules share one test, so that only one worker parses the code.
    for rule in (find_hidden_clauses, find_unowned_tasks, find_unbounded_exponents):
        assert find_violations(rule) == [], rule.__doc__
    retries = sorted(name.rpartition(".")[2] for name in find_violations(find_busy_retries))
    assert retries == sorted(IMMEDIATE_RETRIES), find_busy_retries.__doc__


@pytest.mark.parametrize(
    ("rule", "body"),
    [
        (find_hidden_clauses, "try: a()\n except LookupError: b()\n except KeyError: c()"),
        (find_unowned_tasks, "task = asyncio.ensure_future(a())\n await b()\n task.cancel()"),
        (find_busy_retries, "while True:\n  try: return await a()\n  except KeyError: pass"),
        (find_unbounded_exponents, "await asyncio.sleep(min(0.05 * 2**failures, 1))"),
    ],
)
def test_a_rule_finds_a_seeded_bug(rule: Callable[[Function], Iterator[str]], body: str) -> None:
    (function,) = _functions("module", f"async def function():\n {body}", {})
    assert list(rule(function))
