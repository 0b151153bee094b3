"""Simulated links with latency and partitions, shared by `network` and other simulated protocols."""

import asyncio
from collections import deque
from collections.abc import Callable
from contextvars import Context
from random import Random
from typing import Any, TypeVarTuple

Arguments = TypeVarTuple("Arguments")


class Links:
    """The links between simulated nodes, each of which runs one process.

    Args:
        random: Source of random latencies.
        latency_ms: Default minimum and maximum one-way latency.
    """

    def __init__(self, random: Random, *, latency_ms: tuple[float, float] = (0.1, 1.0)) -> None:
        self._random = random
        self._latency_ms = latency_ms
        self._latencies_ms: dict[tuple[str, str], tuple[float, float]] = {}
        """The shortest and longest latency by sender and receiver."""
        self._cuts: set[tuple[str, str]] = set()
        """Blocked (sender, receiver) pairs. Never iterated, so a set is deterministic."""
        self._held: list[Line] = []
        """Lines with messages held up by a partition."""

    def set_latency(self, one: str, other: str, latency_ms: tuple[float, float]) -> None:
        """Set the minimum and maximum latency between two nodes, in both directions."""
        self._latencies_ms[one, other] = self._latencies_ms[other, one] = latency_ms

    def cut(self, sender: str, receiver: str, *, one_way: bool = False) -> None:
        """Block messages until `heal`, in both directions unless `one_way` is set."""
        self._cuts.add((sender, receiver))
        if not one_way:
            self._cuts.add((receiver, sender))

    def heal(self, one: str, other: str) -> None:
        """Reconnect two nodes and deliver the blocked messages in order."""
        self._cuts -= {(one, other), (other, one)}
        self._resume()

    def heal_all(self) -> None:
        """Heal all partitions."""
        self._cuts.clear()
        self._resume()

    def _resume(self) -> None:
        held, self._held = self._held, []
        for line in held:
            line.resume()

    def hold(self, line: Line) -> None:
        """Resume a line after the next `heal`."""
        self._held.append(line)

    def reachable(self, sender: str, receiver: str) -> bool:
        """Return whether the link from sender to receiver is up."""
        return (sender, receiver) not in self._cuts

    def delay_s(self, sender: str, receiver: str) -> float:
        """Sample the latency of the next message."""
        return self._random.uniform(*self._latencies_ms.get((sender, receiver), self._latency_ms)) / 1000


class Line:
    """A one-way channel that delivers function calls in order, like TCP.

    The functions run in `context`, which must be the receiver's, so that freezing or killing the receiver also stops
    delivery.
    """

    def __init__(self, links: Links, sender: str, receiver: str, context: Context) -> None:
        self.closed = False
        self.heard_s = 0.0
        """Time of the last delivery, on the receiver's clock."""
        self._links = links
        self._sender = sender
        self._receiver = receiver
        self._context = context
        self._in_flight: deque[tuple[Callable[..., None], tuple[Any, ...]]] = deque()
        self._overdue = 0
        """Number of messages held up by a partition."""

    def send(self, function: Callable[[*Arguments], None], *arguments: *Arguments) -> None:
        """Call a function at the receiver, unless the line is closed."""
        if not self.closed:
            self._in_flight.append((function, arguments))
            self._schedule_delivery()

    def close(self, function: Callable[[*Arguments], None], *arguments: *Arguments) -> None:
        """Send a final message and close the line."""
        self.send(function, *arguments)
        self.closed = True

    def drop(self) -> None:
        """Close the line and discard in-flight messages, as when the receiver dies."""
        self.closed = True
        self.discard()

    def discard(self) -> None:
        """Discard in-flight messages."""
        self._in_flight.clear()

    def resume(self) -> None:
        """Reschedule the messages held up by a partition."""
        overdue, self._overdue = self._overdue, 0
        for _ in range(overdue):
            self._schedule_delivery()

    def _schedule_delivery(self) -> None:
        delay_s = self._links.delay_s(self._sender, self._receiver)
        asyncio.get_running_loop().call_later(delay_s, self._deliver_next, context=self._context)

    def _deliver_next(self) -> None:
        """Deliver the oldest message, regardless of whose timer fired, to preserve ordering."""
        if not self._links.reachable(self._sender, self._receiver):
            if not self._overdue:
                self._links.hold(self)
            self._overdue += 1
        elif self._in_flight:
            self.heard_s = asyncio.get_running_loop().time()
            function, arguments = self._in_flight.popleft()
            function(*arguments)
