"""Group commit: concurrent store accesses share one transaction.

No access waits for a timer. A batch is whatever was queued while earlier batches were at the database, so its size
follows the load (DeWitt et al., "Implementation Techniques for Main Memory Database Systems", 1984).
"""

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextvars import Context
from functools import partial
from typing import Any

import msgspec
from attrs import Factory, define

from callboard.host.common.errors import StoreError, StoreUnavailableError
from callboard.host.stores.base import WAITING_MAX
from callboard.util.futures import fail, resolve

BATCH_REQUESTS_MAX = 128
BATCH_BYTES_MAX = 1024 * 1024
"""A larger request forms a batch of its own."""
_TIMEOUT_SHARE = 0.25
"""Batches are sized to take at most this share of the timeout, at the previous batch's time per request."""
_SLOW_BATCH_REQUESTS = 16
"""The lowest size limit. Smaller batches would cripple a database that is slow per transaction, not per row."""
_BUSY_BATCHES = 2
"""Batches in flight under load. More would make each smaller, and cost more CPU time per request."""


class RolledBackError(Exception):
    """One request has failed its batch, and the batch is known to have changed nothing.

    Args:
        outcome: The result or exception for that request, once it is isolated.
    """

    def __init__(self, outcome: object) -> None:
        super().__init__(outcome)
        self.outcome = outcome


class _Entry(msgspec.Struct):
    request: Any
    size_bytes: int
    queued_s: float
    reply: asyncio.Future[Any]


@define
class _Queue:
    loop: asyncio.AbstractEventLoop
    entries: deque[_Entry] = Factory(deque)
    workers: list[asyncio.Task[None]] = Factory(list)
    in_flight: list[int] = Factory(list)
    """The sizes of the batches at the database."""
    worker_starting: bool = False
    failure: str = ""
    """Why the last batch failed; empty if it succeeded."""


class Batcher[Request]:
    """Queues requests and executes them in batches, in tasks that no caller can cancel.

    Args:
        name: The store, for error messages.
        execute: Runs requests in one transaction. After the commit, it returns a result or an exception for each. If it
            raises `RolledBackError`, both halves of the batch are retried. After any other error the batch may have
            committed: it is never retried, and all its requests fail with `StoreUnavailableError`.
        connections: The limit on batches in flight. No request waits while fewer requests than this are in flight.
        timeout_ms: When a batch fails, requests that have been queued for this long fail with it. Batches that
            take a large part of it make the next smaller.
    """

    def __init__(
        self,
        name: str,
        execute: Callable[[list[Request]], Awaitable[Sequence[object]]],
        *,
        connections: int,
        timeout_ms: int,
    ) -> None:
        self._name = name
        self._execute = execute
        self._connections = connections
        self._timeout_ms = timeout_ms
        self._batch_limit = BATCH_REQUESTS_MAX
        self._queues: dict[asyncio.AbstractEventLoop, _Queue] = {}
        """One for each event loop with work in progress: hosts in different threads may share an SQLite store."""

    def submit(self, request: Request, size_bytes: int = 0) -> asyncio.Future[Any]:
        """Queue a request.

        Returns:
            Its outcome. Cancelling the future withdraws the request unless it has been sent.

        Raises:
            StoreUnavailableError: The queue is full.
        """
        loop = asyncio.get_running_loop()
        queue = self._queues.get(loop) or self._queues.setdefault(loop, _Queue(loop))
        if (queued := len(queue.entries)) >= WAITING_MAX:
            raise StoreUnavailableError(f"store {self._name}: {queued} operations are already queued")
        reply = loop.create_future()
        queue.entries.append(_Entry(request, size_bytes, loop.time(), reply))
        if not queued:  # otherwise a worker is starting, or will come back for the earlier requests
            self._start_worker(queue)
        return reply

    def _may_send(self, queue: _Queue) -> bool:
        return sum(queue.in_flight) < self._connections or len(queue.in_flight) < min(_BUSY_BATCHES, self._connections)

    def _start_worker(self, queue: _Queue) -> None:
        if queue.entries and not queue.worker_starting and self._may_send(queue):
            queue.worker_starting = True
            # The worker outlives the turn that starts it, and must not keep that turn's context alive.
            worker = queue.loop.create_task(self._drain(queue), context=Context())
            queue.workers.append(worker)
            worker.add_done_callback(partial(self._remove_worker, queue))

    def _remove_worker(self, queue: _Queue, worker: asyncio.Task[None]) -> None:
        queue.workers.remove(worker)
        if not queue.workers:
            del self._queues[queue.loop]
            _fail_all(queue.entries, f"store {self._name} was closed")  # only cancelled workers leave entries

    async def _drain(self, queue: _Queue) -> None:
        queue.worker_starting = False
        while self._may_send(queue) and (batch := self._take_batch(queue)):
            queue.in_flight.append(len(batch))
            self._start_worker(queue)
            began_s = queue.loop.time()
            try:
                await self._run_batch(batch)
            except asyncio.CancelledError:
                _fail_all(batch, f"store {self._name} was closed")
                raise
            except Exception as error:  # noqa: BLE001 - reported to every caller
                queue.failure = str(error) if isinstance(error, StoreError) else f"store {self._name}: {error!r}"
                _fail_all(batch, queue.failure)
            else:
                queue.failure = ""
            finally:
                queue.in_flight.remove(len(batch))
            elapsed_ms = max(1000 * (queue.loop.time() - began_s), 1)
            fitting = int(len(batch) * _TIMEOUT_SHARE * self._timeout_ms / elapsed_ms)
            self._batch_limit = min(max(fitting, _SLOW_BATCH_REQUESTS), BATCH_REQUESTS_MAX)

    def _take_batch(self, queue: _Queue) -> list[_Entry]:
        batch: list[_Entry] = []
        size_bytes = 0
        expired_s = queue.loop.time() - self._timeout_ms / 1000
        limit = self._batch_limit
        if not queue.in_flight and len(queue.entries) > self._connections > 1:
            # With all callers in one batch, the host and the database would take turns instead of working in parallel.
            limit = min(limit, math.ceil(len(queue.entries) / _BUSY_BATCHES))
        entries = queue.entries
        while entries and len(batch) < limit:
            if batch and size_bytes + entries[0].size_bytes > BATCH_BYTES_MAX:
                break
            entry = entries.popleft()
            if queue.failure and entry.queued_s <= expired_s:
                _fail_all([entry], queue.failure)
            elif not entry.reply.done():
                batch.append(entry)
                size_bytes += entry.size_bytes
        return batch

    async def _run_batch(self, batch: list[_Entry]) -> None:
        try:
            outcomes = await self._execute([entry.request for entry in batch])
        except RolledBackError as error:
            if middle := len(batch) // 2:
                for half in (batch[:middle], batch[middle:]):
                    if wanted := [entry for entry in half if not entry.reply.done()]:
                        await self._run_batch(wanted)
                return
            outcomes = [error.outcome]
        for entry, outcome in zip(batch, outcomes, strict=True):
            if isinstance(outcome, Exception):
                fail(entry.reply, outcome)
            else:
                resolve(entry.reply, outcome)

    async def abort(self) -> None:
        """Fail this event loop's unfinished requests with `StoreUnavailableError`. The batcher stays usable."""
        if queue := self._queues.get(asyncio.get_running_loop()):
            for worker in queue.workers:
                worker.cancel()
            await asyncio.wait(queue.workers)


def _fail_all(entries: Iterable[_Entry], message: str) -> None:
    for entry in entries:
        fail(entry.reply, StoreUnavailableError(message))
