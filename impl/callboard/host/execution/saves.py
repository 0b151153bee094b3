"""What a turn must know about its commits when its caller gives up, or when it fails."""

import asyncio
from collections.abc import Callable

from attrs import define

SAVE_GRACE_MS = 1_000
"""How long a turn's commit may continue after its caller has given up. A cancelled commit slows down the next one, so
without this grace period, steady load could cause every commit to be cancelled."""


@define(eq=False, weakref_slot=False)
class Saves:
    """The commits of one turn. `Transaction` and `Isolation` write to it, and most turns never need one.

    Invariant: a turn gets at most one grace period, however many commits it waits for.
    """

    awaited: int = 0
    """How many commits before the final one the turn is waiting for."""
    error: Exception | None = None
    """The exception of its latest failed save."""
    _grace: asyncio.TimerHandle | None = None

    @property
    def has_used_grace(self) -> bool:
        """Whether the caller has given up during a commit."""
        return self._grace is not None

    def begin_grace(self, cancel: Callable[[], None]) -> None:
        """Call `cancel` in SAVE_GRACE_MS, unless the grace period has begun already."""
        if self._grace is None:
            self._grace = asyncio.get_running_loop().call_later(SAVE_GRACE_MS / 1000, cancel)

    def end_grace(self) -> None:
        """Stop the timer of the grace period."""
        if self._grace is not None:
            self._grace.cancel()
