"""Tests that the cluster simulator is deterministic, and that all properties hold for a sample of seeds."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from attrs import evolve

from callboard.host import OwnedKey
from callboard.testing.shared_log import LogTimes
from harness.seeded_bugs import BUGS, inject_bug
from harness.simulation.campaign import run_seed
from harness.simulation.environment.hosts import HostProcess
from harness.simulation.environment.perturbations import Perturbation
from harness.simulation.environment.world import World
from harness.simulation.monitors.retries import Waste
from harness.simulation.plan import KINDS, PLANNED, SIDECAR_KINDS, Plan, PlannedFault, QuietKind, draw
from harness.simulation.run import run_plan
from harness.simulation.shrink import shrink
from harness.simulation.workloads import owned_keys
from tests.support.plans import SEEDS_MAX, SMALL

pytestmark = pytest.mark.simulated

ROOT = Path(__file__).resolve().parents[2]
ALL_KINDS = sorted({**KINDS, **PLANNED, **SIDECAR_KINDS})
RUNS = 8
"""The number of runs over which the fault kinds are divided."""


@pytest.mark.slow
@pytest.mark.parametrize("seed", [4, 5, 10, 15])
def test_simulated_run_violates_no_property(seed: int) -> None:
    # Seeds 5, 10 and 15 generate quiet runs, one for each `QuietKind`.
    result = run_seed(seed)
    assert not result.violated, result.text


@pytest.mark.slow
def test_cleanup_after_an_expired_lease_is_not_a_second_owner(monkeypatch: pytest.MonkeyPatch) -> None:
    """A host wakes from a long pause, cancels an owned function, and gets a new lease before that has returned."""
    monkeypatch.setattr(owned_keys, "CLEANUP_MS", 550)
    check_start, overlaps = owned_keys._check_start, list[str]()

    def observe_start(world: World, process: HostProcess, key: OwnedKey) -> None:
        first, ends = world.lives[0], world.recorder.history().iter_notes("ended")
        expired_ns = [each.at_ns for each in ends if each.fields["reason"] == "lease"]
        is_cleaning_up = any(world.now_ns() < each + 550_000_000 for each in expired_ns)
        if process is not first and is_cleaning_up and first.lease_remaining_ms():
            overlaps.append(key.name)
        check_start(world, process, key)

    monkeypatch.setattr(owned_keys, "_check_start", observe_start)
    plan = evolve(
        SMALL, hosts=1, duration_ms=3500, workloads=(), handoff=evolve(SMALL.handoff, failure_timeout_ms=6000)
    )
    for paused_ms in (2600, *range(2200, 2900, 25)):  # the order of the new lease and the next owner's start varies
        faults = (
            PlannedFault(500, "freeze_host", 0, 0, paused_ms),
            PlannedFault(600, "join"),
            PlannedFault(600, "join"),
        )
        result = run_plan(evolve(plan, think_ms=(1000, 3000), faults=faults))
        assert not result.violated, result.text
        if overlaps:
            return
    pytest.fail("no key started elsewhere during such a cleanup")


@pytest.mark.slow
def test_every_kind_of_redundant_work_is_detected() -> None:
    """The simulator's check for needless retries and reconnects must report each kind when faults provoke it."""
    faults = (
        PlannedFault(100, "store_away", 0, 1, 1500),
        PlannedFault(100, "cut_host", 0, 0, 2200),
        PlannedFault(300, "kill_host", 1, 0, 1000),
        PlannedFault(2500, "reset_all"),
        PlannedFault(2700, "twin", 1),  # repeats its hello to take over the name
        PlannedFault(3000, "slow_node", 6, 0, 1000),
        PlannedFault(3100, "join"),
    )
    log, unseen = LogTimes(replies_lost_percent=20), list(Waste)
    plan = evolve(SMALL, duration_ms=4000, think_ms=(1, 30), faults=faults, log=log, quiet=QuietKind.CALM)
    for seed in range(7, SEEDS_MAX):  # start at one of the few seeds known to interrupt a turn
        text = run_plan(evolve(plan, seed=seed)).text
        if not (unseen := [waste for waste in unseen if waste not in text]):
            return
    pytest.fail(f"not noticed: {unseen}")


