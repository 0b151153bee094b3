"""Tests selected cells of the fault matrix, the seeded bugs that they must catch, and the matrix's measurements."""

import math

import pytest
from attrs import evolve

from harness.simulation.matrix import report
from harness.simulation.matrix.cells import CELLS, Cell, Group, ResourceFault, select_cells
from harness.simulation.matrix.experiment import run_cell
from harness.simulation.matrix.results import Measurement, is_acceptable
from harness.simulation.matrix.workload import MIX, WRITE, Call, find_recovery, find_worst_class
from tests.support.claims import catching


@pytest.mark.slow
@pytest.mark.simulated
@pytest.mark.parametrize(
    "name",
    [
        "leader/port/black-hole",
        "host/store/refused",
        "control/restart-replicas",
        "all-replicas/peers/slow-1000",
        "combined/crash-all-stall",
        "leader/cpu/slow-2500",
        "follower/cpu/slow-1000",
    ],
)
def test_fault_scenario_meets_its_availability_targets(name: str) -> None:
    assert run_cell(CELLS[name], seed=1, watch_s=10).list_misses() == []


@pytest.mark.slow
@pytest.mark.simulated
def test_busy_application_meets_availability_targets_without_faults() -> None:
    assert run_cell(CELLS["control/no-fault"], seed=1, watch_s=60).list_misses() == []


@pytest.mark.slow
@pytest.mark.simulated
@pytest.mark.parametrize(
    ("bug", "name"),
    [
        catching("late_hosts_do_not_probe", "follower/replicas/black-hole"),
        catching("waiting_streams_are_not_woken", "leader/cpu/refused"),
        catching("stalls_reset_failure_timeout", "combined/crash-all-stall"),
        catching("blackouts_evict_all_hosts", "all-hosts/cpu/black-hole"),
        catching("blocked_leader_stays", "leader/port/black-hole"),
        catching("slow_leader_stays", "leader/peers/slow-1000"),
        catching("successor_waits_for_its_timeout", "leader/peers/slow-1000"),
        catching("one_follower_deposes_the_leader", "follower/replicas/black-hole"),
        catching("grant_ignores_pending", "control/join-drain-leave"),
        catching("unreachable_hosts_keep_slots", "host/port/black-hole"),
        catching("hosts_without_store_keep_slots", "host/store/refused"),
        catching("hosts_without_lease_keep_slots", "host/replicas/flapping"),
        catching("drained_hosts_keep_busy_actors", "host/port/black-hole"),
        catching("one_passing_probe_readmits", "host/port/flapping"),
        catching("shared_faults_drain_hosts", "all-hosts/store/refused"),
    ],
)
def test_fault_scenario_detects_seeded_bug(bug: str, name: str) -> None:
    """The scenario must miss an availability target with the bug, and meet its targets without the bug."""
    cell = CELLS[name]
    assert any(
        run_cell(cell, seed, bug=bug).list_misses() and not run_cell(cell, seed).list_misses() for seed in range(1, 21)
    )


@pytest.mark.slow
@pytest.mark.simulated
def test_fault_without_effect_is_an_error() -> None:
    cell = Cell("unused-links", Group.PERMANENT, (ResourceFault("leader", "hosts", "black-hole"),))
    assert run_cell(cell, seed=1, watch_s=1).errors == ["leader/hosts/black-hole had no effect"]


@pytest.mark.parametrize(
    ("latencies_s", "recovered_s"),
    [
        pytest.param([0, 1, 0], 0, id="never interrupted"),
        pytest.param([0, 2.5, 1.5, 0.5, 0], 3.5, id="calls wait"),
        pytest.param([math.inf, 0, 0, math.inf, 0], 4, id="relapse"),
        pytest.param([9, 0, 0], 1, id="straggler"),
        pytest.param([0, 2, 2], math.inf, id="stays slow"),
        pytest.param([0, 0, math.inf], math.inf, id="fails at the end"),
    ],
)
def test_recovery_time_is_measured_to_the_end_of_the_last_outage(latencies_s: list[float], recovered_s: float) -> None:
    probes = [Call(WRITE, "a", at_s, at_s + latency_s) for at_s, latency_s in enumerate(latencies_s)]
    assert find_recovery([*probes, Call(WRITE, "healthy", 9, 9)], 1) == recovered_s


def test_availability_is_reported_for_the_worst_class_of_calls() -> None:
    calls = [*(Call(WRITE, "a", at_s, at_s) for at_s in range(100)), Call(MIX[0], "b", 1, 1), Call(MIX[0], "b", 70)]
    assert (find_worst_class(calls), find_recovery(calls, 1)) == ((0.5, "short"), 70)


def test_missed_target_or_safety_violation_fails_the_matrix() -> None:
    late = Measurement(CELLS["host/cpu/refused"], 1, served_s=15.1)
    assert not is_acceptable([late])
    assert is_acceptable([evolve(late, served_s=1)])
    assert not is_acceptable([evolve(late, served_s=1, errors=["SingleActivation"])])
    runs = [evolve(late, served_s=1), late]
    assert "1 of 2 runs (seed 1: served: 15.1 s)." in report.format_markdown(runs)
    assert ">15.1 s !<" in report.draw_heat_map(runs)


def test_cancelled_turns_are_tolerated_in_at_most_one_run_in_twenty() -> None:
    calm = Measurement(CELLS["follower/cpu/refused"], 1, served_s=0)
    runs = [evolve(calm, cancelled_turns=1), *[calm] * 19]
    assert is_acceptable(runs)
    assert not is_acceptable(runs[:-1])


def test_fault_scenarios_are_selected_by_prefix_or_glob() -> None:
    assert [cell.name for cell in select_cells(["control/no", "l*/disk/f"])] == [
        "leader/disk/flapping",
        "control/no-fault",
    ]
    with pytest.raises(ValueError, match="no cell matches 'disk'"):
        select_cells(["disk"])
