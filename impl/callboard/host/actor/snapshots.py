"""The copy of a persistent attribute that a reader gets."""

from collections.abc import Callable
from typing import Any

from attrs import define, field

from callboard.host.actor.references import USES_BEFORE_COUNT, is_held
from callboard.host.serialization.unknown_fields import UnknownFields


@define(eq=False)
class Snapshot:
    """A savepoint's value, in objects of its own."""

    source: bytes | None
    """What it was decoded from. Compared by identity."""
    value: Any
    unknown: UnknownFields | None
    """Fields that only other releases of the actor's class have. The reader's results and calls pass them on."""
    _fingerprint: Callable[[Any], object]
    """Returns something that changes with the value."""
    _last: object
    """The fingerprint at the last check."""
    users: int = field(init=False, default=0)
    """How many subscriptions have shared it."""
    idle_checks: int = field(init=False, default=1)
    """How often it was checked since a reader last got it from the attribute."""
    is_free: bool = field(init=False, default=False)
    """Nothing else refers to its objects, so it cannot change until a reader gets it again."""
    is_spoiled: bool = field(init=False, default=False)
    """A check has found a change."""

    def find_new_change(self) -> bool:
        """Return whether the value has changed since the last check."""
        self.idle_checks += 1
        if (fingerprint := self._fingerprint(self.value)) == self._last:
            return False
        self._last, self.is_spoiled = fingerprint, True
        return True

    def becomes_free(self) -> bool:
        """Right after a check, update and return `is_free`. Counting references is slow, so it gets ever rarer."""
        if self.idle_checks >= USES_BEFORE_COUNT and self.idle_checks.bit_count() == 1:
            self.is_free = not is_held(self)
        return self.is_free
