"""Gives each example of a search its own limits, so that small inputs land on both sides of each.

The code's pages, caches and budgets are too large for a short run to reach. As in FoundationDB's simulator, an example
therefore shrinks a random subset of them. A generator that reads a limit while it draws gets the example's value.

No guarantee may depend on the value of a limit here. If it depends on a relation between two, `RELATIONS` states that.
"""

import ast
import inspect
import sys
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import cache
from pkgutil import resolve_name
from random import Random
from types import ModuleType
from typing import Any
from unittest.mock import patch

from tests.properties.limits import placement, runtime

type Limits = Mapping[str, float]
"""Values by the name of a constant, or of a class's setting, relative to the package `callboard`."""
GROUPS = (*runtime.GROUPS, *placement.GROUPS)
RELATIONS = (*runtime.RELATIONS, *placement.RELATIONS)
"""Pairs of limits of which safety needs the first to be the smaller."""


@cache
def _resolve(name: str) -> tuple[Any, str]:
    """Return the module or class that has a limit, and its name there."""
    owner, _, attribute = name.rpartition(".")
    return resolve_name(f"callboard.{owner}"), attribute


def read_limit(name: str) -> float:
    """Return the current value of a limit."""
    owner, attribute = _resolve(name)
    if isinstance(owner, ModuleType):
        return getattr(owner, attribute)
    return inspect.signature(owner).parameters[attribute].default


def read_limits(search: str) -> dict[str, float]:
    """Return the current value of each limit that the examples of a search can shrink."""
    return {name: read_limit(name) for group in GROUPS if search in group.searches for name in group.values}


def draw_limits(search: str, seed: int) -> dict[str, float]:
    """Return the limits that differ from the real ones in one example. Some examples keep all, and some few."""
    random = Random(f"limits {seed}")  # a generator of its own, so that the example's other choices do not change
    groups = [each for each in GROUPS if search in each.searches and (each.share == 1 or random.random() < each.share)]
    small = {name: values for group in groups for name, values in group.values.items()}
    share = random.choice([0, 0.3, 0.6, 0.9])
    limits = {name: random.choice(values) for name, values in small.items() if random.random() < share}
    for lower, upper in RELATIONS:
        if upper in limits and limits.get(lower, read_limit(lower)) >= limits[upper]:
            limits[lower] = random.choice([each for each in small[lower] if each < limits[upper]])
    return limits


@contextmanager
def use_limits(limits: Limits) -> Iterator[None]:
    """Replace the defaults of settings, and constants wherever the product has defined or imported them."""
    with ExitStack() as patches:
        for name, value in limits.items():
            owner, attribute = _resolve(name)
            if isinstance(owner, ModuleType):
                for each in _list_holders(owner, attribute, len(sys.modules)):
                    patches.enter_context(patch.object(each, attribute, value))
            else:
                patches.enter_context(_patch_default(owner.__init__, attribute, value))
        yield


def _patch_default(function: Any, parameter: str, value: float) -> AbstractContextManager[object]:
    if parameter in (function.__kwdefaults__ or ()):
        return patch.dict(function.__kwdefaults__, {parameter: value})
    defaults, code = list(function.__defaults__), function.__code__
    defaults[code.co_varnames.index(parameter) - code.co_argcount] = value
    return patch.object(function, "__defaults__", tuple(defaults))


@cache
def _list_holders(module: ModuleType, constant: str, _loaded_modules: int) -> list[ModuleType]:
    """Return the module that defines a constant, and those that have imported it. Others may have one of that name."""
    loaded = [each for name, each in sys.modules.items() if name.startswith("callboard.") and constant in vars(each)]
    return [module, *(each for each in loaded if (module.__name__, constant) in _read_imports(each))]


@cache
def _read_imports(module: ModuleType) -> set[tuple[str | None, str]]:
    statements = (each for each in ast.parse(inspect.getsource(module)).body if isinstance(each, ast.ImportFrom))
    return {(each.module, alias.name) for each in statements for alias in each.names}


def draw_around(random: Random, limit: int) -> int:
    """Return a size or duration that is well below a limit, next to it, or up to twice as large."""
    return random.choice(
        [random.randint(0, limit), max(0, limit - 1), limit, limit + 1, random.randint(limit, 2 * limit)]
    )
