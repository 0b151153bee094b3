"""Spreads work on many activations over iterations of the event loop, so that calls and lease renewals continue."""

import asyncio
from collections.abc import Iterator

from callboard.host.runtime.activations.activation import Activation
from callboard.system import Clock

SLICE_MS = 10
SLICE_STEPS = 1_000
SLICE_TURNS = 64
"""The `on_deactivate` turns that one slice starts. They run after the slice, so `SLICE_MS` does not cover them."""
TURNS_MAX = 1_000
PAUSE_MS = 50
"""The pause between slices while `TURNS_MAX` of those turns run. It protects the store that they may write to. Waiting
for them instead would let a few stuck hooks block every handoff."""


class Sweeper:
    """Runs sweeps in bounded slices. A sweep is an iterator that handles one activation per step, and yields it."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._scheduled: dict[Iterator[Activation], asyncio.Handle] = {}
        self._deactivating: set[Activation] = set()

    def run(self, sweep: Iterator[Activation]) -> None:
        """Run one slice now, and schedule the rest."""
        self._scheduled.pop(sweep, None)
        until_ms = self._clock.now_ms() + SLICE_MS
        turns = 0
        for steps, activation in enumerate(sweep, 1):
            if activation.deactivates and not activation.closed.is_set() and activation not in self._deactivating:
                self._deactivating.add(activation)
                turns += 1
            if steps >= SLICE_STEPS or turns >= SLICE_TURNS or self._clock.now_ms() >= until_ms:
                if turns and len(self._deactivating) >= TURNS_MAX:
                    self._scheduled[sweep] = activation.loop.call_later(PAUSE_MS / 1000, self.run, sweep)
                else:
                    self._scheduled[sweep] = activation.loop.call_soon(self.run, sweep)
                return

    def handle_removal(self, activation: Activation) -> None:
        """Record that an activation has ended."""
        self._deactivating.discard(activation)

    def cancel(self) -> None:
        """Abandon all sweeps."""
        while self._scheduled:
            self._scheduled.popitem()[1].cancel()
