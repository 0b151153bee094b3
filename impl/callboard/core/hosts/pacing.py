"""Limits how often hosts and the leader act ahead of their regular schedule while a handoff waits for them.

The limit protects the leader of a large fleet, and safety does not depend on it. It allows a short burst, because one
handoff needs a few messages in quick succession, and its slots are unserved while any of them waits.
"""

from attrs import define, field

from callboard.core.hosts.leases import NEVER_MS

BURST = 3
"""How many renewals or quorum checks may follow each other without a pause."""


def hurried_gap_ms(tick_ms: int) -> int:
    """Return the average time between renewals, quorum checks or membership changes while a handoff waits for them."""
    return max(1, tick_ms // 8)


@define(eq=False)
class Pace:
    """A token bucket that holds `BURST` tokens, and gains one every `hurried_gap_ms`."""

    _full_ms: int = field(init=False, default=-NEVER_MS)
    """When the bucket is full again."""

    def take(self, now_ms: int, tick_ms: int) -> None:
        """Use a token, if there is one. Regular actions do not wait for a token, and leave no debt."""
        gap_ms = hurried_gap_ms(tick_ms)
        self._full_ms = min(max(self._full_ms, now_ms) + gap_ms, now_ms + BURST * gap_ms)

    def compute_next_ms(self, tick_ms: int) -> int:
        """Return from when there is a token, which may be in the past."""
        return self._full_ms - (BURST - 1) * hurried_gap_ms(tick_ms)
