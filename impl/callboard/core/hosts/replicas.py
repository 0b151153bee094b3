"""The addresses at which hosts and routers dial replicas."""

from __future__ import annotations

from collections.abc import Sequence

from callboard.util.addresses import parse_redirect


class ReplicaAddresses:
    """Returns the addresses in turn, beginning with the one at index `first`.

    One bit of `first`, for which hosts take a hash of their name, decides the direction. So the hosts of a replica that
    ends go to all others, and not to a single one.

    A group of replicas that has ended names the addresses of its successor. These come first from then on; the
    configured ones stay, in case the former group was wrong.
    """

    def __init__(self, configured: Sequence[str], first: int) -> None:
        self._configured = list(configured)
        self._first = first
        self.addresses = tuple(configured)
        """All of them, those of the newest group first."""
        self.former: frozenset[str] = frozenset()
        """The configured addresses outside the newest group. Hosts and routers pause only briefly after these."""
        self._next = first
        self._step = -1 if first >> 16 & 1 else 1

    def __len__(self) -> int:
        return len(self.addresses)

    def next(self) -> str:
        """The address to dial now."""
        address = self.addresses[self._next % len(self.addresses)]
        self._next += self._step
        return address

    def follow(self, text: str) -> bool:
        """Take the successor's addresses from the text of a replica's status. Returns whether they are new here."""
        moved = parse_redirect(text)
        if not moved:
            return False
        if self.addresses[: len(moved)] == moved:
            # The new replicas that were dialled last did not answer. Another round begins with the others.
            self._next = 0 if self._step > 0 else len(moved) - 1
            return False
        self.addresses = (*moved, *(each for each in self._configured if each not in moved))
        self.former = frozenset(self.addresses[len(moved) :])
        self._next = self._first % len(moved)
        return True
