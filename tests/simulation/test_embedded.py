"""Tests the embedded Raft engine on simulated TCP, with disks that lose unsynced writes."""

import pytest
from attrs import evolve

from harness.simulation.plan import PlannedFault, draw
from harness.simulation.run import run_plan

QUIET = evolve(draw(2, embedded=True), duration_ms=6000, sidecars=0, long_percent=0)
POWER = evolve(
    QUIET, faults=(PlannedFault(1000, "power_all", for_ms=200), PlannedFault(3000, "die_writing", 1, 1, 2000))
)


@pytest.mark.slow
def test_cluster_survives_power_loss_deterministically() -> None:
    result = run_plan(POWER)
    assert not result.violated, result.text
    assert result.effective == {"power_all": 1, "die_writing": 1}
    assert run_plan(POWER).digest == result.digest


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["break_disk", "replace_disk"])
def test_cluster_survives_single_disk_fault(kind: str) -> None:
    result = run_plan(evolve(QUIET, faults=(PlannedFault(1000, kind, 1, 1, 1000),)))
    assert not result.violated, result.text
    assert result.effective == {kind: 1}
