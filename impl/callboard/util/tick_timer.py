"""A timer that ticks a protocol state machine at its next deadline."""

import asyncio
from collections.abc import Callable


def now_ms() -> int:
    """Return the event loop's time, which leaders use as their clock.

    It does not advance during system suspend, so hosts that were suspended along with their leader have time to renew.
    """
    return int(asyncio.get_running_loop().time() * 1000)


class TickTimer:
    """A timer that calls `tick` no later than the most recently set deadline."""

    def __init__(self, tick: Callable[[], None]) -> None:
        self._tick = tick
        self._timer: asyncio.TimerHandle | None = None
        self.due_ms = 0
        """The deadline of the last timer."""

    def set(self, deadline_ms: int | None, now_ms: int) -> None:
        """Schedule a tick no later than `deadline_ms`.

        An earlier timer is kept: most messages push the deadline back, and an early tick is harmless.

        Args:
            deadline_ms: The deadline, or None if no tick is needed.
            now_ms: The current time on the same clock.
        """
        if deadline_ms is None or (self._timer is not None and self.due_ms <= deadline_ms):
            return
        self.cancel()
        self.due_ms = deadline_ms
        self._timer = asyncio.get_running_loop().call_later(max(deadline_ms - now_ms, 1) / 1000, self._fire)

    def cancel(self) -> None:
        """Cancel the pending tick. Idempotent."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _fire(self) -> None:
        self._timer = None
        self._tick()
