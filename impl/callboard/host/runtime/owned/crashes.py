"""Backs off keys that kill their process.

A host stores a marker before it starts a function, and deletes it once the function has returned or has run for
`STABLE_MS`. An owner that finds another owner's unfinished marker therefore knows that the previous start ended in a
crash. A shorter run that raises, or is cut short by a move, neither counts as a crash nor resets the count.
"""

import asyncio

import msgspec

from callboard.host.common.errors import StaleFenceError, StoreError
from callboard.host.common.limits import ReminderSettings
from callboard.host.stores.base import ActorKey, Commit, StateStore
from callboard.system import System

STABLE_MS = 10_000
"""A later crash does not count against a key: any other code in the process is as likely to have caused it."""
BACKOFF_MAX_MS = 300_000
"""Bounds the outage of a healthy key that happened to start together with a faulty one."""


class _Marker(msgspec.Struct, frozen=True):
    fence: int
    earlier_crashes: int
    retry_at_ms: int
    """Wall-clock time, so that a move does not restart the backoff."""
    finished: bool = False


class CrashBackoff:
    """Reads and writes start markers. The fencing token guards these writes, so they need no lease."""

    def __init__(self, store: StateStore, system: System, settings: ReminderSettings) -> None:
        self._store = store
        self._system = system
        self._settings = settings

    async def record_start(self, key: ActorKey, fence: int, *, has_waited: bool) -> int:
        """Raise the key's fencing token in the store and, unless the key is backed off, write its marker.

        Args:
            key: The key to start.
            fence: This host's fencing token for it.
            has_waited: The caller has already waited out the backoff. This bounds the effect of clock skew.

        Returns:
            The remaining backoff in milliseconds; 0 if the function may start.

        Raises:
            StoreError: The store failed, or it holds an actor's state under this key.
        """
        stored = await self._store.load(key, fence)
        crashes = 0
        now_ms = self._system.clock.wall_ms()
        if stored.value is not None:
            try:
                marker = msgspec.json.decode(stored.value, type=_Marker)
            except ValueError:
                raise StoreError(f"{key} has the state of an actor: give @owned another name") from None
            crashed = marker.fence != fence and not marker.finished
            crashes = marker.earlier_crashes + crashed
            if crashed and marker.retry_at_ms > now_ms and not has_waited:
                return min(marker.retry_at_ms - now_ms, self._compute_backoff_ms(crashes))
        # Jitter separates the faulty key from the healthy ones that started, and crashed, together with it.
        backoff_ms = self._compute_backoff_ms(crashes + 1) * self._system.random.uniform(0.5, 1)
        value = msgspec.json.encode(_Marker(fence, crashes, now_ms + int(backoff_ms)))
        await self._store.commit(Commit(key, value, expected_version=stored.version, fence=fence))
        return 0

    def _compute_backoff_ms(self, crashes: int) -> int:
        return min(self._settings.compute_crash_backoff_ms(crashes), BACKOFF_MAX_MS)

    async def record_survival(self, key: ActorKey, fence: int, *, is_stable: bool) -> None:
        """Record that the start did not crash, by deleting its marker or marking it finished.

        Retries until the write succeeds, the key has another owner, or the caller cancels.
        """
        while True:
            try:
                stored = await self._store.load(key, fence)
                value = None
                if stored.value is not None and not is_stable:
                    crashes = msgspec.json.decode(stored.value, type=_Marker).earlier_crashes
                    value = msgspec.json.encode(_Marker(fence, crashes, 0, finished=True)) if crashes else None
                commit = Commit(key, value, expected_version=stored.version, fence=fence, delete=value is None)
                await self._store.commit(commit)
            except StaleFenceError:
                return
            except StoreError:  # the host's periodic store check logs the outage
                await asyncio.sleep(self._settings.retry_ms / 1000)
            else:
                return
