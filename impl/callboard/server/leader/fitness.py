"""Decides whether this replica is fit to lead, and tells the consensus engine.

The engine moves leadership only to a replica that is fit. If all replicas share a problem, the last one keeps leading,
so a step-down never leaves the cluster without a leader. Safety depends on none of this.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from enum import StrEnum
from functools import lru_cache
from statistics import median_high

from callboard.consensus.interface import Engine, Leadership, ReadFailed
from callboard.core.hosts.leases import renew_every_ms
from callboard.server.group import GroupView
from callboard.server.leader.manager import EpochManager
from callboard.server.leader.port_probes import PortProber
from callboard.server.leader_address import resolve_own_address
from callboard.server.logs import get_logger
from callboard.server.settings import ServerSettings
from callboard.system import System
from callboard.transport.identity import read_certificate
from callboard.transport.tls import CertificateReloader

log = get_logger(__name__)

TICK_S = 0.25
"""Check interval. A late tick counts as at most two, so a single pause cannot cause a step-down."""
COMMIT_LIMIT_MIN_S = 0.75
COMMIT_GRACE_MIN_S = 1.4
"""How long a leader tolerates late commits. With default timeouts, a successor takes over before any lease expires."""
REJECTION_GRACE_S = 0.4
"""Shorter, because a leader that cannot write to etcd has to wait for its etcd lease to expire as well."""
STALLS_MAX = 3
STALL_WINDOW_S = 5.0
LAG_SAMPLES = 8
LOOP_PASSES_PER_COMMIT = 20
"""A generous estimate of how often a commit waits for an event loop."""
RECOVERY_S = 5.0
"""How long a follower must pass its checks to be fit again. Subject to backoff."""
RETRY_S = 30.0
"""When a replica with late commits may try again if its successors are no better. Subject to backoff."""
BACKOFF_MAX = 16
BACKOFF_RESET_S = 1800.0
"""Each step-down doubles the backoff, unless the previous one is older than this."""
EXPIRY_MARGIN_S = 60
"""A leader steps down this long before its certificate expires, while it can still connect to its successor."""


class Condition(StrEnum):
    """Why a replica is unfit to lead. The values are metric labels."""

    PORT_UNREACHABLE = "port_unreachable"
    SLOW_QUORUM = "slow_quorum"
    STALLING = "stalling"
    WRITES_FAILING = "writes_failing"
    CERTIFICATE_EXPIRING = "certificate_expiring"
    CERTIFICATE_EXPIRED = "certificate_expired"


Problems = dict[Condition, str]
_read_certificate = lru_cache(maxsize=8)(read_certificate)


class FitnessMonitor:
    """Checks this replica's client port, commits, event loop and certificate.

    Attributes:
        problems: Why this replica is unfit to lead, with a description for operators. Empty if it is fit.
        step_downs: How often it stopped leading while unfit.
    """

    def __init__(
        self,
        engine: Engine,
        group: GroupView,
        epochs: EpochManager,
        settings: ServerSettings,
        system: System,
        *,
        certificates: CertificateReloader | None,
        on_step_down: Callable[[], None],
    ) -> None:
        self.problems: Problems = {}
        self.step_downs = 0
        self.prober = PortProber(group, settings, system, certificates, lambda: self._eligible)
        self._engine = engine
        self._group = group
        self._epochs = epochs
        self._settings = settings
        self._clock = system.clock
        self._certificates = certificates
        self._on_step_down = on_step_down
        self._elected = False
        self._wake = asyncio.Event()
        self._now_s = 0.0
        """Running time without the pauses of this process; see TICK_S."""
        self._due_s = float("inf")
        """When the next check is due, on the event loop's clock."""
        self._backoff = 1
        self._stepped_down_s = float("-inf")
        self._failed_s: dict[Condition, float] = {}
        self._stalls_s: deque[float] = deque(maxlen=STALLS_MAX)
        self._lags_s = deque([0.0] * LAG_SAMPLES, maxlen=LAG_SAMPLES)
        self._eligible = True
        self._commit_problems: Problems = {}
        self._recovery: asyncio.Task[None] | None = None

    def explain_not_ready(self) -> str | None:
        """Describe the problems that affect clients now, or return None."""
        texts = [text for each, text in self.problems.items() if each is not Condition.CERTIFICATE_EXPIRING]
        return f"unfit to lead: {'; '.join(texts)}" if texts else None

    def on_leadership(self, leadership: Leadership) -> None:
        """Record a step-down and reset commit tracking when this replica's role changes."""
        elected = leadership.leader == self._group.replica_id
        if elected == self._elected or self._epochs.stopped:
            return
        self._elected = elected
        self._epochs.commits.reset()
        self._wake.set()
        if elected and self._recovery is not None:
            self._recovery.cancel()
        if not elected and self.problems:
            repeated = self._now_s - self._stepped_down_s < BACKOFF_RESET_S
            self._backoff = min(2 * self._backoff, BACKOFF_MAX) if repeated else 1
            self._stepped_down_s = self._now_s
            self.step_downs += 1
            log.warning("stepped down as leader", reason="; ".join(self.problems.values()))
            self._on_step_down()
        elif not elected and (self.has_stalled() or self._is_stall(asyncio.get_running_loop().time() - self._due_s)):
            self._on_step_down()  # replaced before it could count enough stalls; the next one would trap its hosts

    def has_stalled(self) -> bool:
        """Return whether the checks have recorded a stall of the event loop in the last few seconds."""
        return self._count_recent_stalls() > 0

    def is_unfit_to_relay(self) -> bool:
        """Return whether this is a follower whose recent pauses add up to a host's reply timeout, with a fit peer."""
        current_s = asyncio.get_running_loop().time() - self._due_s  # just after a pause, it is not recorded yet
        paused_s = sum(late_s for late_s in (*self._lags_s, current_s) if late_s > TICK_S)
        if self._elected or not paused_s:
            return False
        return paused_s > 2 * self._compute_commit_limit_s() and self.prober.has_fit_peer()

    async def run(self) -> None:
        """Run the checks until cancelled."""
        connected: tuple[str, ...] = ()
        async with asyncio.TaskGroup() as tasks:
            while True:
                # A leader without peers has no successor, so there is no hurry.
                elapsed_s = await self._wait(
                    self._compute_commit_limit_s() if self._elected and not connected else TICK_S
                )
                status = self._engine.status()
                connected = status.peers_connected
                self._now_s += elapsed_s
                self.prober.advance(elapsed_s, status, tasks)
                if self._elected:
                    self._check_commits(elapsed_s)
                elif self._commit_problems and (self._recovery is None or self._recovery.done()):
                    self._recovery = tasks.create_task(self._recover())
                self._publish(
                    self._check_certificate() | self._commit_problems | self._check_port() | self._check_stalls()
                )

    async def _wait(self, duration_s: float) -> float:
        """Sleep until the timeout or a role change, and return the elapsed time with lateness capped."""
        loop = asyncio.get_running_loop()
        self._due_s, timer = loop.time() + duration_s, loop.call_later(duration_s, self._wake.set)
        try:
            await self._wake.wait()
        finally:
            timer.cancel()
        self._wake.clear()
        late_s = loop.time() - self._due_s
        self._lags_s.append(late_s)
        if self._is_stall(late_s):
            self._stalls_s.append(self._now_s)
        return duration_s + min(late_s, TICK_S)

    def _publish(self, problems: Problems) -> None:
        before, self.problems = self.problems, problems
        for condition, text in problems.items():
            if condition not in before:
                log.warning("this replica is unfit to lead", condition=condition.value, reason=text)
        if before and not problems:
            log.info("this replica is fit to lead again")
        eligible = not problems and (self._elected or not (self._is_saturated() or self._is_nearly_stalling()))
        if eligible != self._eligible:
            self._eligible = eligible
            self._engine.set_eligible(eligible)

    def _is_saturated(self) -> bool:
        """Return whether the event loop lags too much for timely commits.

        Such a follower would be no better than a slow leader, and the handover would add to the overload.
        """
        commit_s = LOOP_PASSES_PER_COMMIT * median_high(self._lags_s)
        return commit_s > COMMIT_LIMIT_MIN_S and commit_s > self._compute_commit_limit_s()

    def _is_nearly_stalling(self) -> bool:
        """Return whether one more stall would make this replica unfit.

        If all replicas stall, the leader may be the first to count enough stalls. Its followers are no better.
        """
        return self._count_recent_stalls() >= STALLS_MAX - 1

    def _count_recent_stalls(self) -> int:
        return sum(self._now_s - at_s < STALL_WINDOW_S for at_s in self._stalls_s)

    def _is_stall(self, late_s: float) -> bool:
        return late_s > TICK_S and late_s > 2 / 3 * self._compute_commit_limit_s()

    def _hold(self, condition: Condition, text: str, *, failing: bool) -> Problems:
        """Return the problem while its check fails, and on a follower for the recovery time afterwards."""
        if failing:
            self._failed_s[condition] = self._now_s
        elif self._elected or self._now_s - self._failed_s.get(condition, 0) >= RECOVERY_S * self._backoff:
            self._failed_s.pop(condition, None)
        return {condition: text} if condition in self._failed_s else {}

    def _check_port(self) -> Problems:
        address = resolve_own_address(self._settings, self._group.port) or self._group.port
        text = f"no peer gets timely replies from its client port, {address}"
        return self._hold(Condition.PORT_UNREACHABLE, text, failing=self.prober.unreachable)

    def _check_stalls(self) -> Problems:
        """Detect repeated event loop stalls, which delay renewals even if commits between them are fast."""
        failing = self._count_recent_stalls() == STALLS_MAX
        if failing and (epoch := self._epochs.current) is not None and Condition.STALLING not in self.problems:
            # Finish replacing a dead host first: a successor would wait for its whole lease again.
            failing = not any(runner.is_failover_imminent() for runner in epoch.leader_runners.values())
        return self._hold(Condition.STALLING, "its event loop stalls repeatedly", failing=failing)

    def _check_certificate(self) -> Problems:
        if self._certificates is None:
            return {}
        with suppress(ValueError):  # the health report covers certificates that cannot be parsed
            info, file = _read_certificate(self._certificates.current().certificate), self._certificates.files
            left_s = info.not_after_s - self._clock.wall_ms() / 1000
            if left_s < 0:
                return {Condition.CERTIFICATE_EXPIRED: f"certificate {file.certificate} has expired"}
            # Short-lived certificates are routinely renewed later than the margin.
            if left_s < min(EXPIRY_MARGIN_S, (info.not_after_s - info.not_before_s) / 10):
                return {Condition.CERTIFICATE_EXPIRING: f"certificate {file.certificate} expires within a minute"}
        return {}

    def _compute_commit_limit_s(self) -> float:
        """Return three quarters of the shortest renewal interval.

        A host admits calls for three intervals after sending a renewal. The next reply takes one interval, up to a
        tick, the commit in progress and its own commit. A lower limit would replace leaders that still serve.
        """
        defaults = self._settings.host_service
        intervals = (renew_every_ms(each.policy, each.settings) for each in self._group.state.host_namespaces.values())
        shortest_ms = min(intervals, default=renew_every_ms(defaults.policy, defaults.handoff))
        return max(COMMIT_LIMIT_MIN_S, 0.75 * shortest_ms / 1000)

    def _check_commits(self, elapsed_s: float) -> None:
        commits, epoch = self._epochs.commits, self._epochs.current
        commits.limit_s = self._compute_commit_limit_s()
        commits.advance(elapsed_s)
        if not self._engine.leadership().is_local:  # elected, but the engine accepts no proposals yet
            commits.start()
        if commits.missed and epoch is not None:
            epoch.quorum_checks.retest()  # otherwise one attempt would decide an idle leader's fitness
        if commits.waited_s is None:
            self._commit_problems = {}
        elif commits.rejection and commits.waited_s > REJECTION_GRACE_S:
            self._commit_problems = {Condition.WRITES_FAILING: f"writes to the log fail: {commits.rejection}"}
        elif commits.waited_s > max(COMMIT_GRACE_MIN_S, commits.limit_s + TICK_S):
            text = f"commits take more than {commits.limit_s:.1f} s, too long to renew leases"
            self._commit_problems = {Condition.SLOW_QUORUM: text}

    async def _recover(self) -> None:
        """Clear the commit problems of a former leader, which cannot commit to test them.

        Under a fit successor, the latency of linearizable reads shows whether this replica's links have recovered.
        Under an unfit one it shows nothing, so the replica tries again after a backoff. If there is no successor, the
        cause was a lost quorum, which is reported separately.
        """
        slow_s = fit_leader_s = leader_s = self._now_s
        while (
            self._now_s - slow_s < RECOVERY_S * self._backoff
            and self._now_s - fit_leader_s < RETRY_S * self._backoff
            and self._now_s - leader_s < RECOVERY_S
        ):
            await asyncio.sleep(2 * TICK_S)
            if not (self.prober.is_leader_fit() and await self._is_read_timely()):
                slow_s = self._now_s
            if self._engine.status().unreachable:  # there may be a fit successor
                fit_leader_s = leader_s = self._now_s
            if self.prober.is_leader_fit():
                fit_leader_s = self._now_s
            if self._group.leader_id() is not None:
                leader_s = self._now_s
        self._commit_problems = {}

    async def _is_read_timely(self) -> bool:
        try:
            await self._engine.read_barrier(timeout_ms=round(1000 * self._compute_commit_limit_s()))
        except ReadFailed:
            return False
        return True
