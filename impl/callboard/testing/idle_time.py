"""Fast-forwards an idle test cluster, so that simulating days does not require millions of lease renewals.

When only actor, reminder and test timers are pending, the clock jumps to the next one. The jump is hidden from replicas
and from each host's placement protocol, so leases do not age. Everything else sees the full duration. Nothing is
skipped during a fault or while the cluster is changing.
"""
# ruff: noqa: SLF001 - this module has to know the timers of hosts and routers

from __future__ import annotations

import asyncio
import math
from typing import Any, Protocol, cast

from attrs import define, evolve

from callboard.core.hosts.connection import Connection, ConnectionEffect, ConnectionEvent
from callboard.core.hosts.host_events import CancelTurns, HeldGrant
from callboard.host.driver import HostRunner
from callboard.host.host import Host
from callboard.host.router import Router
from callboard.host.runtime.reminders.queue import ReminderQueue
from callboard.server.replica import Replica
from callboard.testing.shared_log import SharedLog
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
    log: SharedLog
    _router: Router

    def settled(self) -> bool: ...
    def _find_leader(self) -> str | None: ...
    def _get_namespace(self) -> object: ...
    def _is_reachable(self, sender: str, receiver: str) -> bool: ...


async def skip_quiet_time(cluster: _Cluster, failure_timeout_ms: int) -> None:
    """Skip the cluster's idle periods until cancelled."""
    while True:
        before = _capture_state(cluster)
        await advance(max(QUIET_MS_MIN, 2 * failure_timeout_ms) + OUT_OF_STEP_MS)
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
    hosts = {cluster.processes[name]: host for name, host in cluster.hosts.items()}
    replicas = [cluster.processes[name] for name in cluster.replicas]
    timed: list[object] = [cluster.log, cluster._router._watch._timeout]
    timed += [host._membership.runner._timer for host in hosts.values()]
    timed += [host._membership.runner for host in hosts.values()]  # each polls the owner of its store
    timed += [host._prober for host in hosts.values()]
    # asyncpg drops idle connections and statements after five minutes. If that counted as a timer of the test, the
    # cluster would run for QUIET_MS_MIN after each use of a PostgresStore.
    owners = (getattr(timer.callback, "__self__", None) for _, _, timer in loop._timers)
    timed += [each for each in owners if type(each).__module__ in {"asyncpg.connection", "asyncpg.pool"}]
    for process, host in hosts.items():
        process.call(_wait_for_reminder, host._runtime.reminders._queue)
    left_s, next_process = loop.find_next_timer(replicas, timed)
    skipped_s = 0 if left_s == math.inf else int(max(0, left_s if next_process in hosts else left_s - settling_s))
    if skipped_s:
        loop.skip(skipped_s, replicas, timed)
    for process, host in hosts.items():
        process.call(host._runtime.reminders._queue._arm)
        if skipped_s:
            _hide_skipped_time(host._membership.runner, 1000 * skipped_s)
    return left_s - skipped_s if next_process in hosts else None


def _wait_for_reminder(queue: ReminderQueue) -> None:
    """Set the timer directly to the next reminder, bypassing the periodic checks for wall clock jumps."""
    if queue._timer is not None and queue._heap:
        queue._timer.cancel()
        delay_ms = queue._heap[0][0] - queue._clock.wall_ms()
        queue._timer = asyncio.get_running_loop().call_later(delay_ms / 1000, queue._on_timer)


def _capture_state(cluster: _Cluster) -> object:
    """Return a value that stays equal while the cluster is idle, or None during a fault."""
    processes: list[Process] = list(cluster.processes.values())
    if any(each.clock_rate != 1 or each.processor is not None for each in processes) or cluster._find_leader() is None:
        return None
    for name in cluster.processes:
        if not all(
            cluster._is_reachable(name, each) and cluster._is_reachable(each, name) for each in cluster.replicas
        ):
            return None
    for host in cluster.hosts.values():
        protocol = host._membership.runner.protocol
        if protocol.drained_for and not protocol.health.faults:  # the readmission delay must elapse on the leader
            return None
    epochs = (each.leader_epoch for each in cluster.replicas.values() if each.leader_epoch is not None)
    if any(runner.balancer.is_waiting for epoch in epochs for runner in epoch.leader_runners.values()):
        return None  # that wait must elapse on the leader too
    return processes, list(cluster.hosts.values()), cluster._find_leader(), cluster._get_namespace()


def _hide_skipped_time(runner: HostRunner, skipped_ms: int) -> None:
    """Hide skipped time from the host protocol. The runner's timer must already have been postponed."""
    connection: Any = runner.connection
    if not isinstance(connection, _LateConnection):
        connection = _LateConnection(connection)
        runner.connection = cast("Connection", connection)
    connection.late_ms += skipped_ms
    runner._timer.due_ms += skipped_ms


@define
class _LateConnection:
    """A `Connection` whose clock is `late_ms` behind that of its host."""

    own: Connection
    late_ms: int = 0

    def handle(self, event: ConnectionEvent, now_ms: int) -> list[ConnectionEffect]:
        return [
            evolve(each, lease_expires_at_ms=each.lease_expires_at_ms + self.late_ms)
            if isinstance(each, CancelTurns)
            else each
            for each in self.own.handle(event, now_ms - self.late_ms)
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

    of: _LateConnection

    def admit(self, actor_type: str, slot: int, now_ms: int, actor_id: str | None = None) -> object:
        return self.of.own.host.admit(actor_type, slot, now_ms - self.of.late_ms, actor_id)

    def admits_within(self, grant: HeldGrant, now_ms: int) -> bool:
        return self.of.own.host.admits_within(grant, now_ms - self.of.late_ms)

    def passes_lease_check(self, grant: HeldGrant, now_ms: int) -> bool:
        return self.of.own.host.passes_lease_check(grant, now_ms - self.of.late_ms)

    def lease_remaining_ms(self, now_ms: int) -> int | None:
        return self.of.own.host.lease_remaining_ms(now_ms - self.of.late_ms)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.of.own.host, name)
