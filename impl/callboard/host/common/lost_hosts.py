"""The hosts that a chain of calls has lost. "Lost hosts" in spec/protocol.md defines how processes share them.

Only the direct caller sees a host fail, and it may fail with the next attempt itself. A count that came back with the
call's error would then be lost, and would never reach the other branches of the chain. So each loss is passed on
immediately, in both directions, along all open calls of the chain.
"""

from collections.abc import Callable, Iterable

LOST_HOSTS_MAX = 2
"""A chain that has lost this many hosts may be what crashes them."""


class LostHosts:
    """What one process knows about the losses of a chain. Its local calls share the object.

    Attributes:
        incarnations: The first LOST_HOSTS_MAX hosts. Ignoring the others also bounds the notices about each call.
        is_spent: Whether there are that many, so that no call of the chain may be sent again.
        listeners: Called after each change, to tell another process or to cancel a repeat.
    """

    __slots__ = ("incarnations", "is_spent", "listeners")

    def __init__(self) -> None:
        self.incarnations: tuple[int, ...] = ()
        self.is_spent = False
        self.listeners: dict[object, Callable[[], None]] = {}

    def add(self, incarnations: Iterable[int]) -> None:
        """Record these hosts, and call the listeners if any of them is new."""
        merged = tuple(dict.fromkeys((*self.incarnations, *incarnations)))[:LOST_HOSTS_MAX]
        if merged != self.incarnations:
            self.incarnations, self.is_spent = merged, len(merged) == LOST_HOSTS_MAX
            for listener in self.listeners.values():
                listener()
