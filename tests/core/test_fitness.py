"""Tests the rules that decide whether a replica is fit to lead, without running a replica."""

import math

import pytest

from callboard.core.fitness import TICK_S, CommitTimer, Condition, Fitness, LagSample, Observation


def run_until(fitness: Fitness, seen: Observation, *, is_eligible: bool, lag_s: float = 0) -> float:
    for ticks in range(1, 400):
        fitness.observe(LagSample(TICK_S, lag_s), seen)
        if fitness.is_eligible == is_eligible:
            return ticks * TICK_S
    return math.inf


@pytest.fixture
def fitness() -> Fitness:
    return Fitness(CommitTimer(limit_s=0.75))


@pytest.mark.parametrize(
    ("seen", "waits_s"),
    [
        (Observation(is_leader_fit=True, is_read_timely=True), [5, 10]),
        (Observation(is_leader_fit=True), [math.inf]),
        (Observation(has_leader=False), [5, 5]),
        (Observation(has_leader=False, is_cut_off=True), [math.inf]),
        (Observation(), [30, 60]),
    ],
)
def test_slow_leader_becomes_eligible_again_after_a_backoff(
    fitness: Fitness, seen: Observation, waits_s: list[float]
) -> None:
    for wait_s in waits_s:
        fitness.set_role(is_leader=True)
        fitness.commits.record_commit(1)
        assert run_until(fitness, seen, is_eligible=False) == 1.5
        assert list(fitness.problems) == [Condition.SLOW_QUORUM]
        fitness.set_role(is_leader=False)
        assert run_until(fitness, seen, is_eligible=True) == wait_s


def test_single_pause_keeps_leader_eligible(fitness: Fitness) -> None:
    fitness.set_role(is_leader=True)
    fitness.commits.start()
    fitness.observe(LagSample(TICK_S, 60), Observation())
    assert fitness.is_eligible


def test_event_loop_lag_makes_only_followers_ineligible_to_lead(fitness: Fitness) -> None:
    assert run_until(fitness, Observation(), is_eligible=False, lag_s=0.1) == 1
    fitness.set_role(is_leader=True)
    assert run_until(fitness, Observation(), is_eligible=False, lag_s=0.1) == math.inf
