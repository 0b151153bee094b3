"""The arithmetic of leases: how long hosts may serve, and how long leaders wait (module Leases in tla/).

All times are milliseconds on one process's own monotonic clock. How long a leader waits for the last lease of
a silent host is `HandoffSettings.wait_ms`.
"""

from __future__ import annotations

from attrs import frozen

from callboard.core.state.slot_records import PARTS_PER_MILLION, HandoffSettings
from callboard.core.state.table_view import TableView
from callboard.core.state.versions import Policy

NEVER_MS = 1 << 62
"""A time that no clock reaches."""

HEARTBEAT_MIN_MS = 2000
REPLY_TIMEOUT_MIN_MS = 1000
"""The least patience, also under leases of less than three seconds, so that a host does not leave a busy replica."""
PROBE_HOLD_MS = 3000
"""How long a replica without a quorum holds a probe before it rejects it: about one election."""
BLOCKED_MS = 1000
"""A process whose timers fire so late was frozen, or something blocked its event loop."""


@frozen
class Deadlines:
    """When a host stops, on its clock; each applies from that reading on.

    `admit_until_ms`: no turn is admitted, for it might need its whole drain time. `cancel_at_ms`: running turns are
    cancelled. `serve_until_ms`: no effect or reply passes.
    """

    admit_until_ms: int
    cancel_at_ms: int
    serve_until_ms: int


NO_LEASE = Deadlines(-NEVER_MS, -NEVER_MS, -NEVER_MS)
UNLIMITED = Deadlines(NEVER_MS, NEVER_MS, NEVER_MS)


def compute_deadlines(policy: Policy, settings: HandoffSettings, base_ms: int | None) -> Deadlines:
    """The deadlines of a host whose newest answered renewal was sent at `base_ms` (None: none was).

    Under policy `eventual` the longest isolation takes the lease's place; without one a host never stops.
    """
    if policy is Policy.EVENTUAL and settings.max_isolation_ms == 0:
        return UNLIMITED
    if base_ms is None:
        return NO_LEASE
    expiry_ms = base_ms + (settings.lease_ms if policy is Policy.EXCLUSIVE else settings.max_isolation_ms)
    cancel_ms = expiry_ms - settings.margin_ms
    return Deadlines(cancel_ms - settings.drain_ms, cancel_ms, expiry_ms)


def renew_every_ms(policy: Policy, settings: HandoffSettings) -> int:
    """How often a host renews if nothing changes: so that one renewal may get lost without harm, and not more often
    than the leader answers."""
    limit_ms = settings.lease_ms if policy is Policy.EXCLUSIVE else settings.max_isolation_ms
    admits_ms = limit_ms - settings.drain_ms - settings.margin_ms
    if policy is Policy.EXCLUSIVE:
        serving_ms = admits_ms
    else:
        serving_ms = min(settings.failure_timeout_ms, admits_ms if limit_ms else settings.failure_timeout_ms)
    return max(1, min(max(settings.tick_ms, serving_ms // 3), serving_ms - settings.tick_ms))


def probe_period_ms(settings: HandoffSettings) -> int:
    """The timeout of a health probe, and the unit of the times for automatic drains. Longer leases tolerate more."""
    return max(BLOCKED_MS, settings.lease_ms // 6)


def was_stalled(due_ms: int, now_ms: int) -> bool:
    """Whether this process was frozen or blocked until now, and so did not act at `due_ms`. Then it must not give up
    others for their silence: their messages may wait to be read."""
    return now_ms - due_ms >= BLOCKED_MS


def reply_timeout_ms(policy: Policy, settings: HandoffSettings) -> int:
    """How long a member waits for an answer before it probes other replicas: a third of the time after which it stops
    serving (its lease, its longest isolation) or is removed. Two thirds are left to be answered elsewhere."""
    if policy is Policy.EXCLUSIVE:
        limit_ms = settings.lease_ms
    else:
        limit_ms = min(settings.failure_timeout_ms, settings.max_isolation_ms or settings.failure_timeout_ms)
    return max(limit_ms // 3, REPLY_TIMEOUT_MIN_MS)


def probe_backoff_ms(view: TableView | None) -> int:
    """Return the longest pause between probes of replicas that may be overloaded.

    It grows with the number of hosts in `view`, as RTCP's report interval does (RFC 3550, 6.2), so that all of them
    together send a replica only a few probes a second.
    """
    return 0 if view is None else 250 * len(view.hosts)


def sign_of_life_ms(policy: Policy, settings: HandoffSettings) -> int:
    """How often a replica writes to a router while the tables do not change, in milliseconds.

    Not more often than hosts renew their leases: the actors of a silent host move only when its lease is over, and
    after planned moves hosts redirect their callers.
    """
    return max(HEARTBEAT_MIN_MS, renew_every_ms(policy, settings))


def watch_timeout_ms(policy: Policy, settings: HandoffSettings) -> int:
    """After so many milliseconds without a message, a router leaves its replica."""
    return 3 * sign_of_life_ms(policy, settings) + 1000


def overdue_after_ms(settings: HandoffSettings) -> int:
    """How long a host may hold slots, without releasing any, after it has reported the table that took them away.

    This is drain, margin and a lease (for which the host may have been frozen), on the slowest clock of a host measured
    by the fastest of a leader, and two ticks until the host's renewal comes.
    """
    fast, slow = PARTS_PER_MILLION + settings.rate_error_ppm, PARTS_PER_MILLION - settings.rate_error_ppm
    longest_ms = settings.drain_ms + settings.margin_ms + settings.lease_ms + 1
    return -(-longest_ms * fast // slow) + 2 * settings.tick_ms + 1
