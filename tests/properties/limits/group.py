"""The rows of the tables of limits."""

from collections.abc import Mapping
from typing import NamedTuple


class Group(NamedTuple):
    """Small values of some constants, and the searches whose oracles allow them.

    Attributes:
        share: Of the examples, those that may shrink any of them. It is low if the values relax an oracle.
    """

    searches: tuple[str, ...]
    values: Mapping[str, tuple[float, ...]]
    share: float = 1
