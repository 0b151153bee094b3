"""Queues the orders for one sidecar, and keeps the status with which its stream ends."""

from __future__ import annotations

import asyncio
from collections import deque

from callboard.server.dapr.generated import placement_pb2
from callboard.server.dapr.tables import OutgoingOrder
from callboard.transport import Code, Status

WAITING_ORDERS_MAX = 16
"""Orders that wait for a slow stream. A round sends three, and so does a push."""


class SidecarStream:
    """Shared by the gRPC handler, which reads and writes, and the namespace's runner, which decides."""

    def __init__(self, stream_id: int, report: placement_pb2.Host) -> None:
        self.stream_id = stream_id
        self.report = report
        """The newest full report, for /placement/state."""
        self._orders: deque[OutgoingOrder] = deque()
        self._awaited: asyncio.Future[None] | None = None
        self.status: asyncio.Future[Status] = asyncio.get_running_loop().create_future()
        """The status with which this replica ended the stream."""
        self.opened_after_batch = 0
        """The newest batch of its namespace that had been proposed when the stream was opened."""

    def send(self, order: OutgoingOrder) -> None:
        """Queue an order; a stream whose queue is full is ended instead of buffered."""
        if len(self._orders) >= WAITING_ORDERS_MAX:
            self.end(Status(Code.RESOURCE_EXHAUSTED, f"more than {WAITING_ORDERS_MAX} orders wait for this stream"))
            return
        self._orders.append(order)
        if self._awaited is not None and not self._awaited.done():
            self._awaited.set_result(None)

    async def next_order(self) -> OutgoingOrder:
        """The next order to write. For one caller at a time."""
        while not self._orders:
            self._awaited = asyncio.get_running_loop().create_future()
            await self._awaited
        return self._orders.popleft()

    def end(self, status: Status) -> None:
        """End the stream with a status; the first call decides."""
        if not self.status.done():
            self.status.set_result(status)
