"""Bounds of one host, and what it counts."""

from __future__ import annotations

from collections import Counter

from attrs import define, field, frozen

from callboard.core.state.slot_records import PARTS_PER_MILLION
from callboard.host.common.errors import (
    ActivationFailedError,
    ActorFailedError,
    BadCallError,
    BusyError,
    CallError,
    OutcomeUnknownError,
    ReentrancyError,
    StoreUnavailableError,
)
from callboard.host.common.stats import TypeStats
from callboard.host.common.validation import check_numbers

FAILURES: dict[type[Exception], str] = {
    ActorFailedError: "exception",
    ActivationFailedError: "activation",
    StoreUnavailableError: "store",
    OutcomeUnknownError: "cancelled",
    BusyError: "busy",
    BadCallError: "bad_call",
    ReentrancyError: "bad_call",
}
"""The reasons by which a host counts failed calls."""
SHED_REASONS = {
    "cpu": "the host is overloaded: calls arrive faster than its CPU runs them",
    "store": "the host is overloaded: calls arrive faster than its state store serves them",
    "actor": "the actor is overloaded: calls arrive faster than it runs them",
    "deadline": "the call waited so long that its method would not end before the deadline",
}
"""The reasons by which a host counts shed calls, and the messages of their errors."""
REPLY_MS = 50
LOST_MAX_MS = 3_600_000
"""The longest pause after lost attempts."""


def compute_reply_margin_ms(timeout_ms: int) -> int:
    """How long before a call's deadline the host answers, whatever the outcome, and the caller stops retrying: a later
    attempt could only end with an unknown outcome."""
    return REPLY_MS if timeout_ms > 10 * REPLY_MS else timeout_ms // 10


def shorten_for_drift(duration_ms: int, rate_error_ppm: int) -> int:
    """Return a shorter duration, which is over by this process's clock before `duration_ms` is over by another's."""
    return duration_ms * (PARTS_PER_MILLION - rate_error_ppm) // (PARTS_PER_MILLION + rate_error_ppm)


@frozen
class ReminderSettings:
    """How a host finds and delivers reminders.

    `scan_ms`: the first pause between two scans of the store, doubled each time up to an hour. A scan reads `page`
    reminders at a time. `loaded_max`: how many reminders the host keeps in memory; others wait for a later scan.
    `deliveries_max`: how many handlers run at once. `waiting_max`: how many more may wait for their actors, or have run
    for more than 10 s. `accesses_max`: no delivery begins while so many wait for the store, which leaves capacity
    for calls. `retry_ms`: the pause after a failed delivery, doubled each time up to `retry_max_ms`.
    """

    scan_ms: int = 60_000
    page: int = 500
    loaded_max: int = 100_000
    deliveries_max: int = 100
    accesses_max: int = 100
    waiting_max: int = 10_000
    retry_ms: int = 1_000
    retry_max_ms: int = 60_000

    def __attrs_post_init__(self) -> None:
        counts = ("page", "loaded_max", "deliveries_max", "accesses_max")
        check_numbers(self, above_0=("scan_ms", "retry_ms", *counts))

    def compute_crash_backoff_ms(self, attempts: int) -> int:
        """The pause before a reminder is delivered again, after its host went away during so many attempts in a row."""
        return min(self.retry_ms << min(4 * (attempts - 1), 32), LOST_MAX_MS) if attempts else 0


@frozen
class RuntimeLimits:
    """Bounds of one host.

    `activations_max`: active actors. At the limit, a new one evicts the least recently used idle one; if none is idle,
    its call raises BusyError.
    `early_calls_max`: calls that wait for a
    slot that is this host's but not granted yet. `early_wait_ms`: how long they wait, before their callers look for the
    owner anew. `retain_ms`: how long a turn may go on when its actor has moved. `idle_check_ms`: the shortest time
    between two searches for idle actors.
    """

    activations_max: int = 250_000
    early_calls_max: int = 10_000
    early_wait_ms: int = 1_000
    retain_ms: int = 3_600_000
    idle_check_ms: int = 5_000
    timers_per_actor_max: int = 100
    owned_starts_max: int = 50
    """How many `owned` functions may be starting concurrently."""
    owned_cancel_ms: int = 10_000
    """How long an `owned` function may run after its cancellation before the process exits."""
    reminders: ReminderSettings = field(factory=ReminderSettings)

    def __attrs_post_init__(self) -> None:
        check_numbers(self, above_0=("activations_max", "idle_check_ms", "owned_starts_max", "owned_cancel_ms"))


@define
class Stats:
    """Counts of one host since its start. `types`: all actor types of the host, by name."""

    types: dict[str, TypeStats] = field(factory=dict)
    deactivations: dict[str, int] = field(factory=dict)
    failed_lease_checks: int = 0
    stale_rejected: int = 0
    cancelled: int = 0
    failed_calls: Counter[str] = field(factory=lambda: Counter(dict.fromkeys(FAILURES.values(), 0)))
    """Calls that this host answered with an error, by reason."""
    shed_calls: dict[str, int] = field(factory=lambda: dict.fromkeys(SHED_REASONS, 0))
    last_failed: dict[str, tuple[str, str]] = field(factory=dict)
    """For each reason: method and error class of the last such call."""
    store_error: tuple[int, str] = (0, "")
    """When an access to the state store last failed, and why."""
    store_taken: bool = False
    """Whether that access failed because another cluster owns the store."""

    def record_failed_call(self, method: str, error: CallError) -> None:
        """Count a failed call of TYPE.METHOD, unless its caller tries again by itself."""
        reason = next((FAILURES[each] for each in type(error).__mro__ if each in FAILURES), None)
        if reason is not None:
            name = error.error_type if isinstance(error, ActorFailedError) else type(error).__name__
            reason = "store" if name == StoreUnavailableError.__name__ else reason
            self.record_failure(method, reason, name)

    def record_failure(self, method: str, reason: str, name: str) -> None:
        """Count a failed call. `reason`: a value of `FAILURES`. `name`: the class of the error."""
        self.failed_calls[reason] += 1
        self.last_failed[reason] = method[:200], name

    @property
    def turns(self) -> int:
        """Turns of all actors that have ended."""
        return sum(sum(method.runs.counts) for kind in self.types.values() for method in kind.methods.values())
