"""Seeded bugs in replica failover, deregistration and failure detection."""

import asyncio

import pytest

from callboard.core.hosts import connection
from callboard.core.hosts.connection import Connection, Probe
from callboard.core.hosts.known_hosts import Liveness
from callboard.core.hosts.leases import NEVER_MS
from callboard.server.host_service import HostService
from callboard.server.hosts.admission import QuorumProbes
from harness.seeded_bugs.registry import Bug, Registrar, Scope

BUGS: list[Bug] = []
bug = Registrar(BUGS)


@bug("Convergence")
def host_stays_on_frozen_replica(patched: pytest.MonkeyPatch) -> None:
    """A host waits forever for an unresponsive replica whose stream stays open."""
    patched.setattr(Connection, "_reply_deadline_ms", lambda _self, _stream: NEVER_MS)


@bug("Convergence")
def host_stall_times_out_replica(patched: pytest.MonkeyPatch) -> None:
    """A stalled host times out its replica, although the reply is waiting to be read."""
    patched.setattr(connection, "was_stalled", lambda _due_ms, _now_ms: False)


@bug("Convergence")
def deregistration_is_sent_once(patched: pytest.MonkeyPatch) -> None:
    """A host does not retry a lost deregistration, so its slots wait for lease expiry."""
    patched.setattr(Connection, "_deregister", lambda _self, _stream, _now_ms: None)


@bug("Convergence", needs=Scope.CLUSTER)
def late_hosts_do_not_probe(patched: pytest.MonkeyPatch) -> None:
    """A host does not probe other replicas when a renewal reply is late."""
    patched.setattr(connection, "Probe", lambda number, _addresses: Probe(number, ()))


@bug("Convergence", needs=Scope.CLUSTER)
def waiting_streams_are_not_woken(patched: pytest.MonkeyPatch) -> None:
    """A host stream that waits for a leader misses the election, and so do the probes."""
    patched.setattr(HostService, "_wait_for_route", lambda _self, _reason: asyncio.Event().wait())
    patched.setattr(QuorumProbes, "_confirm", lambda _self: asyncio.sleep(0))


@bug("Convergence", needs=Scope.CLUSTER)
def stalls_reset_failure_timeout(patched: pytest.MonkeyPatch) -> None:
    """Each stall of the leader restarts the failure timeout of a dead host."""
    patched.setattr(Liveness, "_find_silent_despite_stalls", lambda _self: [])


@bug("Convergence", needs=Scope.CLUSTER)
def blackouts_evict_all_hosts(patched: pytest.MonkeyPatch) -> None:
    """The leader removes every host when all of them are silent for a while."""
    patched.setattr(Liveness, "_is_blackout", lambda _self, _now_ms: False)