@pytest.mark.slow
def test_each_kind_of_perturbation_has_an_effect() -> None:
    plan, unseen = (
        evolve(SMALL, duration_ms=2000, think_ms=(5, 100), delay_ms=10, cancel_percent=30),
        list(Perturbation),
    )
    for seed in range(SEEDS_MAX):
        result = run_plan(evolve(plan, seed=seed))
        assert not result.violated, result.text
        if not (unseen := [kind for kind in unseen if not result.effective_perturbations.get(kind)]):
            return
    pytest.fail(f"without effect: {unseen}")


@pytest.mark.slow
@pytest.mark.catches("retries_do_not_back_off")
def test_missing_retry_backoff_is_detected() -> None:
    """Without backoff, the simulator must count more than twice as many retries of calls to a dead host."""
    plan = evolve(SMALL, duration_ms=2500, callers=2, faults=(PlannedFault(100, "kill_host", for_ms=2400),))
    correct = run_plan(plan)
    with inject_bug(BUGS["retries_do_not_back_off"]):
        buggy = run_plan(plan)
    assert (correct.violated, buggy.violated) == ("", "")
    assert buggy.retries > 2 * correct.retries > 0


@pytest.mark.parametrize("first", range(RUNS))
@pytest.mark.slow
def test_each_kind_of_fault_has_an_effect(first: int) -> None:
    kinds = ALL_KINDS[first::RUNS]
    faults = tuple(
        PlannedFault(500 + 700 * at, kind, target=at, other=at * 7919 + at // len(kinds), for_ms=300)
        for at, kind in enumerate(kinds * 3)
    )
    sidecars = 2 if SIDECAR_KINDS.keys() & kinds else 0
    plan, effective = evolve(SMALL, duration_ms=14_000, hosts=4, sidecars=sidecars, faults=faults, workloads=()), set()
    for seed in range(1, 6):  # another fault may have removed a fault's target
        result = run_plan(evolve(plan, seed=seed))
        assert not result.violated, result.text
        effective |= {kind for kind, count in result.effective.items() if count}
        if effective >= set(kinds):
            break
    assert effective == set(kinds)


@pytest.mark.slow
def test_faults_can_overlap() -> None:
    # The plan loses a host while it is frozen, starts two sidecars together and sends two concurrent marks.
    frozen, lost = PlannedFault(500, "freeze_host", for_ms=1000), PlannedFault(600, "lose_host", other=1)
    sidecars = (PlannedFault(700, "start_sidecar"),) * 2
    marks = (PlannedFault(800, "mark", 0, 2, 500), PlannedFault(800, "mark", 1, 5, 500))
    result = run_plan(evolve(SMALL, duration_ms=3000, sidecars=1, faults=(frozen, lost, *sidecars, *marks)))
    assert not result.violated, result.text
    assert result.effective["mark"] == 2


@pytest.mark.slow
def test_a_seed_is_deterministic_across_processes() -> None:
    """The same seed must produce the same run in another process, regardless of hash randomization."""
    result = run_seed(3)
    assert not result.violated, result.text
    command = [sys.executable, "-c", "from harness.simulation.campaign import run_seed; print(run_seed(3).digest)"]
    environment = {**os.environ, "PYTHONHASHSEED": "1"}
    assert subprocess.check_output(command, cwd=ROOT, env=environment, text=True).strip() == result.digest


def test_failing_fault_plan_is_minimized() -> None:
    def check(plan: Plan) -> str:
        return "Broken" if any(fault.kind == "elect" for fault in plan.faults) else ""

    plan = next(plan for plan in map(draw, range(1, 100)) if check(plan) and len(plan.faults) > 5)
    assert [fault.kind for fault in shrink(plan, check).faults] == ["elect"]
