"""Seeded bugs in clients and routers."""

from typing import Any

import pytest
from attrs import evolve

from callboard.core.hosts.replicas import ReplicaAddresses
from callboard.core.hosts.tables import TableDelta, patch
from callboard.core.state.table_view import empty_view
from callboard.host.client.invoker import Invoker
from callboard.host.common.errors import NotServedError, OutcomeUnknownError
from callboard.host.common.invocation import Invocation
from callboard.host.membership import Membership
from callboard.host.router import TableWatch
from callboard.host.service import ActorService
from callboard.transport import tunnels
from harness.seeded_bugs.registry import Bug, Registrar, Scope

BUGS: list[Bug] = []
bug = Registrar(BUGS)


@bug("DefiniteOrUnknown")
def unknown_outcomes_retried(patched: pytest.MonkeyPatch) -> None:
    """A client retries a call that may have run."""
    original = Invoker._attempt

    async def attempt(self: Invoker, owner: Any, call: Invocation) -> bytes:
        try:
            return await original(self, owner, call)
        except OutcomeUnknownError as error:
            raise NotServedError(str(error)) from None

    patched.setattr(Invoker, "_attempt", attempt)


@bug(needs=Scope.CLUSTER)
def retries_do_not_back_off(patched: pytest.MonkeyPatch) -> None:
    """A client retries every 20 ms without backoff, which shows only in the number of retries."""
    original = Invoker.__init__

    def init(self: Invoker, *arguments: Any, **named: Any) -> None:
        original(self, *arguments, **named)
        self.settings = evolve(self.settings, pause_max_ms=self.settings.pause_ms)

    patched.setattr(Invoker, "__init__", init)


@bug("Convergence", needs=Scope.CLUSTER)
def removed_hosts_keep_their_table(patched: pytest.MonkeyPatch) -> None:
    """A removed host's client keeps routing by its last table."""
    patched.setattr(Membership, "_is_member", lambda self: True)


@bug("TableMonotonic", origin="etcd #15271: a watcher travels back in time")
def router_accepts_older_table(patched: pytest.MonkeyPatch) -> None:
    """A router accepts an older table from a lagging replica."""

    def install(self: TableWatch, delta: TableDelta) -> None:
        empty = empty_view(delta.slot_bits)
        self.view = patch(empty if delta.is_snapshot or self.view is None else self.view, delta)
        self._changes.notify()
        self._installed(self.view, self._leave_ms)

    patched.setattr(TableWatch, "_install", install)


@bug("Convergence", origin="Dapr #10369: a host keeps using a stale table")
def routers_keep_their_first_table(patched: pytest.MonkeyPatch) -> None:
    """A router ignores table updates."""
    original = TableWatch._install

    def install(self: TableWatch, delta: TableDelta) -> None:
        if self.view is None:
            original(self, delta)

    patched.setattr(TableWatch, "_install", install)


@bug()
def tls_verifies_address_only(patched: pytest.MonkeyPatch) -> None:
    """Clients verify a certificate against the server's address instead of its identity."""
    patched.setattr(tunnels, "check", lambda _identity, _expected: None)


@bug("CallsStayInCluster", needs=Scope.CLUSTER)
def hosts_serve_any_cluster(patched: pytest.MonkeyPatch) -> None:
    """A host accepts calls meant for another cluster's host with the same name and address."""
    patched.setattr(ActorService, "_find_cluster_mismatch", lambda *_: None)


@bug("CallsStayInCluster", needs=Scope.CLUSTER)
def any_replica_replaces_the_cluster(patched: pytest.MonkeyPatch) -> None:
    """Hosts and routers adopt the first foreign cluster that responds."""

    def record_cluster(self: ReplicaAddresses, _address: str, cluster_id: str) -> bool:
        before, self.cluster_id = self.cluster_id, cluster_id
        return before not in {"", cluster_id}

    patched.setattr(ReplicaAddresses, "record_cluster", record_cluster)
