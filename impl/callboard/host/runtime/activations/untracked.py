"""Keeps the runtime's own objects of each activation out of the garbage collector's passes.

A full collection stops the process for about a microsecond for each object that it tracks. The runtime has a dozen or
more for each activation, so with 250,000 actors the pause would nearly outlast the lease.

Those objects cannot be garbage while their activation is in the table. So the collector need not visit them, and it
treats whatever they refer to as reachable, which it is. They are tracked again before the activation leaves the table,
so no cycle leaks. `gc.freeze` cannot do this: it takes all objects, including the application's future garbage.
"""

import asyncio
import ctypes
import gc
from collections import OrderedDict
from contextvars import Context
from itertools import filterfalse

from callboard.host.actor.base import ActorContext
from callboard.host.actor.state import PersistentAttribute
from callboard.host.runtime.activations.activation import Activation
from callboard.host.runtime.activations.mailbox import Mailbox
from callboard.host.runtime.activations.running_turns import RunningTurns
from callboard.host.runtime.isolation.isolation import Isolation
from callboard.host.runtime.transactions.committer import Committer
from callboard.host.runtime.transactions.entry_cache import EntryCache
from callboard.host.runtime.transactions.pipelined_committer import PipelinedCommitter
from callboard.host.runtime.transactions.receipts import Receipts, SweepClock
from callboard.host.runtime.transactions.staging import Staging
from callboard.host.runtime.transactions.transaction import Transaction
from callboard.host.runtime.transactions.writers import Writers
from callboard.host.serialization.unknown_fields import RetainedFields
from callboard.host.stores.base import ActorKey
from callboard.util.futures import Latch

TRACKED_MAX = 5_000
"""The newest activations stay tracked, so that small hosts and short-lived actors pay nothing."""

_PARTS = frozenset(
    {ActorKey, Latch, PersistentAttribute, RetainedFields, Transaction, Writers, Staging, Committer, Receipts}
    | {PipelinedCommitter, EntryCache, SweepClock, Isolation, Mailbox, RunningTurns, asyncio.Lock, Context}
)
"""The classes whose instances belong to one activation for as long as it lasts."""

# Both are in CPython's stable ABI. Tracking an object twice aborts the process.
_track = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyObject_GC_Track", ctypes.pythonapi))
_untrack = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyObject_GC_UnTrack", ctypes.pythonapi))

_in_use: dict[UntrackedParts, asyncio.AbstractEventLoop] = {}
"""The instances that have untracked objects, with the event loops of their hosts."""


class UntrackedParts:
    """Untracks the parts of one host's older activations. The actor and its state always stay tracked."""

    def __init__(self) -> None:
        self._tracked: OrderedDict[Activation, ActorContext] = OrderedDict()
        self._parts: dict[Activation, list[object]] = {}
        """It keeps them alive, because CPython must not free a `Context` while that is untracked."""

    def add(self, activation: Activation, context: ActorContext) -> None:
        """Record that an activation has entered the table."""
        self._tracked[activation] = context
        if len(self._tracked) <= TRACKED_MAX:
            return
        if not self._parts:
            _release_abandoned()
            _in_use[self] = activation.loop
        oldest, its_context = self._tracked.popitem(last=False)
        self._parts[oldest] = parts = _list_parts(oldest, its_context)
        for each in (*parts, parts, self._parts):
            _untrack(each)

    def remove(self, activation: Activation) -> None:
        """Track the parts of an activation that leaves the table."""
        if (parts := self._parts.pop(activation, None)) is None:
            self._tracked.pop(activation, None)
            return
        for each in filterfalse(gc.is_tracked, parts):  # tracking one twice would abort the process
            _track(each)
        if not self._parts:
            _in_use.pop(self, None)

    def clear(self) -> None:
        """Track all parts again."""
        for activation in list(self._parts):
            self.remove(activation)


def _release_abandoned() -> None:
    """Track the parts of hosts that have never stopped, although their event loop is closed, as after a test."""
    for other, loop in _in_use.copy().items():
        if loop.is_closed() and _in_use.pop(other, None) is not None:  # only one thread may do it
            other.clear()


def _list_parts(activation: Activation, context: ActorContext) -> list[object]:
    """Return an activation's `_PARTS`, and their empty containers. Others might hold the application's objects."""
    found: dict[int, object] = {}
    level: list[object] = [activation, context]
    while level:
        found.update(zip(map(id, level), level, strict=True))
        level = [
            each
            for each in gc.get_referents(*level)
            if ((kind := type(each)) in _PARTS or ((kind is list or kind is dict) and not each))
            and id(each) not in found
        ]
    return list(filter(gc.is_tracked, found.values()))
