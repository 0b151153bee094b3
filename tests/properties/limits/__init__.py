"""Gives each example of a search its own limits, so that small inputs land on both sides of each.

The code's pages, caches and budgets are too large for a short run to reach. As in FoundationDB's simulator, an example
therefore shrinks a random subset of them. A generator that reads a limit while it draws gets the example's value.

No guarantee may depend on the value of a limit here. If it depends on a relation between two, `RELATIONS` states that.
"""

import ast
import inspect
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import cache
from importlib import import_module
from random import Random
from types import ModuleType
from unittest.mock import patch

from tests.properties.limits import placement, runtime

type Limits = Mapping[str, int]
"""Values by the name of their constant, relative to the package `callboard`."""
GROUPS = (*runtime.GROUPS, *placement.GROUPS)
RELATIONS = (*runtime.RELATIONS, *placement.RELATIONS)
"""Pairs of limits of which safety needs the first to be the smaller."""


def read_limit(name: str) -> int:
    """Return the current value of a limit."""
    module, _, constant = name.rpartition(".")
    return int(getattr(import_module(f"callboard.{module}"), constant))


def draw_limits(search: str, seed: int) -> dict[str, int]:
    """Return the limits that differ from the real ones in one example. Some examples keep all, and some few."""
    random = Random(f"limits {seed}")  # a generator of its own, so that the example's other choices do not change
    small = {name: values for group in GROUPS if search in group.searches for name, values in group.values.items()}
    share = random.choice([0, 0.3, 0.6, 0.9])
    limits = {name: random.choice(values) for name, values in small.items() if random.random() < share}
    for lower, upper in RELATIONS:
        if upper in limits and limits.get(lower, read_limit(lower)) >= limits[upper]:
            limits[lower] = random.choice([each for each in small[lower] if each < limits[upper]])
    return limits


@contextmanager
def use_limits(limits: Limits) -> Iterator[None]:
    """Replace constants in their modules, and in those of the product that have imported them by name."""
    with ExitStack() as patches:
        for name, value in limits.items():
            module, _, constant = name.rpartition(".")
            for each in _list_holders(f"callboard.{module}", constant):
                patches.enter_context(patch.object(each, constant, value))
        yield


def _list_holders(module: str, constant: str) -> list[ModuleType]:
    """Return the module that defines a constant, and those that have imported it. Others may have one of that name."""
    loaded = [each for name, each in sys.modules.items() if name.startswith("callboard.") and constant in vars(each)]
    return [import_module(module), *(each for each in loaded if (module, constant) in _read_imports(each))]


@cache
def _read_imports(module: ModuleType) -> set[tuple[str | None, str]]:
    statements = (each for each in ast.parse(inspect.getsource(module)).body if isinstance(each, ast.ImportFrom))
    return {(each.module, alias.name) for each in statements for alias in each.names}


def draw_around(random: Random, limit: int) -> int:
    """Return a size or duration that is well below a limit, next to it, or up to twice as large."""
    return random.choice(
        [random.randint(0, limit), max(0, limit - 1), limit, limit + 1, random.randint(limit, 2 * limit)]
    )
