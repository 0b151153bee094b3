"""The timer by which a runner gives its protocol a tick at the protocol's next deadline."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


def now_ms() -> int:
    """The clock of leaders: that of the event loop. It stands still while the computer is suspended, so that hosts that
    were suspended with their leader have time to renew."""
    return int(asyncio.get_running_loop().time() * 1000)


class TickTimer:
    """Calls `tick` by the deadline that was set last."""

    def __init__(self, tick: Callable[[], None]) -> None:
        self._tick = tick
        self._timer: asyncio.TimerHandle | None = None
        self.due_ms = 0
        """The deadline of the last timer."""

    def set(self, deadline_ms: int | None, now_ms: int) -> None:
        """Call `tick` at `deadline_ms` at the latest; both times are readings of one clock. None: no tick is needed.

        A timer that is due before the deadline stays: deadlines move with every message, mostly away, and a tick that
        comes too early changes nothing.
        """
        if deadline_ms is None or (self._timer is not None and self.due_ms <= deadline_ms):
            return
        self.cancel()
        self.due_ms = deadline_ms
        self._timer = asyncio.get_running_loop().call_later(max(deadline_ms - now_ms, 1) / 1000, self._fire)

    def cancel(self) -> None:
        """Call `tick` no more until the next `set`. Idempotent."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _fire(self) -> None:
        self._timer = None
        self._tick()
