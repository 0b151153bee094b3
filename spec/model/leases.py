"""Lease arithmetic: how long a host may serve, and how long a leader must wait for it to stop.

A host sends a renewal when its clock reads `sent`. If it gets a reply, however late, it may serve until `sent + lease`.
The leader counts from its reply, which cannot precede the send. Each clock advances between 1 - rho and 1 + rho seconds
per real second. The lease therefore lasts at most lease / (1 - rho) in real time, or lease * (1 + rho) / (1 - rho) on
the leader's clock.

Clock readings are truncated to milliseconds, which can shorten a measured interval by up to 1 ms. That is safe for the
host's lease but not for the leader's wait, so the wait includes an extra millisecond.
"""

from dataclasses import dataclass, replace
from fractions import Fraction
from math import ceil

NEVER = float("inf")


@dataclass(frozen=True)
class Times:
    """A namespace's timing settings. `rho` is the exact clock rate error: 10,000 ppm is Fraction(1, 100)."""

    lease_ms: int
    drain_ms: int
    margin_ms: int
    tick_ms: int
    rho: Fraction
    failure_timeout_ms: int
    max_isolation_ms: int = 0


def adjust_for_drift(duration_ms: int, rho: Fraction) -> int:
    """Convert a duration on the slowest allowed clock to the fastest allowed clock, rounding up."""
    return ceil(duration_ms * (1 + rho) / (1 - rho))


def wait_ms(times: Times) -> int:
    """Return how long a leader waits for a lease to expire, counted from its last reply or the epoch start."""
    return adjust_for_drift(times.lease_ms, times.rho) + 1


def overdue_after_ms(times: Times) -> int:
    """Return how long a host may keep lost slots after it reports the new table.

    The host gets the drain time, the margin and one lease for a possible stall, converted to the leader's clock. Two
    ticks cover message delay, and 1 ms per clock covers truncation. Releasing a lost slot restarts the timer.
    """
    return adjust_for_drift(times.drain_ms + times.margin_ms + times.lease_ms + 1, times.rho) + 2 * times.tick_ms + 1


def lease_expires_at(times: Times, base_ms: int | None, *, exclusive: bool = True) -> float:
    """Return when the lease expires, given the send time `base_ms` of the latest acknowledged renewal."""
    if not exclusive and times.max_isolation_ms == 0:
        return NEVER
    if base_ms is None:
        return -NEVER
    return base_ms + (times.lease_ms if exclusive else times.max_isolation_ms)


def turns_are_cancelled_at(times: Times, base_ms: int | None, *, exclusive: bool = True) -> float:
    """Return when running turns are cancelled, so that they finish before the lease expires."""
    return lease_expires_at(times, base_ms, exclusive=exclusive) - times.margin_ms


def admission_ends_at(times: Times, base_ms: int | None, *, exclusive: bool = True) -> float:
    """Return when the host stops admitting turns, so that each one gets its full drain time."""
    return turns_are_cancelled_at(times, base_ms, exclusive=exclusive) - times.drain_ms


def is_valid(times: Times) -> bool:
    """Return whether the settings are valid for the `exclusive` policy.

    The lease must leave time to admit calls between renewals, and the failure timeout must cover the lease wait.
    """
    return times.lease_ms > times.drain_ms + times.margin_ms + 2 * times.tick_ms and (
        times.failure_timeout_ms >= wait_ms(times)
    )


def lengthen(times: Times, lease_ms: int, *, has_durable_store: bool) -> Times | None:
    """Return the settings after an operator asks for a lease, or None if that is rejected.

    A lease never shrinks, and grows only if a durable store can record it.
    The failure timeout exceeds the lease wait by as much as before.
    """
    if lease_ms < times.lease_ms or (lease_ms > times.lease_ms and not has_durable_store):
        return None
    longer = replace(times, lease_ms=lease_ms)
    return replace(longer, failure_timeout_ms=wait_ms(longer) + times.failure_timeout_ms - wait_ms(times))


@dataclass(frozen=True)
class Clock:
    """A clock with a constant rate, for `gone_implies_lease_expired`."""

    offset: Fraction
    rate: Fraction

    def reading(self, real_ms: Fraction) -> int:
        """Return the clock reading at a real time, truncated to milliseconds."""
        return int((self.offset + self.rate * real_ms) // 1)


def gone_implies_lease_expired(
    times: Times, host: Clock, leader: Clock, *, sent: Fraction, answered: Fraction, believed: Fraction
) -> bool:
    """Check GoneImpliesLeaseExpired for one renewal.

    Args:
        times: The namespace's settings.
        host: The host's clock.
        leader: The leader's clock.
        sent: The real time at which the host sends the renewal.
        answered: The real time of the leader's reply, at or after `sent`.
        believed: The real time to check, at or after `answered`.

    Returns:
        False if the leader's wait is over while the host's lease is still valid.
    """
    wait_is_over = leader.reading(believed) >= leader.reading(answered) + wait_ms(times)
    lease_is_expired = host.reading(believed) >= lease_expires_at(times, host.reading(sent))
    return lease_is_expired or not wait_is_over
