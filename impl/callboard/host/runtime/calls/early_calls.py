"""Holds calls that arrive before their slot is granted."""

import asyncio

from callboard.host.common.errors import BusyError
from callboard.util.permits import Permits


class EarlyCalls:
    """Up to `limit` calls waiting for slot grants, in arrival order."""

    def __init__(self, limit: int) -> None:
        self.permits = Permits("early calls", limit)
        self._waiting: dict[tuple[str, int], dict[asyncio.Future[None], None]] = {}

    async def wait(self, actor_type: str, slot: int, timeout_ms: int) -> None:
        """Wait for the next `wake` or the timeout. Raises BusyError if too many calls are already waiting."""
        if self.permits.exhausted:
            raise BusyError(f"{self.permits.held} calls are already waiting for actors to move to this host")
        changed = asyncio.get_running_loop().create_future()
        waiting = self._waiting.setdefault((actor_type, slot), {})
        waiting[changed] = None
        self.permits.take()
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                await changed
        except TimeoutError:
            pass
        finally:
            self.permits.release()
            waiting.pop(changed, None)
            if not waiting and self._waiting.get((actor_type, slot)) is waiting:
                del self._waiting[actor_type, slot]

    def wake(self) -> None:
        """Wake all waiting calls, after a change to grants, tables or the lease."""
        for waiting in self._waiting.values():
            for changed in waiting:
                if not changed.done():
                    changed.set_result(None)
