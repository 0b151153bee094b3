"""Laws about the text of all code in impl/callboard, for slips that show only when something rare goes wrong."""

from __future__ import annotations

import ast
import asyncio
import importlib
import re
import tomllib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from attrs import frozen

from callboard.util.futures import TimeLimit
from tests.host.lone_host import LoneHost
from tests.support import leaks as leftovers
from tests.support.cart import Cart

PACKAGE = Path(__file__).resolve().parents[2] / "impl" / "callboard"
WIDE_CATCHES = Path(__file__).with_name("wide_catches.toml")
AT_ONCE = ["host.activation._write", "host.reminders._in_turn", "host.runtime.call"]
"""These need no pause: the cause of their error is over, a late write or an activation that has ended."""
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


def _is_wide(caught: type[object], *, looked_at: bool) -> bool:
    if caught.__module__.startswith("callboard."):
        return any(each.__module__.startswith("callboard.") for each in caught.__subclasses__())
    return caught in (BaseException, Exception, asyncio.CancelledError) or (caught is OSError and not looked_at)


def _raises_again(handler: ast.ExceptHandler) -> bool:
    leaves = any(isinstance(each, ast.Return | ast.Continue | ast.Break) for each in _within(handler))
    return ast.unparse(handler.body[-1]) == "raise" and not leaves


def wide_catches(function: Function) -> Iterator[str]:
    """Code that catches a whole family of errors raises the error again, or stands in wide_catches.toml. Families are
    all exceptions, cancellations, callboard's errors that have subclasses, and OSError if nobody looks at it."""
    for node in function.nodes:
        if isinstance(node, ast.Call) and ast.unparse(node.func).endswith("suppress"):
            caught, looked_at = list(_classes(function, *node.args)), False
        elif isinstance(node, ast.ExceptHandler) and not _raises_again(node):
            caught, looked_at = list(_classes(function, node.type)), _mentions(node.name, node.body)
        else:
            continue
        for each in caught:
            if isinstance(each, type) and _is_wide(each, looked_at=looked_at):
                yield f"{function.name}: {each.__name__}"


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


def noisy_shields(function: Function) -> Iterator[str]:
    """Code uses `futures.shielded`: since Python 3.14, `asyncio.shield` logs errors that nobody waits for."""
    if any(isinstance(node, ast.Attribute) and node.attr == "shield" for node in function.nodes):
        yield function.name


def fragile_timeouts(function: Function) -> Iterator[str]:
    """Code uses `futures.TimeLimit`: before Python 3.11.3, `asyncio.timeout` fails in a task that was cancelled."""
    calls = (ast.unparse(node.func) for node in function.nodes if isinstance(node, ast.Call))
    if any(each.startswith("asyncio.timeout") for each in calls) and not function.name.startswith("futures."):
        yield function.name


def broken(law: Callable[[Function], Iterator[str]]) -> list[str]:
    return [place for function in all_functions() for place in law(function)]


def test_code_keeps_the_laws() -> None:
    """One test for all laws, so that one worker reads the code."""
    listed = Counter(each for entry in tomllib.loads(WIDE_CATCHES.read_text())["wide"] for each in entry["places"])
    found = Counter(broken(wide_catches))
    assert not found - listed, f"catch less, or say in {WIDE_CATCHES.name} why all these errors are treated alike"
    assert not listed - found, f"{WIDE_CATCHES.name} has places that the code has not"
    for law in (
        hidden_clauses,
        unowned_tasks,
        retries_without_a_pause,
        endless_powers,
        noisy_shields,
        fragile_timeouts,
    ):
        assert broken(law) == (AT_ONCE if law is retries_without_a_pause else []), law.__doc__


@pytest.mark.parametrize(
    ("law", "body"),
    [
        (wide_catches, "try: await a()\n except Exception as error: raise ValueError from error"),
        (wide_catches, "with suppress(OSError): a()"),
        (hidden_clauses, "try: a()\n except LookupError: b()\n except KeyError: c()"),
        (unowned_tasks, "task = asyncio.ensure_future(a())\n await b()\n task.cancel()"),
        (retries_without_a_pause, "while True:\n  try: return await a()\n  except KeyError: pass"),
        (endless_powers, "await asyncio.sleep(min(0.05 * 2**failures, 1))"),
        (noisy_shields, "await asyncio.shield(a)"),
        (fragile_timeouts, "async with asyncio.timeout(1): await a()"),
    ],
)
def test_a_law_finds_a_seeded_bug(law: Callable[[Function], Iterator[str]], body: str) -> None:
    (function,) = _functions("module", f"async def function():\n {body}", {})
    assert list(law(function))


@pytest.mark.parametrize("cancelled_again", [False, True])
async def test_a_time_limit_ends_a_wait_in_a_task_that_cleans_up(cancelled_again: bool) -> None:
    task = asyncio.current_task()
    assert task is not None
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asyncio.Future()
    if cancelled_again:
        asyncio.get_running_loop().call_soon(task.cancel)
    with pytest.raises(asyncio.CancelledError if cancelled_again else TimeoutError):
        async with TimeLimit(0):
            await asyncio.Future()
    while task.uncancel():
        pass


@pytest.mark.virtual_time
async def test_what_is_left_after_a_test_is_found() -> None:
    """The seeded bug is a host that nobody has stopped."""
    host = LoneHost(Cart)
    host.give()
    waiting = asyncio.ensure_future(host.stopped())
    assert re.search(r"TickTimer\._fire.*Host\.stopped", str(await leftovers.left()))
    waiting.cancel()
