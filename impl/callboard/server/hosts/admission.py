"""Paces the hosts that return after an outage, so that they cannot starve the consensus engine.

Waiters are woken by events and never poll. If a waiting host cost more CPU time than a served one, an
overload would sustain itself (Bronson et al., "Metastable Failures in Distributed Systems", HotOS 2021).
"""

import asyncio
from collections import OrderedDict

from callboard.consensus.interface import Engine, ReadFailed
from callboard.core.hosts.leases import PROBE_HOLD_MS

BATCH_SIZE = 20
BATCH_INTERVAL_S = 0.01
"""At most 2,000 admissions a second. A busy event loop runs the timer late, which lowers the rate further."""
QUORUM_TIMEOUT_MS = 1000
"""A replica that needs longer to reach a quorum does not attract hosts."""
HEAD_START_S = 0.2
"""Delays probe replies, so that after an election most hosts can resume on their existing stream."""


class AdmissionQueue:
    """Admits callers in arrival order, `BATCH_SIZE` per `BATCH_INTERVAL_S`. Its users bound the number of waiters."""

    def __init__(self) -> None:
        self._waiting: OrderedDict[asyncio.Future[None], float] = OrderedDict()
        """Arrival time by waiter."""
        self._admitted = 0
        """Admissions in the current interval."""

    @property
    def waiting(self) -> int:
        """The number of queued callers."""
        return len(self._waiting)

    @property
    def delay_s(self) -> float:
        """How long the oldest queued caller has waited."""
        return next((waiter.get_loop().time() - since_s for waiter, since_s in self._waiting.items()), 0.0)

    async def admit(self) -> None:
        """Wait for the caller's turn. Cancel-safe."""
        if self._admitted < BATCH_SIZE:
            self._count_admission()
            return
        loop = asyncio.get_running_loop()
        waiter = loop.create_future()
        self._waiting[waiter] = loop.time()
        try:
            await waiter
        finally:
            self._waiting.pop(waiter, None)

    def _count_admission(self) -> None:
        if not self._admitted:
            asyncio.get_running_loop().call_later(BATCH_INTERVAL_S, self._admit_batch)
        self._admitted += 1

    def _admit_batch(self) -> None:
        self._admitted = 0
        while self._waiting and self._admitted < BATCH_SIZE:
            waiter, _ = self._waiting.popitem(last=False)
            if not waiter.cancelled():
                waiter.set_result(None)
                self._count_admission()


class QuorumProbes:
    """Holds the probes of hosts and routers until this replica has reached a quorum. They share one read barrier."""

    def __init__(self, engine: Engine, admissions: AdmissionQueue) -> None:
        self._engine = engine
        self._admissions = admissions
        self._confirmed = asyncio.Event()
        self._confirming: asyncio.Task[None] | None = None
        self._closed = False
        self.waiting = 0
        """The number of open probes."""

    async def wait(self) -> bool:
        """Return True once a quorum has responded, or False after PROBE_HOLD_MS or `close`. Cancel-safe."""
        if not self._closed and (self._confirming is None or self._confirming.done()):
            self._confirmed = asyncio.Event()
            self._confirming = asyncio.ensure_future(self._confirm())
        self.waiting += 1
        try:
            async with asyncio.timeout(PROBE_HOLD_MS / 1000):
                await self._confirmed.wait()
            await self._admissions.admit()
        except TimeoutError:
            return False
        finally:
            self.waiting -= 1
        return not self._closed

    def close(self) -> None:
        """End all waits. Idempotent."""
        self._closed = True
        self._confirmed.set()
        if self._confirming is not None:
            self._confirming.cancel()

    async def _confirm(self) -> None:
        while self.waiting:
            try:
                await self._engine.read_barrier(timeout_ms=QUORUM_TIMEOUT_MS)
            except ReadFailed:
                await asyncio.sleep(HEAD_START_S / 4)  # an engine may fail without waiting
            else:
                await asyncio.sleep(HEAD_START_S)
                self._confirmed.set()
                return
