"""Tests that the cluster simulator is deterministic, and that all properties hold for a sample of seeds."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from attrs import evolve

from callboard.testing.shared_log import LogTimes
from harness.seeded_bugs import BUGS, inject_bug
from harness.simulation.campaign import run_seed
from harness.simulation.perturbations import Perturbation
from harness.simulation.plan import KINDS, PLANNED, SIDECAR_KINDS, Fault, Plan, QuietKind, draw
from harness.simulation.retry_checker import Waste
from harness.simulation.run import run_plan
from harness.simulation.shrink import shrink
from tests.support.plans import SEEDS_MAX, SMALL

pytestmark = pytest.mark.simulated

ROOT = Path(__file__).resolve().parents[2]
ALL_KINDS = sorted({**KINDS, **PLANNED, **SIDECAR_KINDS})
RUNS = 8
"""That have all kinds of faults together."""


@pytest.mark.slow
@pytest.mark.parametrize("seed", [4, 5, 10, 15])
def test_every_property_holds(seed: int) -> None:
    """The last three are quiet runs, one of each kind."""
    result = run_seed(seed)
    assert not result.violated, result.text


@pytest.mark.slow
def test_a_caller_keeps_no_stream_to_an_incarnation_of_a_former_cluster() -> None:
    """In this run a cluster starts over, and gives the incarnations of two hosts to each other."""
    result = run_seed(3501)
    assert not result.violated, result.text


@pytest.mark.slow
def test_quiet_runs_notice_each_kind_of_waste() -> None:
    """The faults here stand for bugs."""
    faults = (
        Fault(100, "store_away", 0, 1, 1500),
        Fault(100, "cut_host", 0, 0, 2200),
        Fault(300, "kill_host", 1, 0, 1000),
        Fault(2500, "reset_all"),
        Fault(2700, "twin", 1),  # repeats its hello to take over the name
        Fault(3000, "slow_node", 6, 0, 1000),
        Fault(3100, "join"),
    )
    log, unseen = LogTimes(replies_lost_percent=20), list(Waste)
    plan = evolve(SMALL, duration_ms=4000, think_ms=(1, 30), faults=faults, log=log, quiet=QuietKind.CALM)
    for seed in range(7, SEEDS_MAX):  # few seeds cut a turn short, and this one did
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
@pytest.mark.catches("pauses_do_not_grow")
def test_pauses_do_not_grow_is_caught() -> None:
    """This bug breaks no property, but callers that meet a dead host retry far more often."""
    plan = evolve(SMALL, duration_ms=2500, callers=2, faults=(Fault(100, "kill_host", for_ms=2400),))
    correct = run_plan(plan)
    with inject_bug(BUGS["pauses_do_not_grow"]):
        buggy = run_plan(plan)
    assert (correct.violated, buggy.violated) == ("", "")
    assert buggy.retries > 2 * correct.retries > 0


@pytest.mark.parametrize("first", range(RUNS))
@pytest.mark.slow
def test_each_kind_of_fault_has_an_effect(first: int) -> None:
    kinds = ALL_KINDS[first::RUNS]
    faults = tuple(
        Fault(500 + 700 * at, kind, target=at, other=at * 7919 + at // len(kinds), for_ms=300)
        for at, kind in enumerate(kinds * 3)
    )
    sidecars = 2 if SIDECAR_KINDS.keys() & kinds else 0
    result = run_plan(evolve(SMALL, duration_ms=14_000, hosts=4, sidecars=sidecars, faults=faults))
    assert not result.violated, result.text
    assert set(kinds) == {kind for kind, count in result.effective.items() if count}


@pytest.mark.slow
def test_faults_can_overlap() -> None:
    """A lost host was frozen before and stays lost; two sidecars that start together are two, and so are the requests
    of two operators."""
    frozen, lost = Fault(500, "freeze_host", for_ms=1000), Fault(600, "lose_host", other=1)
    sidecars = (Fault(700, "start_sidecar"),) * 2
    marks = (Fault(800, "mark", 0, 2, 500), Fault(800, "mark", 1, 5, 500))
    result = run_plan(evolve(SMALL, duration_ms=3000, sidecars=1, faults=(frozen, lost, *sidecars, *marks)))
    assert not result.violated, result.text
    assert result.effective["mark"] == 2


def digest(python: str) -> str | None:
    """Run a seed in a process of its own. None if this Python does not have callboard's packages."""
    script = "import harness.simulation.run as _; print('runs'); from harness.simulation.campaign import run_seed"
    environment = {**os.environ, "PYTHONHASHSEED": "1", "PYTHONPATH": "impl:.", "PYTHONDONTWRITEBYTECODE": "1"}
    command = [python, "-c", f"{script}; print(run_seed(3).digest)"]
    ended = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    if not ended.stdout:
        return None
    assert ended.returncode == 0, ended.stderr
    return ended.stdout.split()[1]


@pytest.mark.slow
def test_a_seed_is_deterministic_across_processes() -> None:
    """Sets of texts have another order in each process. Python 3.13 runs some tasks in another order: left out."""
    result = run_seed(3)
    assert not result.violated, result.text
    expected = result.digest
    assert digest(sys.executable) == expected
    for other in {"python3.11", "python3.12"} - {f"python3.{sys.version_info.minor}"}:
        if python := shutil.which(other):
            assert digest(python) in {None, expected}


def test_a_failing_plan_is_shrunk() -> None:
    def check(plan: Plan) -> str:
        return "Broken" if any(fault.kind == "elect" for fault in plan.faults) else ""

    plan = next(plan for plan in map(draw, range(1, 100)) if check(plan) and len(plan.faults) > 5)
    assert [fault.kind for fault in shrink(plan, check).faults] == ["elect"]
