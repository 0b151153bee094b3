"""The rows of the tables of limits."""

from collections.abc import Mapping
from typing import NamedTuple


class Group(NamedTuple):
    """Small values of some constants, and the searches whose oracles allow them."""

    searches: tuple[str, ...]
    values: Mapping[str, tuple[int, ...]]
