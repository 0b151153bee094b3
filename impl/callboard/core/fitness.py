"""Decides whether a replica is fit to lead. Safety depends on none of this.

A replica is unfit while its certificate is about to expire or no peer reaches its port. A leader is also unfit once its
commits have been late for `COMMIT_GRACE_MIN_S`, or rejected for `REJECTION_GRACE_S`. As a follower it cannot commit, so
it recovers after `RECOVERY_S` of timely reads or without any leader, or after `RETRY_S` under an unfit successor; each
step-down doubles the waits. A follower whose event loop is saturated is fit, but not eligible. The engine moves
leadership only to an eligible replica, so if all share a problem, the last one keeps leading.

Resigning and abstaining for a fixed time would leave no leader when all abstain, and let a replica return while it is
still broken.
"""

from collections import deque
from collections.abc import Mapping
from enum import StrEnum
from statistics import median_high

from attrs import define, field, frozen

TICK_S = 0.25
"""The interval between samples."""
COMMIT_GRACE_MIN_S = 1.4
"""With default timeouts, a successor takes over before any lease expires."""
REJECTION_GRACE_S = 0.4
"""Shorter, because a leader that cannot write to etcd has to wait for its etcd lease to expire as well."""
LAG_SAMPLES = 8
LOOP_PASSES_PER_COMMIT = 20
"""A generous estimate of how often a commit waits for an event loop."""
RECOVERY_S = 5.0
RETRY_S = 30.0
BACKOFF_MAX = 16
BACKOFF_RESET_S = 1800.0


class Condition(StrEnum):
    """Why a replica is unfit to lead. The values are metric labels."""

    PORT_UNREACHABLE = "port_unreachable"
    SLOW_QUORUM = "slow_quorum"
    WRITES_FAILING = "writes_failing"
    CERTIFICATE_EXPIRING = "certificate_expiring"
    CERTIFICATE_EXPIRED = "certificate_expired"


Problems = Mapping[Condition, str]


@frozen
class LagSample:
    """A timer of `interval_s` that fired `lag_s` late."""

    interval_s: float
    lag_s: float

    @property
    def running_s(self) -> float:
        """The elapsed time without pauses. All waits count this time, so that one pause cannot cause a step-down."""
        return self.interval_s + min(self.lag_s, TICK_S)


@frozen(kw_only=True)
class Observation:
    """What a replica knows at one sample.

    Attributes:
        problems: Those of its certificate and its port.
        is_cut_off: It cannot reach its peers or etcd, so it cannot tell who leads.
        is_read_timely: Its last linearizable read met the commit limit. See `Fitness.needs_reads`.
    """

    problems: Problems = field(factory=dict)
    has_leader: bool = True
    is_leader_fit: bool = False
    is_cut_off: bool = False
    is_read_timely: bool = False


@define
class CommitTimer:
    """Measures how long a leader has been trying to commit without a timely success. The proposer feeds it.

    Attributes:
        limit_s: The longest commit that counts as timely.
        waited_s: Time since the first attempt after the last timely commit; None if there was no such attempt.
        missed: Whether the last attempt that ended was late or failed.
        rejection: Why the engine rejected that attempt; empty if it did not.
    """

    limit_s: float = float("inf")
    waited_s: float | None = None
    missed: bool = False
    rejection: str = ""

    def start(self) -> None:
        """Start the timer, unless it is running."""
        self.waited_s = self.waited_s or 0.0

    def advance(self, elapsed_s: float) -> None:
        """Add time, if the timer is running."""
        if self.waited_s is not None:
            self.waited_s += elapsed_s

    def record_commit(self, latency_s: float) -> None:
        """Stop the timer if the commit was timely."""
        if latency_s <= self.limit_s:
            self.reset()
        else:
            self.record_miss()

    def record_miss(self, rejection: str = "") -> None:
        """Record an attempt that was late, timed out, or was cancelled or rejected."""
        self.start()
        self.missed, self.rejection = True, rejection

    def reset(self) -> None:
        """Stop the timer and forget earlier attempts."""
        self.waited_s, self.missed, self.rejection = None, False, ""

    def find_problems(self) -> Problems:
        """Return the problem that has outlasted its grace period, if any."""
        if self.rejection and (self.waited_s or 0) > REJECTION_GRACE_S:
            return {Condition.WRITES_FAILING: f"writes to the log fail: {self.rejection}"}
        if (self.waited_s or 0) > max(COMMIT_GRACE_MIN_S, self.limit_s + TICK_S):
            return {Condition.SLOW_QUORUM: f"commits take more than {self.limit_s:.1f} s, too long to renew leases"}
        return {}


