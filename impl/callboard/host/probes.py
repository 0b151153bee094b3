"""Probes the host's state store, its event loop and the ports of two peers. Renewals carry the results to the leader.

The peers are the next two members in a ring, so each host sends and answers two pings a round in a cluster of
any size. The leader decides what follows (`callboard.core.hosts.auto_drain`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from callboard.core.hosts.auto_drain import select_peers
from callboard.core.hosts.leases import probe_period_ms
from callboard.core.hosts.messages import HealthReport
from callboard.core.state.slot_records import HostFault, describe_fault
from callboard.core.state.table_view import HostEntry
from callboard.host.common.logs import get_logger
from callboard.host.membership import Membership
from callboard.host.runtime.stalls import COMPUTING_SHARE, get_loop_stalls
from callboard.host.stores.base import StateStore
from callboard.host.stores.ping import ping_store
from callboard.port_probe import PortProbe
from callboard.system import System
from callboard.transport import Channel

log = get_logger(__name__)

CALM_PERIODS = (1.5, 2.0)
"""The range of probe periods between rounds while all probes pass."""
ALERT_ROUNDS = 8
"""After an anomaly, this many rounds run in quick succession, each sampling the event loop lag LAG_SAMPLES times."""
LAG_SAMPLES = 4
REDIAL_ROUNDS = 15
"""Rounds for which a connection is reused. A firewall may block only new connections."""
OVERLOAD_LAG = 0.1
STARVATION_LAG = 0.5
"""Event loop lag thresholds, in probe periods. Lag means overload if the process is using CPU, else starvation."""
OVERLOAD_ROUNDS = 3
"""How many rounds the overload flag stays set, since witnesses report the effects with a delay."""


class Prober:
    """Runs rounds of probes from `start` to `stop`.

    Args:
        dial: Replacements for the addresses of peers, as in `CallSettings`.
    """

    def __init__(
        self, *, membership: Membership, store: StateStore, ports: PortProbe, dial: Mapping[str, str], system: System
    ) -> None:
        self._membership = membership
        self._store = store
        self._ports = ports
        self._dial = dial
        self._system = system
        self._channels: dict[HostEntry, Channel] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._round: asyncio.Task[None] | None = None
        self._store_probe: asyncio.Task[bool] | None = None
        self._rounds = 0
        self._alert_until_round = self._overloaded_until_round = 0
        self._cpu_s = 0.0
        self._blocked_ms = 0
        self._drained_for = ""

    @property
    def _period_s(self) -> float:
        return probe_period_ms(self._membership.protocol.settings) / 1000

    def start(self) -> None:
        """Schedule the first round. The host must have joined."""
        self._schedule(self._period_s)

    async def stop(self) -> None:
        """Cancel all probes and close their connections. Idempotent."""
        if self._timer is not None:
            self._timer.cancel()
        tasks = [task for task in (self._round, self._store_probe) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._close_channels(keep=[])

    def _schedule(self, delay_s: float) -> None:
        self._cpu_s = self._system.cpu_s()
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._start_round, delay_s)

    def _start_round(self, delay_s: float) -> None:
        assert self._timer is not None
        self._rounds += 1
        self._round = asyncio.ensure_future(self._run_round(self._timer.when(), delay_s))

    async def _run_round(self, due_s: float, delay_s: float) -> None:
        loop, period_s = asyncio.get_running_loop(), self._period_s
        began_s = loop.time()
        peers = self._select_peers()
        lag_s, store_passes, passes = await asyncio.gather(
            self._measure_lag(began_s - due_s), self._probe_store(), asyncio.gather(*map(self._probe_port, peers))
        )
        is_overloaded = self._detect_overload(lag_s, loop.time() - due_s + delay_s)
        reached = [peer for peer, has_passed in zip(peers, passes, strict=True) if has_passed]
        faults = {
            HostFault.CPU: lag_s >= STARVATION_LAG * period_s and not is_overloaded,
            HostFault.STORE: not (is_overloaded if store_passes is None else store_passes),
        }
        report = HealthReport(
            faults=tuple(fault for fault, is_present in faults.items() if is_present),
            reached=tuple(peer.name for peer in reached),
            # A lagging witness cannot tell a peer's delay from its own: a TLS handshake takes several times the lag.
            unreached=tuple(peer.name for peer in peers if peer not in reached and lag_s < OVERLOAD_LAG * period_s),
            is_overloaded=is_overloaded,
        )
        self._membership.protocol.set_health(report)
        self._log_drain()
        await self._close_channels(keep=reached if self._rounds % REDIAL_ROUNDS else [])
        if report.faults or report.unreached or lag_s >= OVERLOAD_LAG * period_s:
            self._alert_until_round = self._rounds + ALERT_ROUNDS
        if self._rounds < self._alert_until_round:
            self._schedule(period_s / LAG_SAMPLES)
        else:  # with jitter, so that rounds do not keep missing a periodic fault
            self._schedule(period_s * self._system.random.uniform(*CALM_PERIODS))

    def _log_drain(self) -> None:
        protocol = self._membership.protocol
        before, self._drained_for = self._drained_for, protocol.drained_for
        if self._drained_for and not before:
            reason = describe_fault(self._drained_for)
            log.warning("this host is drained automatically", host=protocol.record.name, reason=reason)

    async def _measure_lag(self, lag_s: float) -> float:
        """Return the delay of the round's start or, while alert, the longest delay of several timers."""
        loop, step_s = asyncio.get_running_loop(), self._period_s / LAG_SAMPLES
        for _ in range(LAG_SAMPLES - 1 if self._rounds <= self._alert_until_round else 0):
            due_s = loop.time() + step_s
            await asyncio.sleep(step_s)
            lag_s = max(lag_s, loop.time() - due_s)
        return lag_s

    def _detect_overload(self, lag_s: float, elapsed_s: float) -> bool:
        """Return whether the application's own work has delayed the event loop lately."""
        computes = self._system.cpu_s() - self._cpu_s >= COMPUTING_SHARE * elapsed_s
        blocked_ms, self._blocked_ms = self._blocked_ms, get_loop_stalls().total_ms["turn"]
        if (computes and lag_s >= OVERLOAD_LAG * self._period_s) or self._blocked_ms > blocked_ms:
            self._overloaded_until_round = self._rounds + OVERLOAD_ROUNDS
        return self._rounds < self._overloaded_until_round

    async def _probe_store(self) -> bool | None:
        """Return whether the store ping passed, or None if it is still pending. Only one runs at a time."""
        former = self._store_probe
        if former is not None and not former.done():
            return None
        self._store_probe = asyncio.ensure_future(self._ping_store())
        await asyncio.wait((self._store_probe,), timeout=self._period_s)
        return self._store_probe.result() if self._store_probe.done() else None

    async def _ping_store(self) -> bool:
        try:
            await ping_store(self._store, self._ports.namespace)
        except Exception:  # noqa: BLE001  # a custom store may raise anything; other accesses log the cause
            return False
        return True

    def _select_peers(self) -> list[HostEntry]:
        protocol = self._membership.protocol
        return [] if protocol.view is None else select_peers(protocol.view.hosts, protocol.incarnation)

    async def _probe_port(self, peer: HostEntry) -> bool:
        # Callers allow one period for the two round trips that open a stream. An open connection needs only one.
        timeout_ms = round(1000 * self._period_s / (2 if peer in self._channels else 1))
        if peer not in self._channels:
            self._channels[peer] = self._ports.dial(peer.name, self._dial.get(peer.address, peer.address))
        return await self._ports.ping(self._channels[peer], self._membership.cluster_id, peer.name, timeout_ms)

    async def _close_channels(self, keep: list[HostEntry]) -> None:
        for peer, channel in list(self._channels.items()):
            if peer not in keep:
                await channel.close()
                self._channels.pop(peer, None)
