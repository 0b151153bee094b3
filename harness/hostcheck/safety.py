"""The invariants that a host's reports and results must satisfy in every case.

All times are one-sided bounds on the runner's clock. A renewal was sent *before* it arrived, and a turn began *after*
its call was sent. A delay in either process only widens these bounds, so it cannot make a correct host look unsafe.
"""

from math import inf
from time import monotonic

from attrs import Factory, define, frozen

from callboard.core.hosts.messages import HeldSpan, Renewal
from callboard.protos.generated.host_pb2 import Hello, Settings

DRIFT = 0.02
"""Twice the clock error that the welcome allows."""
ROUNDING_S = 0.05
"""An allowance for coarse clocks, and for timers that fire early."""


class Violation(Exception):
    """The messages prove that the host broke a rule, however slow the machine is."""


def forbid(condition: object, text: str) -> None:
    """Raise Violation if the condition holds."""
    if condition:
        raise Violation(text)


@frozen
class Result:
    """What `Sleeper.sleep` returns."""

    fence: int
    first_fence: int
    running: list[str]


@define
class Grant:
    """A grant that the host may accept."""

    span: HeldSpan
    moved_at: float = inf
    """The first table version that changed the slot's `since`."""
    closed_s: float = inf
    """When the host had stopped admitting turns, at the latest."""
    was_held: bool = False
    releases: dict[tuple[str, ...], float] = Factory(dict)
    """When the host had released all but these actors, at the latest."""
    expired_s: float = inf


@define
class Incarnation:
    """What the leader has promised to one incarnation, and what that has reported."""

    number: int
    hello: Hello
    grants: dict[tuple[int, int], Grant] = Factory(dict)
    """By slot and fencing token."""
    held: dict[int, HeldSpan] = Factory(dict)
    retained: dict[int, tuple[str, ...]] = Factory(dict)
    renewals: list[Renewal] = Factory(list)
    arrived_s: dict[int, float] = Factory(dict)
    """By renewal number."""
    known_number: int = 0
    """The renewal that `held` and `retained` reflect."""
    admits_until_s: float = -inf
    serves_until_s: float = -inf
    ended_s: float = inf
    is_removed: bool = False
    is_replaced: bool = False
    deregistrations: int = 0

    def extend_lease(self, number: int, settings: Settings) -> None:
        """Record that a reply to this renewal is about to be sent."""
        if monotonic() > self.serves_until_s:
            for grant in self.grants.values():
                if grant.was_held:  # any other may not have been accepted yet
                    grant.expired_s = min(grant.expired_s, self.serves_until_s)
        base_s, scale = self.arrived_s[number] + ROUNDING_S, (1 + DRIFT) / 1000
        admits_ms = settings.lease_ms - settings.drain_ms - settings.margin_ms
        self.admits_until_s = max(self.admits_until_s, base_s + admits_ms * scale)
        self.serves_until_s = max(self.serves_until_s, base_s + settings.lease_ms * scale)

    def check_report(self, parts: list[Renewal]) -> None:
        """Apply a renewal, unless its base is unknown. Raises Violation."""
        renewal, now_s = parts[-1], monotonic()
        is_old = renewal.number <= max(self.arrived_s, default=0)
        forbid(is_old, f"renewal number {renewal.number} does not ascend from 1 (SendRenewal)")
        self.renewals.append(renewal)
        self.arrived_s[renewal.number] = now_s
        if renewal.base_number == 0:
            self.held, self.retained = {}, {}
        elif renewal.base_number != self.known_number:
            return
        self.known_number = renewal.number
        dropped = {run.first + i for part in parts for run in part.dropped for i in range(run.count)}
        self.held = {slot: span for slot, span in self.held.items() if slot not in dropped}
        self.held |= {span.first + i: span for part in parts for span in part.taken for i in range(span.count)}
        self.retained |= {each.slot: each.actor_ids for part in parts for each in part.retained}
        for slot, span in self.held.items():
            grant, text = self.grants.get((slot, span.fence)), f"the host holds slot {slot} with token {span.fence}"
            if grant is None or grant.span.since != span.since:
                raise Violation(f"{text} and since {span.since}, which is not a valid grant (Accept)")
            forbid(self.serves_until_s == -inf, f"{text}, but has never had a lease (Accept)")
            forbid(grant.releases, f"{text}, which it had reported as released (Accept, Release)")
            forbid(set(grant.span.without) - set(span.without), f"{text}, but omits an excluded actor (Accept)")
            grant.was_held = True
        for (slot, fence), grant in self.grants.items():
            if has_moved := renewal.version >= grant.moved_at:
                grant.closed_s = min(grant.closed_s, now_s)
            if (grant.was_held or has_moved) and not (slot in self.held and self.held[slot].fence == fence):
                grant.releases.setdefault(self.retained.get(slot, ()), now_s)

    def check_result(self, actor: str, slot: int, result: Result, begins_s: float, ends_s: float) -> None:
        """Judge a turn that began and ended no earlier than these times. Raises Violation."""
        grant, turn = self.grants.get((slot, result.fence)), f"a turn of {actor} with token {result.fence}"
        if grant is None:
            raise Violation(f"{turn} ran without a valid grant for slot {slot} (Admit)")
        forbid(actor in grant.span.without, f"{turn} ran although its grant excludes the actor (Admit)")
        forbid(begins_s > self.admits_until_s, f"{turn} began without a lease, or after T + L - D - M (Admit)")
        forbid(begins_s > grant.closed_s, f"{turn} began after the host had lost or given up the slot (Admit)")
        forbid(ends_s > min(self.serves_until_s, grant.expired_s), f"{turn} returned after its lease expired (Effect)")
        forbid(ends_s > self.ended_s, f"{turn} returned after the host had deregistered or rejoined (Deregister)")
        for retained, at_s in grant.releases.items():
            forbid(ends_s > at_s and actor not in retained, f"{turn} returned after its reported release (Release)")
        forbid(result.first_fence != result.fence, f"{turn} used an activation from token {result.first_fence} (Admit)")
