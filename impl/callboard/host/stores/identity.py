"""Reads which copy of its state store a host uses. Renewals carry the result to the leader, which compares them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from attrs import frozen

from callboard.core.state.slot_records import HostRecord
from callboard.host.common.logs import get_logger
from callboard.host.stores.base import StateStore
from callboard.system import Clock

log = get_logger(__name__)


@frozen
class StoreIdentity:
    """The result of a store's optional method `read_identity`.

    Attributes:
        id: The id that the store has now. A copy has the same one.
        location: Differs between copies, and is the same for all hosts and releases that use one copy. It may change,
            as when a server restarts. Empty if unknown.
    """

    id: str
    location: str


class IdentityReader:
    """Reads a store's identity in the background. A slow or failed read affects nothing else."""

    def __init__(self, store: StateStore | None, host: HostRecord, clock: Clock) -> None:
        self._read_identity: Callable[[], Awaitable[StoreIdentity]] | None = getattr(store, "read_identity", None)
        self._host = host
        self._clock = clock
        self._reading: asyncio.Task[None] | None = None
        self._latest: StoreIdentity | None = None
        self._began_ms = 0
        """When the read of `_latest` began."""

    def get_recent(self, age_max_ms: int) -> StoreIdentity | None:
        """Return the latest result, unless it may be older than `age_max_ms`."""
        return self._latest if self._clock.now_ms() - self._began_ms <= age_max_ms else None

    def refresh(self) -> None:
        """Start a read, unless one is running or the store has no identity."""
        if self._read_identity is not None and (self._reading is None or self._reading.done()):
            self._reading = asyncio.ensure_future(self._read(self._read_identity))

    async def stop(self) -> None:
        """Cancel the running read, if any."""
        if self._reading is not None:
            self._reading.cancel()
            await asyncio.gather(self._reading, return_exceptions=True)

    async def _read(self, read_identity: Callable[[], Awaitable[StoreIdentity]]) -> None:
        began_ms = self._clock.now_ms()
        try:
            found = await read_identity()
        except Exception as error:  # noqa: BLE001  # other accesses report an outage
            log.debug("cannot read the identity of the state store", host=self._host.name, reason=repr(error))
            return
        if found.id != (self._host.store_id if self._latest is None else self._latest.id):
            self._log_change(found.id)
        self._latest = found
        self._began_ms = began_ms

    def _log_change(self, found_id: str) -> None:
        if found_id == self._host.store_id:
            log.warning("the state store has its former id again", host=self._host.name, id=found_id)
        else:
            text = "the id of the state store has changed while this host is using it; run `callboard doctor`"
            log.warning(text, host=self._host.name, joined_with=self._host.store_id, found=found_id)
