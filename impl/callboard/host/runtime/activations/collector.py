"""Makes sure that an eviction frees memory, or says that it has not.

Reference counts free most actors as their activation ends. A cycle prevents that, and one stored bound method is a
cycle. Python's collector would find it, but counts objects instead of bytes, so a few large actors never trigger it.

So while memory is short, we note each ended actor that may have left garbage: it still exists, or its ordinary
attributes can hold a cycle of their own. Once these add up, we run a full collection. That stops the whole process, so
it waits until the lease has room for it, and is not repeated while it finds nothing. An actor that survives it is held
by the application, which the host can only report.
"""

import gc
import sys
from collections import deque
from collections.abc import Callable
from math import inf
from time import monotonic, thread_time
from weakref import ref

from attrs import frozen

from callboard.host.actor.base import Actor
from callboard.host.runtime.activations.activation import Activation
from callboard.util.logs import get_logger

log = get_logger(__name__)

GARBAGE_SHARE = 0.1
"""A collection is due when the possible garbage is this share of the memory of the live activations."""
BLOCK_S = 80e-9
"""The expected pause for each block that Python has allocated, until a collection has been timed."""
CAUTION = 1.5
"""The next collection may take this much longer for each block than the last."""
SPARE_MS = 1_000
"""The part of the lease that must remain after a collection, to renew it."""
PATIENCE_S = 30
"""How long a collection may wait for room in the lease before the host warns."""
LOG_INTERVAL_S = 600


@frozen
class _Suspect:
    """An ended actor, with its estimate, and whether its attributes can hold a cycle that does not include it."""

    actor: ref[Actor]
    size_bytes: int
    has_containers: bool


class Collector:
    """Runs the garbage collector for the activations that have ended during a shortage.

    Args:
        read_lease_ms: Returns the time until the host's lease expires, or None if it has none.
    """

    def __init__(self, read_lease_ms: Callable[[], int | None]) -> None:
        self._read_lease_ms = read_lease_ms
        self._recent: list[_Suspect] = []
        """Those that have ended since the last check. The end of their turn may still have referred to them."""
        self._lingering: deque[ref[Actor]] = deque(maxlen=100)
        """A sample of those that still existed at that check."""
        self._count = self._bytes = 0
        """Of all suspects since the last collection."""
        self._expects_garbage = True
        self._block_s = BLOCK_S
        self._next_s = self._logged_s = -inf
        self._waiting_since_s = inf

    def add(self, activation: Activation, size_bytes: int) -> None:
        """Note an activation that is ending."""
        has_containers = any(map(gc.is_tracked, activation.list_ordinary_attributes()))
        self._recent.append(_Suspect(ref(activation.actor), size_bytes, has_containers))

    def record_growth(self) -> None:
        """Record that usage has grown despite the evictions, so that a collection is worth another try."""
        self._expects_garbage = True

    def check(self, held_bytes: int) -> None:
        """Collect, if that is due. `held_bytes` is the estimate for the live activations."""
        for each in self._recent:
            if lingers := each.actor() is not None:
                self._lingering.append(each.actor)
            if lingers or each.has_containers:
                self._count, self._bytes = self._count + 1, self._bytes + each.size_bytes
        self._recent.clear()
        is_due = self._expects_garbage and self._bytes > GARBAGE_SHARE * held_bytes and monotonic() >= self._next_s
        if is_due and self._has_time(blocks := max(1, sys.getallocatedblocks())):
            self._collect(blocks)

    def _has_time(self, blocks: int) -> bool:
        """Return whether the lease would outlast a collection. It has most room at the check after a renewal."""
        pause_ms, lease_ms = int(1000 * blocks * self._block_s), self._read_lease_ms()
        if lease_ms is None or pause_ms + min(SPARE_MS, lease_ms // 2) < lease_ms:
            self._waiting_since_s = inf
            return True
        self._waiting_since_s = min(self._waiting_since_s, monotonic())
        if monotonic() > self._waiting_since_s + PATIENCE_S:
            self._warn("collecting their reference cycles would outlast the lease", pause_ms=pause_ms)
        return False

    def _collect(self, blocks: int) -> None:
        began_s = thread_time()
        self._expects_garbage = gc.collect() >= self._count / 2
        pause_s = thread_time() - began_s
        self._block_s = CAUTION * pause_s / blocks
        self._next_s = monotonic() + pause_s  # calls get at least half of the time
        survivors = [type(actor).__name__ for each in self._lingering if (actor := each()) is not None]
        if 2 * len(survivors) > len(self._lingering):
            self._warn("the application still refers to them, as from a global or a cache", actor_class=survivors[0])
        self._count = self._bytes = 0
        self._lingering.clear()

    def _warn(self, reason: str, **details: object) -> None:
        if (now_s := monotonic()) >= self._logged_s + LOG_INTERVAL_S:
            self._logged_s = now_s
            log.warning("evicted actors have not freed their memory", reason=reason, **details)
