"""Regression tests for product and simulator bugs that the simulator found."""

from __future__ import annotations

import pytest
from attrs import evolve

from callboard.consensus.pysyncobj_engine.options import CoreSettings
from harness.checkers.history import History, Note
from harness.checkers.verdict import Verdict
from harness.simulation.checkers.history import run_checkers
from harness.simulation.plan import Fault, Plan, draw
from harness.simulation.run import run_plan
from tests.support.plans import SMALL

pytestmark = pytest.mark.simulated


def assert_no_violation(plan: Plan) -> None:
    result = run_plan(plan)
    assert not result.violated, f"{result.violated}: {result.text}"


@pytest.mark.slow
def test_replica_restarts_after_disk_read_error() -> None:
    """The simulator must restart a failed replica, as a service manager would, because it may have the newest log."""
    engine = CoreSettings(election_min_ms=400, election_max_ms=800, heartbeat_ms=100, fallback_ms=1000)
    without_disk = (Fault(1885, "cut_peers", 221, 36746, 7349), Fault(2648, "replace_disk", 786, 8988, 494))
    stopped = (Fault(6877, "break_disk", 872, 18324, 1818), Fault(7413, "stop_replica", 902, 25020, 430))
    assert_no_violation(evolve(SMALL, seed=1367, embedded=engine, duration_ms=8000, faults=(*without_disk, *stopped)))


@pytest.mark.slow
def test_no_host_is_removed_for_waiting_at_a_lost_replica() -> None:
    """A host must give up on an unresponsive replica before the failure timeout expires."""
    lines: list[str] = []
    result = run_plan(draw(1048, embedded=True), say=lines.append)
    assert not result.violated, result.text
    after_faults = "\n".join(lines).partition(" healed ")[2]
    assert "stopped renewing its lease" not in after_faults


@pytest.mark.slow
def test_store_takeover_is_safe_while_the_only_host_is_cordoned() -> None:
    # The only host is cordoned during the takeover, so slots have no owner or fencing token yet.
    cordoned, lost = Fault(300, "mark", 0, 0, 3500), Fault(400, "lose_store", 0, 0, 500)
    assert_no_violation(evolve(SMALL, hosts=1, duration_ms=4000, faults=(cordoned, lost)))


def test_late_write_is_valid_until_new_owner_reads() -> None:
    """The checker must allow a former owner's write as long as the store has not seen the newer fencing token."""
    of_actor = {"actor": "Notebook/4", "host": "h", "incarnation": 2, "fence": 4}
    # A turn can occur without a read if the new owner's `on_activate` fails before loading state.
    turn = Note("turn", 0, {**of_actor, "begun_ns": 0, "ended_ns": 0})
    read = Note("store", 0, {**of_actor, "accepted": True})
    late = Note("store", 10**9, {**of_actor, "fence": 2, "accepted": True})
    for notes, verdict in (((turn, late), Verdict.VALID), ((turn, read, late), Verdict.INVALID)):
        assert dict(run_checkers(History((), notes=notes), SMALL))["FenceMonotonic"].verdict is verdict
