"""Feeds `callboard.core.fitness`, and tells the consensus engine whether this replica is eligible to lead.

One timer samples the event loop's lag. It is the clock of both the state machine and the port probes.
"""

import asyncio
from contextlib import suppress
from functools import lru_cache

from callboard.consensus.interface import Engine, Leadership, ReadFailed
from callboard.core.fitness import TICK_S, Condition, Fitness, LagSample, Observation, Problems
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

COMMIT_LIMIT_MIN_S = 0.75
EXPIRY_MARGIN_S = 60
"""A leader steps down this long before its certificate expires, while it can still connect to its successor."""
_read_certificate = lru_cache(maxsize=8)(read_certificate)


class FitnessMonitor:
    """Checks this replica's client port, commits, event loop and certificate."""

    def __init__(
        self,
        engine: Engine,
        group: GroupView,
        epochs: EpochManager,
        settings: ServerSettings,
        system: System,
        *,
        certificates: CertificateReloader | None,
    ) -> None:
        self.state = Fitness(epochs.commits)
        self.prober = PortProber(group, settings, system, certificates, lambda: self._eligible)
        self._engine = engine
        self._group = group
        self._epochs = epochs
        self._settings = settings
        self._clock = system.clock
        self._certificates = certificates
        self._wake = asyncio.Event()
        self._eligible = True
        self._is_read_timely = False

    def explain_not_ready(self) -> str | None:
        """Describe the problems that affect clients now, or return None."""
        texts = [text for each, text in self.state.problems.items() if each is not Condition.CERTIFICATE_EXPIRING]
        return f"unfit to lead: {'; '.join(texts)}" if texts else None

    def on_leadership(self, leadership: Leadership) -> None:
        """Record a step-down and reset commit tracking when this replica's role changes."""
        elected = leadership.leader == self._group.replica_id
        if elected != self.state.is_leader and not self._epochs.stopped:
            self.state.set_role(is_leader=elected)
            self._is_read_timely = False
            self._wake.set()
            if self.state.problems and not elected:
                log.warning("stepped down as leader", reason="; ".join(self.state.problems.values()))

    async def run(self) -> None:
        """Run the checks until cancelled."""
        state, interval_s = self.state, TICK_S
        read: asyncio.Task[None] | None = None
        async with asyncio.TaskGroup() as tasks:
            while True:
                sample = await self._sample_lag(interval_s)
                status, before = self._engine.status(), state.problems
                self.prober.advance(sample.running_s, status, tasks)
                state.commits.limit_s = self._compute_commit_limit_s()
                seen = Observation(
                    problems={**self._check_certificate(), **self._check_port()},
                    has_leader=self._group.leader_id() is not None,
                    is_leader_fit=self.prober.is_leader_fit(),
                    is_cut_off=bool(status.unreachable),
                    is_read_timely=self._is_read_timely,
                )
                state.observe(sample, seen)
                self._publish(before)
                if state.is_leader:
                    self._keep_timing_commits()
                elif state.needs_reads and seen.is_leader_fit and (read is None or read.done()):
                    read = tasks.create_task(self._time_read())
                # A leader without peers has no successor, so there is no hurry.
                interval_s = state.commits.limit_s if state.is_leader and not status.peers_connected else TICK_S

    async def _sample_lag(self, interval_s: float) -> LagSample:
        """Sleep for the interval or until a role change, which makes the lag negative."""
        loop = asyncio.get_running_loop()
        due_s, timer = loop.time() + interval_s, loop.call_later(interval_s, self._wake.set)
        try:
            await self._wake.wait()
        finally:
            timer.cancel()
        self._wake.clear()
        return LagSample(interval_s, loop.time() - due_s)

    def _publish(self, before: Problems) -> None:
        for condition, text in self.state.problems.items():
            if condition not in before:
                log.warning("this replica is unfit to lead", condition=condition.value, reason=text)
        if before and not self.state.problems:
            log.info("this replica is fit to lead again")
        if self.state.is_eligible != self._eligible:
            self._eligible = self.state.is_eligible
            self._engine.set_eligible(self._eligible)

    def _check_port(self) -> Problems:
        if not self.prober.unreachable:
            return {}
        address = resolve_own_address(self._settings, self._group.port) or self._group.port
        return {Condition.PORT_UNREACHABLE: f"no peer gets timely replies from its client port, {address}"}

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

    def _keep_timing_commits(self) -> None:
        if not self._engine.leadership().is_local:  # elected, but the engine accepts no proposals yet
            self.state.commits.start()
        if self.state.commits.missed and (epoch := self._epochs.current) is not None:
            epoch.quorum_checks.retest()  # otherwise one attempt would decide an idle leader's fitness

    async def _time_read(self) -> None:
        try:
            await self._engine.read_barrier(timeout_ms=round(1000 * self.state.commits.limit_s))
            self._is_read_timely = True
        except ReadFailed:
            self._is_read_timely = False
