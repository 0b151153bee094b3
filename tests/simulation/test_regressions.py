"""Regression tests for product and simulator bugs that the simulator found.

Each plan is written out, because a new kind of fault changes the plan that a seed draws.
"""

import pytest
from attrs import evolve

from callboard.consensus.pysyncobj_engine.options import CoreSettings
from callboard.core.state.versions import Policy
from callboard.testing.shared_log import LogTimes
from harness.checkers.history import History, Note
from harness.checkers.verdict import Verdict
from harness.simulation.checkers.history import check_fences
from harness.simulation.plan import LONG_TIMEOUTS, SLOPPY_CLOCKS, Plan, PlannedFault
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
    without_disk = (
        PlannedFault(1885, "cut_peers", 221, 36746, 7349),
        PlannedFault(2648, "replace_disk", 786, 8988, 494),
    )
    stopped = (PlannedFault(6877, "break_disk", 872, 18324, 1818), PlannedFault(7413, "stop_replica", 902, 25020, 430))
    assert_no_violation(evolve(SMALL, seed=1367, embedded=engine, duration_ms=8000, faults=(*without_disk, *stopped)))


@pytest.mark.slow
def test_no_host_is_removed_for_waiting_at_a_lost_replica() -> None:
    """A host must give up on an unresponsive replica before the failure timeout expires."""
    plan = Plan(
        seed=1048,
        faults=(
            PlannedFault(8292, "cut_host", 535, 51461, 3141),
            PlannedFault(8667, "lose_replica", 159, 50050, 0),
            PlannedFault(8836, "freeze_replica", 345, 32770, 5972),
            PlannedFault(9547, "power_replica", 77, 37108, 2170),
            PlannedFault(10387, "die_writing", 286, 59615, 2204),
            PlannedFault(12906, "isolate_replica", 472, 51563, 3070),
            PlannedFault(13117, "power_replica", 686, 7163, 977),
            PlannedFault(13404, "slow_store", 315, 65467, 4752),
        ),
        duration_ms=16000,
        policy=Policy.EVENTUAL,
        hosts=5,
        handoff=SLOPPY_CLOCKS,
        clock_error_ppm=100000,
        log=LogTimes(snapshot_entries=60),
        embedded=CoreSettings(
            election_min_ms=400,
            election_max_ms=800,
            heartbeat_ms=100,
            fallback_ms=1000,
            batch_bytes=5000,
            snapshot_entries=12,
            keep_entries=0,
        ),
        callers=2,
        actors=3,
        long_percent=40,
        long_ms=1350,
        resist_percent=30,
        delay_ms=2,
        cancel_percent=1,
    )
    lines: list[str] = []
    result = run_plan(plan, say=lines.append)
    assert not result.violated, result.text
    after_faults = "\n".join(lines).partition(" healed ")[2]
    assert "stopped renewing its lease" not in after_faults


@pytest.mark.slow
def test_callers_drop_streams_after_cluster_reset() -> None:
    """The cluster is reset, and two hosts receive each other's former incarnation numbers."""
    plan = Plan(
        seed=3501,
        faults=(
            PlannedFault(5232, "reuse_address", 372, 56919, 5315),
            PlannedFault(5697, "restore_backup", 171, 57180, 2774),
            PlannedFault(5801, "reset_all", 220, 12481, 0),
            PlannedFault(5933, "ring", 242, 27175, 4258),
            PlannedFault(6058, "replace_host", 950, 52109, 4836),
            PlannedFault(6067, "restore_backup", 947, 44853, 638),
            PlannedFault(6163, "join", 196, 11737, 0),
        ),
        duration_ms=16000,
        policy=Policy.EVENTUAL,
        hosts=2,
        handoff=evolve(LONG_TIMEOUTS, max_isolation_ms=3000),
        clock_error_ppm=20000,
        log=LogTimes(replies_lost_percent=0, snapshot_entries=60),
        callers=2,
        actors=20,
        long_ms=1350,
        resist_percent=5,
        delay_ms=20,
        cancel_percent=1,
    )
    assert_no_violation(plan)


@pytest.mark.slow
def test_store_takeover_is_safe_while_the_only_host_is_cordoned() -> None:
    # The only host is cordoned during the takeover, so slots have no owner or fencing token yet.
    cordoned, lost = PlannedFault(300, "mark", 0, 0, 3500), PlannedFault(400, "lose_store", 0, 0, 500)
    assert_no_violation(evolve(SMALL, hosts=1, duration_ms=4000, faults=(cordoned, lost)))


def test_late_write_is_valid_until_new_owner_reads() -> None:
    """The checker must allow a former owner's write as long as the store has not seen the newer fencing token."""
    of_actor = {"actor": "Notebook/4", "host": "h", "incarnation": 2, "fence": 4}
    # A turn can occur without a read if the new owner's `on_activate` fails before loading state.
    turn = Note("turn", 0, {**of_actor, "begun_ns": 0, "ended_ns": 0})
    read = Note("store", 0, {**of_actor, "accepted": True})
    late = Note("store", 10**9, {**of_actor, "fence": 2, "accepted": True})
    for notes, verdict in (((turn, late), Verdict.VALID), ((turn, read, late), Verdict.INVALID)):
        assert check_fences(History((), notes=notes)).verdict is verdict
