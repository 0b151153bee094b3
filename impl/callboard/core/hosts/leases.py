"""Lease arithmetic: how long a host may serve, and why it has stopped before its successor starts.

The leader cannot tell a crashed host from a paused or partitioned one, and cannot ask any of them to stop. So a host
may serve only while it has a *lease*, and each side measures that lease on its own clock (tla/leases/Leases.tla):

    host     sends a renewal |------------ lease: 6 s ------------| stops serving
    leader             replies |------------- wait: 6.12 s ------------| may grant the host's slots to another

The host counts from when it *sent* the renewal (`compute_deadlines`), and the leader from its reply, which is later
(`Liveness.compute_lease_expiry_ms`). The wait is longer than the lease by the most that two clocks can drift apart
(`HandoffSettings.wait_ms`). It therefore ends last, however long the messages took. The clocks need not show the same
time, but their rates must be within 1% of real time, even while a process is paused.

A new leader does not know when its predecessor last replied, so it counts the whole wait from its own start. The
predecessor cannot renew a lease beyond that: it replies only after a quorum has confirmed that it still leads.

A paused host runs no timers. So before each store access and each reply, a host compares its clock with the deadline
(`HostProtocol.passes_lease_check`). One gap remains: it can pause after that check and before its write arrives. No
lease can prevent this. The store closes the gap with fencing tokens (host/stores/fencing.py).

Times are milliseconds on the local monotonic clock. The functions after `compute_deadlines` derive intervals and
timeouts from the lease. They affect how soon the cluster recovers, but not its safety.
"""

from attrs import frozen

from callboard.core.state.slot_records import PARTS_PER_MILLION, HandoffSettings
from callboard.core.state.table_view import TableView
from callboard.core.state.versions import Policy

NEVER_MS = 1 << 62
"""A time that no clock reaches."""

HEARTBEAT_MIN_MS = 2000
REPLY_TIMEOUT_MIN_MS = 1000
"""Minimum reply timeout, so that hosts with leases under three seconds do not abandon a replica that is merely busy."""
PROBE_HOLD_MS = 3000
"""How long a replica without a quorum holds a probe before it rejects it: about one election."""
BLOCKED_MS = 1000
"""A timer that fires this late means that the process was frozen or its event loop was blocked."""


@frozen
class Deadlines:
    """A lease's deadlines on the host's clock. Each takes effect as soon as the clock reaches it.

    Attributes:
        admit_until_ms: New turns are no longer admitted, because they would not get the full drain time.
        cancel_at_ms: Running turns are cancelled.
        serve_until_ms: Effects and replies are blocked.
    """

    admit_until_ms: int
    cancel_at_ms: int
    serve_until_ms: int


NO_LEASE = Deadlines(-NEVER_MS, -NEVER_MS, -NEVER_MS)
UNLIMITED = Deadlines(NEVER_MS, NEVER_MS, NEVER_MS)


def compute_deadlines(policy: Policy, settings: HandoffSettings, base_ms: int | None) -> Deadlines:
    """Return a host's lease deadlines.

    Args:
        policy: Under `eventual`, `max_isolation_ms` replaces the lease. If it is 0, the host never stops serving.
        settings: The namespace's timing settings.
        base_ms: When the latest acknowledged renewal was sent, or None if there is none.
    """
    if policy is Policy.EVENTUAL and settings.max_isolation_ms == 0:
        return UNLIMITED
    if base_ms is None:
        return NO_LEASE
    duration_ms = settings.lease_ms if policy is Policy.EXCLUSIVE else settings.max_isolation_ms
    serve_until_ms = base_ms + duration_ms
    # The host winds down in stages, so that a turn (one method call) can normally finish, or at least clean up after
    # its cancellation, while it may still write.
    cancel_at_ms = serve_until_ms - settings.margin_ms
    admit_until_ms = cancel_at_ms - settings.drain_ms
    return Deadlines(admit_until_ms, cancel_at_ms, serve_until_ms)


def renew_every_ms(policy: Policy, settings: HandoffSettings) -> int:
    """Return the regular renewal interval. It aims to tolerate one lost renewal without outpacing the leader's tick."""
    limit_ms = settings.lease_ms if policy is Policy.EXCLUSIVE else settings.max_isolation_ms
    admits_ms = limit_ms - settings.drain_ms - settings.margin_ms
    if policy is Policy.EXCLUSIVE:
        serving_ms = admits_ms
    else:
        serving_ms = min(settings.failure_timeout_ms, admits_ms if limit_ms else settings.failure_timeout_ms)
    return max(1, min(max(settings.tick_ms, serving_ms // 3), serving_ms - settings.tick_ms))


def probe_period_ms(settings: HandoffSettings) -> int:
    """Return the health probe timeout, which is also the time unit for automatic drains. It grows with the lease."""
    return max(BLOCKED_MS, settings.lease_ms // 6)


def was_stalled(due_ms: int, now_ms: int) -> bool:
    """Return whether this process missed `due_ms` because it was frozen or blocked.

    If so, it must not time out its peers, whose messages may be queued unread.
    """
    return now_ms - due_ms >= BLOCKED_MS


def reply_timeout_ms(policy: Policy, settings: HandoffSettings) -> int:
    """Return how long a member waits for a reply before probing other replicas.

    This is a third of the time until it stops serving or is removed, which leaves two thirds for failover.
    """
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


def watch_heartbeat_ms(policy: Policy, settings: HandoffSettings) -> int:
    """Return the interval between a replica's heartbeats to a router.

    It need not be shorter than the renewal interval: a silent host's actors move only after its lease expires, and
    hosts redirect callers after planned moves.
    """
    return max(HEARTBEAT_MIN_MS, renew_every_ms(policy, settings))


def watch_timeout_ms(policy: Policy, settings: HandoffSettings) -> int:
    """Return how long a router waits for a message before switching replicas."""
    return 3 * watch_heartbeat_ms(policy, settings) + 1000


def overdue_after_ms(settings: HandoffSettings) -> int:
    """Return how long a host may go without releasing any lost slot after reporting the table that moved it.

    This is the drain time, the margin and one lease (in case the host was frozen), scaled for worst-case clock drift,
    plus two ticks for the renewal to arrive.
    """
    fast = PARTS_PER_MILLION + settings.rate_error_ppm
    slow = PARTS_PER_MILLION - settings.rate_error_ppm
    longest_ms = settings.drain_ms + settings.margin_ms + settings.lease_ms + 1
    return -(-longest_ms * fast // slow) + 2 * settings.tick_ms + 1
