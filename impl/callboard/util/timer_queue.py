"""Many timeouts on one timer of the event loop."""

import asyncio
import math
from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from heapq import heapify, heappop, heappush
from typing import Any

type Cancel = Callable[[], object]


class TimerQueue:
    """Timers that are cheap to cancel, for timeouts that almost never expire.

    Attributes:
        variables: The context variables of all callbacks.
    """

    def __init__(self) -> None:
        self.variables = copy_context()
        self._callbacks: dict[int, tuple[Callable[[Any], object], object]] = {}
        self._heap: list[tuple[float, int]] = []
        """The due time and number of each timer, including cancelled ones."""
        self._number = 0
        self._handle: asyncio.TimerHandle | None = None
        self._due_s = math.inf

    def add[Item](self, due_s: float, callback: Callable[[Item], object], item: Item) -> Cancel:
        """Call `callback(item)` at `due_s` on the event loop's clock. Returns an idempotent function to cancel it."""
        callbacks = self._callbacks
        if len(self._heap) > 4 * len(callbacks) + 100:
            self._heap = [each for each in self._heap if each[1] in callbacks]
            heapify(self._heap)
        self._number = number = self._number + 1
        callbacks[number] = callback, item
        heappush(self._heap, (due_s, number))
        if due_s < self._due_s:
            self._schedule(due_s)
        return partial(callbacks.pop, number, None)

    def close(self) -> None:
        """Release the event loop's timer, unless a callback still needs it."""
        if self._handle is not None and not self._callbacks:
            self._handle.cancel()
            self._due_s = math.inf

    def _schedule(self, due_s: float) -> None:
        if self._handle is not None:
            self._handle.cancel()
        self._due_s = due_s
        self._handle = asyncio.get_running_loop().call_at(due_s, self._fire, context=self.variables)

    def _fire(self) -> None:
        # A timer can fire slightly early. Timers that a callback adds wait for the next iteration, as in asyncio.
        now_s, last = max(self._due_s, asyncio.get_running_loop().time()), self._number
        self._due_s = -math.inf
        try:
            while self._heap:
                due_s, number = self._heap[0]
                if number in self._callbacks and (due_s > now_s or number > last):
                    break
                heappop(self._heap)
                if entry := self._callbacks.pop(number, None):
                    entry[0](entry[1])
        finally:
            self._due_s = math.inf
            if self._heap:
                self._schedule(self._heap[0][0])
