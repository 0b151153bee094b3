"""Removes what no turn comes back for: the expired receipts of idle actors, and the rows of deleted ones.

The namespace's oldest host does this for all. Two hosts may overlap, because `forget_unused` is safe beside anything.
"""

import asyncio

from callboard.host.common.logs import get_logger
from callboard.host.membership import Membership
from callboard.host.stores.base import StateStore
from callboard.system import Clock

log = get_logger(__name__)

INTERVAL_MS = 3_600_000
PAUSE_FACTOR = 100
"""A cleanup reads every actor's row, so a large store gets a pause this many times as long as the cleanup took."""


class Cleaner:
    """Calls the store's `forget_unused` periodically, from `start` to `stop`."""

    def __init__(self, *, namespace: str, membership: Membership, store: StateStore, clock: Clock) -> None:
        self._namespace = namespace
        self._membership = membership
        self._forget_unused = getattr(store, "forget_unused", None)
        self._clock = clock
        self._pending: asyncio.TimerHandle | asyncio.Task[None] | None = None

    def start(self) -> None:
        """Schedule the first cleanup. The host must have joined."""
        self._schedule(INTERVAL_MS)

    async def stop(self) -> None:
        """Cancel the next or current cleanup. Idempotent."""
        if self._pending is not None:
            self._pending.cancel()
        if isinstance(self._pending, asyncio.Task):
            await asyncio.wait((self._pending,))

    def _schedule(self, pause_ms: int) -> None:
        # The clock is read before the pause, so that no step of it removes the receipt of a call in progress.
        self._pending = asyncio.get_running_loop().call_later(pause_ms / 1000, self._begin, self._clock.wall_ms())

    def _begin(self, wall_ms: int) -> None:
        self._pending = asyncio.ensure_future(self._clean(wall_ms))

    async def _clean(self, wall_ms: int) -> None:
        view, pause_ms = self._membership.view, INTERVAL_MS
        if self._forget_unused and view and min(view.hosts, default=None) == self._membership.incarnation:
            started_ms = self._clock.now_ms()
            try:
                await self._forget_unused(self._namespace, expired_by_ms=wall_ms)
            except Exception as error:  # noqa: BLE001  # a custom store may raise anything
                log.warning("cannot remove expired receipts and unused rows; retrying in an hour", reason=str(error))
            else:
                pause_ms = max(pause_ms, PAUSE_FACTOR * (self._clock.now_ms() - started_ms))
        self._schedule(pause_ms)
