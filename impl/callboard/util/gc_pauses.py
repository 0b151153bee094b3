"""Measures the pauses of Python's garbage collector."""

import gc
import time
from collections import deque
from functools import cache, partial
from itertools import pairwise, repeat

_events = deque[tuple[str, float]](maxlen=2000)
"""The phase ("start" or "stop") and time of the most recent collector callbacks."""


def _make_recorder(phase: str) -> property:
    """Return a property that appends an event whenever it is read."""
    return property(partial(next, map(_events.append, zip(repeat(phase), iter(time.monotonic, None)))))


class _Phases:
    start = _make_recorder("start")
    stop = _make_recorder("stop")


@cache
def track_gc_pauses() -> None:
    """Start recording collections, for the life of the process."""
    # The callback consists only of built-ins. Python code would run pending signal handlers, and the collector would
    # discard their exceptions, such as the KeyboardInterrupt of a Ctrl-C during a collection.
    gc.callbacks.append(partial(getattr, _Phases()))


def measure_gc_ms(last_ms: int) -> float:
    """Return how many of the last `last_ms` milliseconds were spent in recorded collections."""
    since_s = time.monotonic() - last_ms / 1000
    return 1000 * sum(
        stop_s - max(start_s, since_s)
        for (phase, start_s), (_, stop_s) in pairwise(list(_events))
        if phase == "start" and stop_s > since_s
    )
