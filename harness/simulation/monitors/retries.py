"""Checks `NothingTwice`: a fault-free cluster needs no retries.

A quiet run has no faults, at most elections or planned membership changes. An election, host start or slot move allows
certain kinds of wasted work for a fixed time. Any other waste is a violation.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from enum import StrEnum
from typing import TYPE_CHECKING

from attrs import define, field, frozen

from callboard.server.hosts.watches import Watch
from callboard.util.changes import ChangeNotifier
from harness.checkers.violation import PropertyViolation

if TYPE_CHECKING:
    from harness.simulation.environment.world import World

TABLE_MS = 20
"""Deadline for a committed table to reach every process."""
POLL_INTERVAL_S = 0.05
"""Sampling interval for leases and client retry counts."""
REGULAR_TIMEOUTS = frozenset({Watch.wait.__qualname__, ChangeNotifier.wait.__qualname__})
"""Functions that time out by design: the watch heartbeat, and the retry backoff (counted as `Waste.RETRIED`)."""


class Waste(StrEnum):
    """Work and waits that a fault-free cluster should not need."""

    DIALLED = "a process connects to another one again"
    REOPENED = "a process opens a stream again"
    REJECTED = "a stream between two processes fails"
    SAID_AGAIN = "a host repeats its hello, deregistration or full report, or requests the whole table"
    PROPOSAL = "a proposal or a linearizable read fails"
    MISDIRECTED = "a call reaches a host that does not serve its actor"
    RETRIED = "a client retries a call"
    FAILED = "a call fails unexpectedly"
    CUT_SHORT = "a host ends a stream of results early"
    TIMEOUT = "a wait times out"
    WARNED = "a process warns"
    LATE_TABLE = f"a host or router gets a table more than {TABLE_MS} ms after its commit"
    OLD_LEASE = "a host has used up more than half of its lease"


@frozen
class Exemption:
    """The waste that may follow an event, and for how long."""

    wastes: frozenset[Waste]
    for_ms: int


ELECTION = Exemption(frozenset({Waste.REOPENED, Waste.REJECTED, Waste.SAID_AGAIN, Waste.PROPOSAL}), 300)
"""Relays go to the new leader, which asks each host what it holds."""
START = Exemption(frozenset({Waste.REOPENED}), 50)
"""A replica that has relayed no host for a while opens its stream to the leader again."""
MOVE = Exemption(frozenset({Waste.MISDIRECTED, Waste.RETRIED, Waste.CUT_SHORT}), 600)
"""Calls reach a slot's previous owner, or wait at the new one, until the handoff completes."""


@define(eq=False)
class RetryChecker:
    """Records wasted work while `watch` runs."""

    world: World
    _watches: bool = field(init=False, default=False)
    _excused_until_s: defaultdict[Waste, float] = field(init=False, factory=lambda: defaultdict(float))
    _found: defaultdict[Waste, list[str]] = field(init=False, factory=lambda: defaultdict(list))

    def exempt(self, excuse: Exemption) -> None:
        """Start an exemption period."""
        for waste in excuse.wastes:
            self._excused_until_s[waste] = self.world.now_s() + excuse.for_ms / 1000

    def record_waste(self, waste: Waste, what: str) -> None:
        """Record waste unless it is currently exempt."""
        if self._watches and self.world.now_s() > self._excused_until_s[waste]:
            self._found[waste].append(f"{what} after {self.world.now_s():.3f} s")

    async def watch(self, for_ms: int) -> None:
        """Watch the cluster for `for_ms`, then raise `PropertyViolation` if any work was wasted."""
        world = self.world
        self._watches, world.loop.timed_out = True, self._on_timeout
        until_s, retried = world.now_s() + for_ms / 1000, world.count_retries()
        while world.now_s() < until_s:
            await asyncio.sleep(POLL_INTERVAL_S)
            for host in world.living_hosts():
                if host.may_serve() and 2 * (host.lease_remaining_ms() or 0) < world.plan.handoff.lease_ms:
                    self.record_waste(Waste.OLD_LEASE, host.name)
            before, retried = retried, world.count_retries()
            if retried > before:
                self.record_waste(Waste.RETRIED, f"{retried - before} calls")
        self._watches, world.loop.timed_out = False, None
        if self._found:
            lines = (f"{waste}, {len(each)} times, first {each[0]}" for waste, each in self._found.items())
            raise PropertyViolation("NothingTwice", "\n".join(lines))

    def _on_timeout(self, function: str) -> None:
        if function not in REGULAR_TIMEOUTS:
            self.record_waste(Waste.TIMEOUT, function)
