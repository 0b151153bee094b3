"""Lightweight sidecars for benchmarks, cheap enough to run a thousand in one process.

They send the same reports and acknowledgements as daprd 1.18. Unlike `Sidecar`, they do not validate orders.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Sequence

from callboard.server.dapr.generated.placement_pb2 import Host, HostOperation, PlacementOrder, PlacementTables
from callboard.transport import StatusError
from harness.cluster.load_client import LoadCall

NAMESPACE = "default"
METHOD = "/dapr.proto.placement.v1.Placement/ReportDaprStatus"
NO_LEADER_PAUSE_S = 0.1
"""Retry delay after every server has rejected a sidecar."""
OPERATIONS = {"lock": 2, "update": 3, "unlock": 4}
TABLES_TAG = b"\x0a"


class Fleet:
    """Runs the sidecars of one namespace, and detects when all hold the same complete table."""

    def __init__(self, addresses: Sequence[str], types: Callable[[int], Sequence[str]]) -> None:
        self.addresses = addresses
        self.types_of = types
        self.sidecars: dict[int, FleetSidecar] = {}
        self.orders = 0
        self.locked_s = 0.0
        """The total time from a lock order to the next unlock order, during which a sidecar holds back actor calls."""
        self.dropped = 0
        """How often a server ended the stream of a sidecar that had received orders and was not leaving."""
        self.last_start_s = 0.0
        """Event loop time of the latest join or leave."""
        self.unlocked_at: Counter[int] = Counter()
        """The number of sidecars unlocked at each version."""
        self.table = b""
        """The newest table that the first sidecar holds."""
        self._agreed = asyncio.Event()

    def join(self, numbers: Sequence[int], within_s: float = 0.0) -> None:
        """Start sidecars, evenly spread over `within_s`."""
        self._agreed.clear()
        loop = asyncio.get_running_loop()
        pause_s = within_s / len(numbers)
        for at, number in enumerate(numbers):
            self.sidecars[number] = FleetSidecar(self, number)
            self.last_start_s = loop.time() + pause_s * at
            loop.call_at(self.last_start_s, self.sidecars[number].start)

    def leave(self, number: int) -> None:
        """Close a sidecar's stream, as daprd does on shutdown."""
        self._agreed.clear()
        self.last_start_s = asyncio.get_running_loop().time()
        self.sidecars.pop(number).leave()

    def check_agreement(self, version: int) -> None:
        """Signal agreement if all sidecars have unlocked `version` and the table is complete."""
        if self.unlocked_at[version] == len(self.sidecars) and self._is_complete():
            self._agreed.set()

    def _is_complete(self) -> bool:
        tables = PlacementTables.FromString(self.table)
        entries = sum(len(table.load_map) for table in tables.entries.values())
        return entries == sum(len(self.types_of(number)) for number in self.sidecars)

    async def wait_for_agreement(self, deadline_s: float) -> float:
        """Wait until all sidecars hold the same complete table.

        Returns:
            Seconds since the latest join or leave.

        Raises:
            TimeoutError: The deadline passed.
        """
        try:
            async with asyncio.timeout(deadline_s):
                await self._agreed.wait()
        except TimeoutError:
            most = max(self.unlocked_at.values(), default=0)
            text = f"only {most} of {len(self.sidecars)} sidecars hold the same table after {deadline_s:g} s"
            raise TimeoutError(text) from None
        return asyncio.get_running_loop().time() - self.last_start_s

    def close(self) -> None:
        """Drop all connections."""
        for sidecar in self.sidecars.values():
            sidecar.close()


class FleetSidecar:
    """A sidecar that reconnects until it leaves."""

    def __init__(self, fleet: Fleet, number: int) -> None:
        self._fleet = fleet
        self._report = Host(
            name=f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}:50002",
            id=f"app-{number}",
            namespace=NAMESPACE,
            entities=fleet.types_of(number),
            api_level=20,
            operation=HostOperation.REPORT,
        )
        self._first = number == 0
        self._unlocked: int | None = None
        self._locked_at_s: float | None = None
        self._leaving = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Connect, trying the next server after each rejection, as daprd does."""
        self._task = asyncio.ensure_future(self._connect())

    async def _connect(self) -> None:
        rejections, addresses = 0, self._fleet.addresses
        while not self._leaving.is_set():
            call = LoadCall(addresses[rejections % len(addresses)], METHOD, Counter())
            leaving = asyncio.ensure_future(self._end(call))
            was_served = False
            try:
                await call.write(self._report.SerializeToString())
                while (order := await call.read()) is not None:
                    was_served = True
                    await self._apply_order(call, order)
            except StatusError:
                rejections += 1
            finally:
                leaving.cancel()
                call.close()
                self._unlock(None)
            if was_served and not self._leaving.is_set():
                self._fleet.dropped += 1
            if rejections % len(addresses) == 0:
                await asyncio.sleep(NO_LEADER_PAUSE_S * random.uniform(0.5, 1.5))

    async def _end(self, call: LoadCall) -> None:
        await self._leaving.wait()
        await call.end_writing()

    def leave(self) -> None:
        """Half-close the stream, which prompts the server to close its side."""
        self._unlock(None)
        self._leaving.set()

    def close(self) -> None:
        """Drop the connection."""
        if self._task is not None:
            self._task.cancel()

    async def _apply_order(self, call: LoadCall, payload: bytes) -> None:
        table, rest = split_table(payload)
        order = PlacementOrder.FromString(rest)
        self._fleet.orders += 1
        if self._first and order.operation == "update":
            self._fleet.table = table
        self._time_lock(order.operation)
        self._unlock(order.version if order.operation == "unlock" else None)
        reply = Host(id=self._report.id, namespace=NAMESPACE, version=order.version)
        reply.operation = HostOperation.ValueType(OPERATIONS[order.operation])
        await call.write(reply.SerializeToString())

    def _time_lock(self, operation: str) -> None:
        now_s = asyncio.get_running_loop().time()
        if self._locked_at_s is None:
            self._locked_at_s = now_s
        if operation == "unlock":
            self._fleet.locked_s += now_s - self._locked_at_s
            self._locked_at_s = None

    def _unlock(self, version: int | None) -> None:
        """Record the unlocked version, or None if the sidecar is locked or disconnected."""
        unlocked_at = self._fleet.unlocked_at
        if self._unlocked is not None:
            unlocked_at[self._unlocked] -= 1
        self._unlocked = version
        if version is not None:
            unlocked_at[version] += 1
            self._fleet.check_agreement(version)


def split_table(payload: bytes) -> tuple[bytes, bytes]:
    """Split an encoded order into its tables, which are too costly for every sidecar to decode, and the rest."""
    if payload[:1] != TABLES_TAG:
        return b"", payload
    size = at = shift = 0
    more = True
    while more:
        at += 1
        size |= (payload[at] & 0x7F) << shift
        shift += 7
        more = payload[at] > 0x7F
    begin = at + 1
    return payload[begin : begin + size], payload[begin + size :]
