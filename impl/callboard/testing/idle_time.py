"""Fast-forwards an idle test cluster, so that simulating days does not require millions of lease renewals.

When only actor, reminder and test timers are pending, the clock jumps to the next one. The jump is hidden from replicas
and from each host's placement protocol, so leases do not age. Everything else sees the full duration. Nothing is
skipped during a fault or while the cluster is changing.

Day-long leases would avoid the renewals too, but change what happens after a fault.
"""
# ruff: noqa: SLF001 - this module is a part of `ActorTestCluster`, and uses `Host._internals`

import math
from typing import Any, Protocol, cast

from attrs import define, evolve

from callboard.core.hosts.connection import Connection, ConnectionEffect, ConnectionEvent
from callboard.core.hosts.host_events import CancelTurns, HeldGrant
from callboard.host.host import Host
from callboard.host.router import Router
from callboard.placement.driver import HostRunner
from callboard.server.replica import Replica
from callboard.testing.simulated_cluster import SimulatedCluster
from callboard.testing.virtual_time import Process, advance, get_virtual_loop

QUIET_MS_MIN = 60_000
"""A cluster is idle once it has been unchanged for this long, and for at least two failure timeouts."""
OUT_OF_STEP_MS = 377
"""Offset that keeps skip attempts out of phase with periodic messages, which block a skip while in flight."""


class _Cluster(Protocol):
    """The parts of `ActorTestCluster` that show whether it is idle."""

    hosts: dict[str, Host]
    replicas: dict[str, Replica]
    processes: dict[str, Process]
    _router: Router

    @property
    def _simulated(self) -> SimulatedCluster: ...
    def settled(self) -> bool: ...
    def _get_namespace(self) -> object: ...


async def skip_quiet_time(cluster: _Cluster) -> None:
    """Skip the cluster's idle periods until cancelled."""
    failure_timeout_ms = cluster._simulated.host_service.handoff.failure_timeout_ms
    while True:
        await advance(OUT_OF_STEP_MS)  # first, so that the log can record the handoffs that have just ended
        before = _capture_state(cluster)
        await advance(max(QUIET_MS_MIN, 2 * failure_timeout_ms))
        if before is None or not cluster.settled():
            continue
        while (
            _capture_state(cluster) == before and (left_s := _skip(cluster, 2 * failure_timeout_ms / 1000)) is not None
        ):
            await advance(1000 * left_s)


def _skip(cluster: _Cluster, settling_s: float) -> float | None:
    """Skip ahead by whole seconds toward the next timer.

    Unless the timer belongs to a host, stop `settling_s` early so that replicas finish pending work before the test
    resumes.

    Returns:
        The seconds remaining until the timer if it belongs to a host, otherwise None.
    """
    loop = get_virtual_loop("a test cluster")
    hosts = {cluster.processes[name]: host._internals for name, host in cluster.hosts.items()}
    replicas = [cluster.processes[name] for name in cluster.replicas]
    timed: list[object] = [cluster._simulated.log, cluster._router._watch.timeout]
    for host in hosts.values():
        timed += host.list_periodic_parts()
    # asyncpg drops idle connections and statements after five minutes. If that counted as a timer of the test, the
    # cluster would run for QUIET_MS_MIN after each use of a PostgresStore.
    owners = (getattr(timer.callback, "__self__", None) for _, _, timer in loop._timers)
    timed += [owner for owner in owners if type(owner).__module__ in {"asyncpg.connection", "asyncpg.pool"}]
    for process, host in hosts.items():
        process.call(host.reminder_queue.suspend_clock_checks)
    left_s, next_process = loop.find_next_timer(replicas, timed)
    skipped_s = 0 if left_s == math.inf else int(max(0, left_s if next_process in hosts else left_s - settling_s))
    if skipped_s:
        loop.skip(skipped_s, replicas, timed)
    for process, host in hosts.items():
        process.call(host.reminder_queue.resume_clock_checks)
        if skipped_s:
            _hide_skipped_time(host.runner, 1000 * skipped_s)
    return left_s - skipped_s if next_process in hosts else None


def _capture_state(cluster: _Cluster) -> object:
    """Return a value that stays equal while the cluster is idle, or None during a fault."""
    simulated, processes = cluster._simulated, list(cluster.processes.values())
    if any(process.clock_rate != 1 or process.processor is not None for process in processes):
        return None
    if simulated.leader() is None or any(faults.are_active for faults in simulated.store_faults.values()):
        return None
    for name in cluster.processes:
        for replica_name in cluster.replicas:
            if not (simulated.reachable(name, replica_name) and simulated.reachable(replica_name, name)):
                return None
    if any(host._internals.awaits_readmission for host in cluster.hosts.values()):
        return None  # the readmission delay must elapse on the leader
    epochs = (replica.leader_epoch for replica in cluster.replicas.values() if replica.leader_epoch is not None)
    if any(runner.balancer.is_waiting for epoch in epochs for runner in epoch.leader_runners.values()):
        return None  # that wait must elapse on the leader too
    return processes, list(cluster.hosts.values()), simulated.leader(), cluster._get_namespace()


def _hide_skipped_time(runner: HostRunner, skipped_ms: int) -> None:
    """Hide skipped time from the host protocol. The runner's timer must already have been postponed."""
    connection: Any = runner.connection
    if not isinstance(connection, _LateConnection):
        connection = _LateConnection(connection)
        runner.connection = cast("Connection", connection)
    connection.late_ms += skipped_ms
    runner.timer.due_ms += skipped_ms


@define
class _LateConnection:
    """A `Connection` whose clock is `late_ms` behind that of its host."""

    own: Connection
    late_ms: int = 0

    def handle(self, event: ConnectionEvent, now_ms: int) -> list[ConnectionEffect]:
        return [
            evolve(effect, lease_expires_at_ms=effect.lease_expires_at_ms + self.late_ms)
            if isinstance(effect, CancelTurns)
            else effect
            for effect in self.own.handle(event, now_ms - self.late_ms)
        ]

    def next_deadline_ms(self) -> int | None:
        deadline_ms = self.own.next_deadline_ms()
        return None if deadline_ms is None else deadline_ms + self.late_ms

    @property
    def host(self) -> _LateProtocol:
        return _LateProtocol(self)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.own, name)


@define
class _LateProtocol:
    """Wraps a `HostProtocol`, subtracting the skipped time from each `now_ms` argument."""

    connection: _LateConnection

    def admit(self, actor_type: str, slot: int, now_ms: int, actor_id: str | None = None) -> object:
        return self.connection.own.host.admit(actor_type, slot, now_ms - self.connection.late_ms, actor_id)

    def admits_within(self, grant: HeldGrant, now_ms: int) -> bool:
        return self.connection.own.host.admits_within(grant, now_ms - self.connection.late_ms)

    def passes_lease_check(self, grant: HeldGrant, now_ms: int) -> bool:
        return self.connection.own.host.passes_lease_check(grant, now_ms - self.connection.late_ms)

    def lease_remaining_ms(self, now_ms: int) -> int | None:
        return self.connection.own.host.lease_remaining_ms(now_ms - self.connection.late_ms)

    @property
    def has_application_fault(self) -> bool:
        return self.connection.own.host.has_application_fault

    @has_application_fault.setter
    def has_application_fault(self, value: bool) -> None:
        self.connection.own.host.has_application_fault = value

    def __getattr__(self, name: str) -> Any:
        return getattr(self.connection.own.host, name)
