"""Simulates agents and their services. Each seeded bug of the lent lease must be found."""

import re

import pytest
from attrs import evolve
from click.testing import CliRunner

from harness.seeded_bugs import BUGS, inject_bug
from harness.simulation.__main__ import main
from harness.simulation.campaign import run_seed
from harness.simulation.goals import AgentGoal
from harness.simulation.plan import AGENT_KINDS, AGENT_UPHEAVALS, AGENTS_NAMESPACE, Plan, PlannedFault
from harness.simulation.run import run_plan
from tests.support.claims import catching
from tests.support.plans import SEEDS_MAX, TIMES

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

PAIR = Plan(seed=1, namespace=AGENTS_NAMESPACE, hosts=0, agents=2, handoff=TIMES, duration_ms=4000)
"""The first machine's service is its agent's command. The second's is not."""
FIRST, SECOND = 0, 1


def fault(at_ms: int, kind: str, machine: int = FIRST, for_ms: int = 0) -> PlannedFault:
    return PlannedFault(at_ms, kind, machine, 0, for_ms)


def test_services_never_share_a_shard_under_random_faults() -> None:
    results = [run_seed(seed, agents=True) for seed in (5, 9)]
    assert [each.text for each in results if each.violated] == []
    assert run_seed(5, agents=True).digest == results[0].digest


def test_each_fault_of_agents_has_an_effect() -> None:
    faults = [fault(1500 * at, kind, at % 2, 1000) for at, kind in enumerate(["move_shard", *AGENT_KINDS])]
    result = run_plan(evolve(PAIR, faults=faults, duration_ms=1500 * len(faults)))
    assert not result.violated, result.text
    assert result.effective.keys() == AGENT_KINDS.keys()


@pytest.mark.parametrize("kind", AGENT_UPHEAVALS)
def test_agent_that_is_cut_off_during_a_change_of_the_cluster_shares_no_shard(kind: str) -> None:
    faults = [fault(600, "cut_agent", for_ms=5000), fault(500, kind, for_ms=200)]
    result = run_plan(evolve(PAIR, faults=faults, duration_ms=6000))
    assert not result.violated, result.text
    assert result.effective[kind] == 1


@pytest.mark.parametrize(
    ("faults", "goal"),
    [
        ([fault(500, "drain_agent", for_ms=2000)], AgentGoal.CONFIRMED),
        ([fault(500, "end_command")], AgentGoal.FREED_BY_DEATH),
        ([fault(500, "freeze_service", for_ms=3400)], AgentGoal.EXPIRED),
        ([fault(500, "kill_agent", for_ms=1000)], AgentGoal.OUTLIVED),
        ([fault(500, "second_client")], AgentGoal.REFUSED),
        ([fault(500, "kill_replica", replica, 3000) for replica in range(3)], AgentGoal.RESUMED),
    ],
)
def test_each_rare_situation_follows_from_its_fault(faults: list[PlannedFault], goal: AgentGoal) -> None:
    result = run_plan(evolve(PAIR, faults=faults))
    assert not result.violated, result.text
    assert goal in result.rare


DRAINS = [fault(at_ms, "drain_agent", for_ms=700) for at_ms in range(500, 9000, 1500)]
OVERLAP = "OneServiceServes: .* may serve for another"


@pytest.mark.parametrize(
    ("bug", "finding", "faults"),
    [
        catching("late_poll_returns_shards", OVERLAP, [fault(0, "lose_polls", for_ms=9000), *DRAINS]),
        catching("agent_drain_times_out", OVERLAP, [fault(490, "freeze_service", for_ms=2000), DRAINS[0]]),
        catching(
            "dead_agent_is_reported", OVERLAP, [fault(500, "freeze_service", for_ms=2000), fault(510, "kill_agent")]
        ),
        catching(
            "any_death_frees_shards",
            OVERLAP,
            [fault(500, "freeze_service", SECOND, 2000), fault(510, "end_command", SECOND)],
        ),
        catching("second_client_is_served", OVERLAP, [fault(500, "second_client")]),
        catching(
            "new_cluster_lends_immediately",
            OVERLAP,
            [fault(500, "cut_agent", for_ms=3000), fault(510, "replace_cluster")],
        ),
        catching("new_cluster_repeats_fences", "FencesRise", [fault(500, "replace_cluster")]),
        catching("silent_service_keeps_its_shards", "EventuallyServed", [fault(500, "kill_service")]),
    ],
)
def test_seeded_bug_of_the_lent_lease_is_found(bug: str, finding: str, faults: list[PlannedFault]) -> None:
    plan = evolve(PAIR, faults=faults, duration_ms=max(each.at_ms + each.for_ms for each in faults) + 500)
    with inject_bug(BUGS[bug]):
        results = (run_plan(evolve(plan, seed=seed)) for seed in range(SEEDS_MAX))
        found = next(each for each in results if each.violated)
    assert re.match(finding, f"{found.violated}: {found.text}")


@pytest.mark.catches("second_client_is_served")
def test_command_finds_a_bug_and_prints_how_to_replay_it() -> None:
    ran = CliRunner().invoke(main, ["--agents", "--seeds=1-20", "--bug=second_client_is_served"])
    assert ran.exit_code == 1
    assert re.search(r"--seed \d+ --agents --bug second_client_is_served --log", ran.output)
