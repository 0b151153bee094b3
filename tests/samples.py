"""`make test` runs a quarter of some slow tests, and the commit chooses the quarter. Plain pytest runs them all."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeVar

import pytest

SHARES = 4
Item = TypeVar("Item")


def sample(items: Sequence[Item], config: pytest.Config) -> Sequence[Item]:
    """Return the quarter of the items that `--sample` chooses; without that option, all items."""
    number: int | None = config.getoption("sample")
    return items if number is None else items[number % SHARES :: SHARES]
