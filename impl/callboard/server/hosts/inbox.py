"""Keeps one namespace's host messages from monopolizing the leader's event loop.

The cost of a message is measured, because it depends on the namespace as much as on the message. For each unit of time
that a namespace uses, it owes the event loop a rest of `REST_RATIO` units. Messages that arrive during a rest are
queued, and their streams then take turns. Flow control at the first replica bounds the queues (see `limits`).

A fixed rate would delay the reports of a large fleet after an election. Hosts split long reports, since a size limit
that admits every valid report cannot protect the leader, and a truncated report would release slots.
"""

import asyncio
from collections import deque
from collections.abc import Callable

REST_RATIO = 0.25
REST_MIN_S = 0.005
"""Shorter rests are not worth a timer. They add up, or pass while the event loop does other work."""
REST_MAX_S = 0.25
"""A process that was paused in the middle of a message must not rest in proportion."""


class Inbox:
    """Runs each stream's work in order: immediately, unless the namespace is resting."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._queues: dict[int, tuple[float, deque[Callable[[], None]]]] = {}
        """By stream, in order of their turns: since when it has waited for this turn, and its work."""
        self._rested_s = 0.0
        self._timer: asyncio.TimerHandle | None = None

    @property
    def delay_ms(self) -> float:
        """How long the next stream has waited for its turn."""
        return 1000 * (self._loop.time() - next(iter(self._queues.values()))[0]) if self._queues else 0

    def submit(self, stream_id: int, work: Callable[[], None]) -> None:
        """Run or queue the handling of one message."""
        self._queues.setdefault(stream_id, (self._loop.time(), deque()))[1].append(work)
        if self._timer is None:
            self._drain()

    def discard(self, stream_id: int) -> None:
        """Drop a closed stream's work. Otherwise reconnecting would evade flow control."""
        self._queues.pop(stream_id, None)

    def close(self) -> None:
        """Drop all work."""
        self._queues.clear()
        if self._timer is not None:
            self._timer.cancel()

    def _drain(self) -> None:
        self._timer = None
        while self._queues:
            began_s = self._loop.time()
            if self._rested_s - began_s >= REST_MIN_S:
                self._timer = self._loop.call_at(self._rested_s, self._drain)
                return
            stream_id = next(iter(self._queues))
            _, queue = self._queues.pop(stream_id)
            work = queue.popleft()
            if queue:
                self._queues[stream_id] = began_s, queue
            work()
            ended_s = self._loop.time()
            owed_s = max(self._rested_s - began_s, 0) + REST_RATIO * (ended_s - began_s)
            self._rested_s = ended_s + min(owed_s, REST_MAX_S)
