"""Collects the evidence for `NoRetriesWithoutFaults`: a fault-free cluster needs no retries.

A quiet run has no faults, at most elections or planned membership changes. An election, host start or slot move allows
certain kinds of wasted work for a fixed time. Any other waste is a violation.

Replicas never restart in such a run, as that would excuse nearly everything. `PlannedChanges` covers restarts.
"""

from collections import defaultdict
from collections.abc import Callable
from enum import StrEnum

from attrs import define, field, frozen

TABLE_MS = 20
"""Deadline for a committed table to reach every process."""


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
class RetryMonitor:
    """Records wasted work.

    Attributes:
        now_s: Returns the simulated time.
        is_quiet_run: Whether `NoRetriesWithoutFaults` applies to this run.
        is_watching: Whether waste counts now.
        found: Each occurrence, by kind.
    """

    now_s: Callable[[], float]
    is_quiet_run: bool
    is_watching: bool = field(init=False, default=False)
    found: defaultdict[Waste, list[str]] = field(init=False, factory=lambda: defaultdict(list))
    _excused_until_s: defaultdict[Waste, float] = field(init=False, factory=lambda: defaultdict(float))

    def exempt(self, excuse: Exemption) -> None:
        """Start an exemption period."""
        for waste in excuse.wastes:
            self._excused_until_s[waste] = self.now_s() + excuse.for_ms / 1000

    def record_waste(self, waste: Waste, what: str) -> None:
        """Record waste unless it is currently exempt."""
        if self.is_watching and self.now_s() > self._excused_until_s[waste]:
            self.found[waste].append(f"{what} after {self.now_s():.3f} s")
