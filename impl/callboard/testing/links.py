"""Simulated links between nodes: how long messages take, and between which nodes none arrives.

`callboard.testing.network` stands on them, and so can any other protocol that a simulation runs beside it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextvars import Context
from random import Random
from typing import Any, TypeVarTuple

Arguments = TypeVarTuple("Arguments")


class Links:
    """Between nodes, each of which is one process. A test chooses latencies and cuts.

    `latency_ms`: the shortest and the longest time that a message takes, unless `set_latency` says otherwise.
    """

    def __init__(self, random: Random, *, latency_ms: tuple[float, float] = (0.1, 1.0)) -> None:
        self._random = random
        self._latency_ms = latency_ms
        self._latencies_ms: dict[tuple[str, str], tuple[float, float]] = {}
        """The shortest and longest latency by sender and receiver."""
        self._cuts: set[tuple[str, str]] = set()
        """Senders and receivers. Nothing depends on their order."""
        self._held: list[Line] = []
        """Lines with messages that would have arrived without a cut."""

    def set_latency(self, one: str, other: str, latency_ms: tuple[float, float]) -> None:
        """From now on, a message between both nodes takes a time between these two."""
        self._latencies_ms[one, other] = self._latencies_ms[other, one] = latency_ms

    def cut(self, sender: str, receiver: str, *, one_way: bool = False) -> None:
        """Let no message arrive until `heal`; from receiver to sender neither, unless `one_way`."""
        self._cuts.add((sender, receiver))
        if not one_way:
            self._cuts.add((receiver, sender))

    def heal(self, one: str, other: str) -> None:
        """End the cuts between both nodes. What was sent meanwhile arrives in order."""
        self._cuts -= {(one, other), (other, one)}
        self._resume()

    def heal_all(self) -> None:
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
        return (sender, receiver) not in self._cuts

    def delay_s(self, sender: str, receiver: str) -> float:
        """How long the next message takes."""
        return self._random.uniform(*self._latencies_ms.get((sender, receiver), self._latency_ms)) / 1000


class Line:
    """Calls functions at a receiver, in the order in which a sender sent them, as over TCP.

    The functions run in `context`, which has to be of the receiver: whoever freezes or kills a process by its context
    also stops what arrives there.
    """

    def __init__(self, links: Links, sender: str, receiver: str, context: Context) -> None:
        self.closed = False
        """Whether nothing can be sent any more."""
        self.heard_s = 0.0
        """When the receiver heard of the sender last, by its own clock."""
        self._links = links
        self._sender = sender
        self._receiver = receiver
        self._context = context
        self._travelling: deque[tuple[Callable[..., None], tuple[Any, ...]]] = deque()
        self._overdue = 0
        """How many of them would have arrived without a cut."""

    def send(self, function: Callable[[*Arguments], None], *arguments: *Arguments) -> None:
        """Call a function at the receiver, unless the line is closed."""
        if not self.closed:
            self._travelling.append((function, arguments))
            self._schedule_delivery()

    def close(self, function: Callable[[*Arguments], None], *arguments: *Arguments) -> None:
        """Send for the last time."""
        self.send(function, *arguments)
        self.closed = True

    def drop(self) -> None:
        """Close, and lose what travels: the receiver is no more."""
        self.closed = True
        self._travelling.clear()

    def resume(self) -> None:
        """Let what is overdue travel again."""
        overdue, self._overdue = self._overdue, 0
        for _ in range(overdue):
            self._schedule_delivery()

    def _schedule_delivery(self) -> None:
        delay_s = self._links.delay_s(self._sender, self._receiver)
        asyncio.get_running_loop().call_later(delay_s, self._deliver_next, context=self._context)

    def _deliver_next(self) -> None:
        """Deliver the oldest message, whichever message the timer was set for: none overtakes another."""
        if not self._links.reachable(self._sender, self._receiver):
            if not self._overdue:
                self._links.hold(self)
            self._overdue += 1
        elif self._travelling:
            self.heard_s = asyncio.get_running_loop().time()
            function, arguments = self._travelling.popleft()
            function(*arguments)
