"""Regression tests for product and simulator bugs that the simulator found."""

from __future__ import annotations

import pytest
from attrs import evolve

from callboard.consensus.pysyncobj_engine.options import CoreSettings
from harness.checkers.history import History, Note
from harness.checkers.verdict import Verdict
from harness.simulation.checkers import run_checkers
from harness.simulation.plan import Fault, Plan, draw
from harness.simulation.run import run_plan
from tests.support.plans import SMALL

pytestmark = pytest.mark.simulated


def holds(plan: Plan) -> None:
    result = run_plan(plan)
    assert not result.violated, f"{result.violated}: {result.text}"


@pytest.mark.slow
def test_a_replica_that_could_not_read_its_disk_is_started_again() -> None:
    """The simulator did not do what a service manager does, and the replica with the newest log was missing."""
    engine = CoreSettings(election_min_ms=400, election_max_ms=800, heartbeat_ms=100, fallback_ms=1000)
    without_disk = (Fault(1885, "cut_peers", 221, 36746, 7349), Fault(2648, "replace_disk", 786, 8988, 494))
    stopped = (Fault(6877, "break_disk", 872, 18324, 1818), Fault(7413, "stop_replica", 902, 25020, 430))
    holds(evolve(SMALL, seed=1367, embedded=engine, duration_ms=8000, faults=(*without_disk, *stopped)))


@pytest.mark.slow
def test_no_host_is_removed_for_waiting_at_a_lost_replica() -> None:
    """After the last fault, a host used to wait at a lost replica for longer than the failure timeout."""
    lines: list[str] = []
    result = run_plan(draw(1048, embedded=True), say=lines.append)
    assert not result.violated, result.text
    after_faults = "\n".join(lines).partition(" healed ")[2]
    assert "stopped renewing its lease" not in after_faults


@pytest.mark.slow
def test_a_namespace_starts_over_with_a_host_that_may_own_nothing() -> None:
    """An operator gives the store back while the only host is cordoned. Its slots have no owner, and no fence yet."""
    cordoned, lost = Fault(300, "mark", 0, 0, 3500), Fault(400, "lose_store", 0, 0, 500)
    holds(evolve(SMALL, hosts=1, duration_ms=4000, faults=(cordoned, lost)))


def test_a_write_is_late_and_the_new_owner_has_not_read_the_state() -> None:
    """The new owner's `on_activate` failed before it asked the store, which knows nothing of the newer fence."""
    of_actor = {"actor": "Notebook/4", "host": "h", "incarnation": 2, "fence": 4}
    turn = Note("turn", 0, {**of_actor, "begun_ns": 0, "ended_ns": 0})
    read = Note("store", 0, {**of_actor, "accepted": True})
    late = Note("store", 10**9, {**of_actor, "fence": 2, "accepted": True})
    for notes, verdict in (((turn, late), Verdict.VALID), ((turn, read, late), Verdict.INVALID)):
        assert dict(run_checkers(History((), notes=notes), SMALL))["FenceMonotonic"].verdict is verdict
