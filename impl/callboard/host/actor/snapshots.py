"""The copy of a persistent attribute that a reader gets."""

from collections.abc import Callable
from typing import Any

from attrs import define, field

from callboard.host.serialization.unknown_fields import UnknownFields


@define(eq=False)
class Snapshot:
    """A savepoint's value, in objects of its own."""

    source: bytes | None
    """What it was decoded from. Compared by identity."""
    value: Any
    unknown: UnknownFields | None
    """Fields that only other releases of the actor's class have. The reader's results and calls pass them on."""
    _is_unchanged: Callable[[Any], bool]
    users: int = field(init=False, default=0)
    """How many subscriptions have shared it."""
    is_checked: bool = field(init=False, default=True)
    """Nobody has used it since `is_intact` encoded it."""
    is_spoiled: bool = field(init=False, default=False)
    """`is_intact` has found a change."""

    def is_intact(self) -> bool:
        """Return whether no check has found a change."""
        if not (self.is_checked or self.is_spoiled):
            self.is_checked, self.is_spoiled = True, not self._is_unchanged(self.value)
        return not self.is_spoiled

    def find_new_change(self) -> bool:
        """Check again, as a variable may have been used. Return whether this is the first check to find a change."""
        if self.is_spoiled:
            return False
        self.is_checked = False
        return not self.is_intact()