@define
class Fitness:
    """The state machine. Its events are `set_role` and `observe`.

    Attributes:
        problems: Why this replica is unfit to lead, with a description for operators. Empty if it is fit.
        step_downs: How often it stopped leading while unfit.
    """

    commits: CommitTimer
    is_leader: bool = False
    problems: Problems = field(factory=dict)
    step_downs: int = 0
    _commit_problems: Problems = field(factory=dict)
    _lags_s: deque[float] = field(factory=lambda: deque([0.0] * LAG_SAMPLES, maxlen=LAG_SAMPLES))
    _backoff: int = 1
    _since_step_down_s: float = float("inf")
    _timely_s: float = 0
    _leaderless_s: float = 0
    _without_fit_leader_s: float = 0

    @property
    def is_eligible(self) -> bool:
        """Whether this replica should lead if it is asked to."""
        return not self.problems and (self.is_leader or not self._is_saturated())

    @property
    def needs_reads(self) -> bool:
        """Whether the replica must time linearizable reads, to find out if its links have recovered."""
        return bool(self._commit_problems) and not self.is_leader

    def set_role(self, *, is_leader: bool) -> None:
        """Record that this replica has gained or lost the leadership."""
        self.is_leader = is_leader
        self.commits.reset()
        self._timely_s = self._leaderless_s = self._without_fit_leader_s = 0
        if self.problems and not is_leader:
            self._backoff = min(2 * self._backoff, BACKOFF_MAX) if self._since_step_down_s < BACKOFF_RESET_S else 1
            self._since_step_down_s = 0
            self.step_downs += 1

    def observe(self, sample: LagSample, seen: Observation) -> None:
        """Advance by one sample."""
        self._lags_s.append(sample.lag_s)
        self._since_step_down_s += sample.running_s
        if self.is_leader:
            self.commits.advance(sample.running_s)
            if (problems := self.commits.find_problems()) or self.commits.waited_s is None:
                self._commit_problems = problems
        elif self._commit_problems:
            self._recover(sample.running_s, seen)
        self.problems = {**seen.problems, **self._commit_problems}

    def _recover(self, elapsed_s: float, seen: Observation) -> None:
        self._timely_s = self._timely_s + elapsed_s if seen.is_leader_fit and seen.is_read_timely else 0
        # Without a successor, the cause was a lost quorum, which is reported separately.
        self._leaderless_s = 0 if seen.has_leader or seen.is_cut_off else self._leaderless_s + elapsed_s
        # Under an unfit successor, slow reads say nothing about this replica.
        self._without_fit_leader_s = (
            0 if seen.is_leader_fit or seen.is_cut_off else self._without_fit_leader_s + elapsed_s
        )
        if (
            self._timely_s >= RECOVERY_S * self._backoff
            or self._leaderless_s >= RECOVERY_S
            or self._without_fit_leader_s >= RETRY_S * self._backoff
        ):
            self._commit_problems = {}

    def _is_saturated(self) -> bool:
        # Such a follower would be no better than a slow leader, and the handover would add to the overload.
        return LOOP_PASSES_PER_COMMIT * median_high(self._lags_s) > self.commits.limit_s
