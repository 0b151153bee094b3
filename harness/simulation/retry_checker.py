"""Checks that in a cluster without faults nobody tries anything twice: `NothingTwice`.

In a quiet run nothing happens, or replicas stand for election, or operators change the members. An election, a host's
start or a move of slots excuses some kinds of waste for a fixed time; all other waste is a violation.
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
    from harness.simulation.world import World

TABLE_MS = 20
"""A new table is everywhere so long after its commit."""
POLL_INTERVAL_S = 0.05
"""Between two looks at leases and at the counts of clients."""
REGULAR_TIMEOUTS = frozenset({Watch.wait.__qualname__, ChangeNotifier.wait.__qualname__})
"""Functions whose timeout is no waste of its own: the time until a replica's next sign of life to a router, and the
pause before a call's next attempt, which counts as `Waste.RETRIED`."""


class Waste(StrEnum):
    """Work and waits for which a cluster without faults has no reason."""

    DIALLED = "a process connects to another one again"
    REOPENED = "a process opens a stream again"
    REJECTED = "a stream between two processes fails"
    SAID_AGAIN = "a host repeats its hello, its farewell or its full report, or requests the whole table"
    PROPOSAL = "a proposal or a confirmed read fails"
    MISDIRECTED = "a call comes to a host that cannot serve it yet, or no more"
    RETRIED = "a client tries a call again"
    FAILED = "a call fails, and its actor has not planned that"
    CUT_SHORT = "a host ends a stream of results early"
    TIMEOUT = "a wait ends by its timeout"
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
"""Calls meet the former owner of a slot, or wait at the new one, until the last turns there are over."""


@define(eq=False)
class RetryChecker:
    """Collects the waste of a quiet run, from `watch` on."""

    world: World
    _watches: bool = field(init=False, default=False)
    _excused_until_s: defaultdict[Waste, float] = field(init=False, factory=lambda: defaultdict(float))
    _found: defaultdict[Waste, list[str]] = field(init=False, factory=lambda: defaultdict(list))

    def exempt(self, excuse: Exemption) -> None:
        """Note that an event begins now that excuses waste."""
        for waste in excuse.wastes:
            self._excused_until_s[waste] = self.world.now_s() + excuse.for_ms / 1000

    def record_waste(self, waste: Waste, what: str) -> None:
        """Note waste, unless it is excused now."""
        if self._watches and self.world.now_s() > self._excused_until_s[waste]:
            self._found[waste].append(f"{what} after {self.world.now_s():.3f} s")

    async def watch(self, for_ms: int) -> None:
        """Watch the cluster for so long. Raises PropertyViolation if anything was wasted meanwhile."""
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
