"""Bugs in the handling of a process's disk and log, and of a cluster's lifetime."""

import pytest
from attrs import evolve

from callboard.consensus.pysyncobj_engine import engine
from callboard.core.hosts.store_copies import CopyDetector
from callboard.core.state import deleted_namespaces, slot_membership
from callboard.core.state.records import ReplicatedState
from callboard.core.state.slot_records import HighWaterMark
from callboard.host.common.pacing import Pace
from callboard.host.stores.postgres_sessions import Session
from callboard.server.admin import restore
from callboard.server.leader import epoch
from callboard.server.metrics import Metrics
from callboard.util import stderr
from harness.seeded_bugs.registry import Bug, Registrar, Scope

BUGS: list[Bug] = []
bug = Registrar(BUGS)


@bug(origin="etcd #22326: a full log pipe freezes the server", needs=Scope.PROCESSES)
def log_is_not_queued(patched: pytest.MonkeyPatch) -> None:
    """The event loop writes to standard error itself."""
    patched.setattr(stderr, "_ensure_writer", lambda: None)


@bug(needs=Scope.PROCESSES)
def stalled_disk_blocks_the_loop(patched: pytest.MonkeyPatch) -> None:
    """A replica waits for a hung sync without a limit, so it can neither report the stall nor stop."""
    patched.setattr(engine, "DISK_STALL_S", None)


@bug(origin="Temporal #6100: the pool stays on a read-only database", needs=Scope.PROCESSES)
def pool_stays_on_former_primary(patched: pytest.MonkeyPatch) -> None:
    """Connections to a PostgreSQL server that has become read-only return to the pool."""
    patched.setattr(Session, "is_read_only", lambda _self: False)


@bug()
def pacing_never_corrects(patched: pytest.MonkeyPatch) -> None:
    """After a few expensive runs of a method, an idle host keeps spacing out its cheap calls."""
    patched.setattr(Pace, "correct", lambda _self: None)


@bug()
def pacing_forgets_during_a_stall(patched: pytest.MonkeyPatch) -> None:
    """While a dependency hangs, an overloaded host takes its idle CPU for spare capacity and starts its backlog."""
    patched.setattr(Pace, "may_be_stalled", lambda _self, _since_ms: False)


@bug()
def any_two_locations_are_copies(patched: pytest.MonkeyPatch) -> None:
    """The leader reports copies of a store without waiting out a restart of its database."""
    find = CopyDetector._find_overlapping
    patched.setattr(CopyDetector, "_find_overlapping", lambda self, last_ms, **_: find(self, last_ms, 0))


@bug("FenceMonotonic")
def deleted_namespace_reuses_tokens(patched: pytest.MonkeyPatch) -> None:
    """A deleted namespace is forgotten without raising the shared minimum fencing token."""

    def record_deletion(state: ReplicatedState, name: str, mark: HighWaterMark) -> ReplicatedState:
        state = deleted_namespaces.record_deletion(state, name, mark)
        return evolve(state, deleted_floor=evolve(state.deleted_floor, fence=0))

    patched.setattr(slot_membership, "record_deletion", record_deletion)


@bug("NothingLeft")
def metrics_outlive_their_namespace(patched: pytest.MonkeyPatch) -> None:
    """A replica keeps the series of deleted namespaces."""
    patched.setattr(Metrics, "remove_namespace", lambda _self, _name: None)


@bug("GenerationExact", "FenceMonotonic")
def generation_used_twice(patched: pytest.MonkeyPatch) -> None:
    """A new cluster serves before the clock has passed its generation, so its successor can take the same one."""
    for module in (restore, epoch):
        patched.setattr(module, "generation_remaining_ms", lambda _wall_ms: 0)
