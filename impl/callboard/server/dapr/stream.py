"""A sidecar stream's outgoing queue and final status."""

from __future__ import annotations

import asyncio
from collections import deque

from callboard.server.dapr.generated import placement_pb2
from callboard.server.dapr.tables import OutgoingOrder
from callboard.transport import Code, Status

WAITING_ORDERS_MAX = 16
"""Maximum queued orders per stream. Each round or push sends three."""


class SidecarStream:
    """Stream state shared between the gRPC handler and the namespace runner."""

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
        """Queue a PlacementOrder for the sidecar, or close the stream if its queue is full."""
        if len(self._orders) >= WAITING_ORDERS_MAX:
            self.end(
                Status(Code.RESOURCE_EXHAUSTED, f"more than {WAITING_ORDERS_MAX} orders are queued for this stream")
            )
            return
        self._orders.append(order)
        if self._awaited is not None and not self._awaited.done():
            self._awaited.set_result(None)

    async def next_order(self) -> OutgoingOrder:
        """Wait for the next order to write. Supports only one consumer."""
        while not self._orders:
            self._awaited = asyncio.get_running_loop().create_future()
            await self._awaited
        return self._orders.popleft()

    def end(self, status: Status) -> None:
        """Close the stream with a status. The first call wins."""
        if not self.status.done():
            self.status.set_result(status)
