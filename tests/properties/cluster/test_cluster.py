"""Runs the cluster machine, and shows that its checks can fail. Paste counterexamples here as regression tests."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest
from click.testing import CliRunner

from harness.checkers.violation import PropertyViolation
from harness.cluster.processes import REPOSITORY
from harness.seeded_bugs import BUGS, inject_bug
from tests.properties.__main__ import main
from tests.properties.cluster.checks import check_one_owner
from tests.properties.cluster.machine import ClusterMachine
from tests.properties.cluster.shrink import replay, shrink
from tests.properties.search import run_batch

START = "state.start(policy='exclusive', replicas=3, seed=0)"


@pytest.fixture
def state() -> Iterator[ClusterMachine]:
    """A machine that releases its event loop even if a step fails."""
    machine = ClusterMachine()
    with machine.resources:
        yield machine


def test_partitioned_leader_catches_up(state: ClusterMachine) -> None:
    state.start("exclusive", replicas=3, seed=0)
    state.partition("leader", away_from="replicas", then_ms=1200)
    state.join("host", then_ms=3000)
    state.teardown()
    assert all(state.exercised[each] for each in ("requests to a minority", "leader changes", "snapshots installed"))


@pytest.mark.slow
def test_swaps_during_faults(state: ClusterMachine) -> None:
    state.start("exclusive", replicas=3, seed=0)
    state.isolate("first host", then_ms=0)
    state.move("first host", then_ms=300)
    state.move("last host", then_ms=300)
    state.restart("leader", down_ms=1200, then_ms=1200)
    state.teardown()
    assert state.exercised["swaps"] == 2


@pytest.mark.slow
def test_next_leader_waits_for_a_longer_lease(state: ClusterMachine) -> None:
    state.start("exclusive", replicas=3, seed=0)
    state.lengthen_lease(5000, then_ms=1200)
    state.isolate("first host", then_ms=0)
    state.remove("first host", then_ms=300)
    state.hand_over("first follower", then_ms=7000)
    state.teardown()
    assert all(state.exercised[each] for each in ("longer leases", "leader changes"))


@pytest.mark.parametrize(("seed", "examples"), [(0, 3), pytest.param(1, 10, marks=pytest.mark.slow)])
def test_generated_examples_pass(seed: int, examples: int) -> None:
    batch = run_batch(ClusterMachine, seed, print, examples)
    assert not batch.failure, "\n".join([*batch.steps, batch.failure])
    assert batch.counts["steps"] > examples


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bug", "steps", "finding"),
    [
        ("reads_ask_no_quorum", "partition('leader', 'replicas', 1200)", "a minority acknowledged"),
        ("reads_ask_no_quorum", "slow_link('last follower', 'replicas', 160, 3000)", "is not linearizable"),
        ("grant_ignores_pending", "isolate('first host', 0); remove('first host', 1200)", "SingleActivation"),
        (
            "leader_waits_for_the_earlier_lease",
            "lengthen_lease(5000, 1200); isolate('first host', 3000)",
            "is declared gone",
        ),
        ("longer_lease_is_not_recorded", "lengthen_lease(3000, 1200)", "but the store records 2000 ms"),
        ("hosts_miss_slot_moves", "reweight('first host', 300, 0)", "host-1 holds version"),
        ("swaps_skip_the_handoff", "isolate('first host', 0); move('first host', 1200)", "SingleActivation"),
        ("swaps_give_nothing_back", "move('first host', 300)", "SwapsKeepShares"),
        ("only_the_newest_watch_is_told", "wait(0)", "holds version"),
        ("rounds_skip_client_sidecars", "join('sidecar without actors', 0)", "sidecar-2"),
    ],
)
def test_seeded_bug_is_reported(bug: str, steps: str, finding: str) -> None:
    with inject_bug(BUGS[bug]):
        assert finding in str(replay([START, *(f"state.{step}" for step in steps.split("; "))]))


@pytest.mark.slow
def test_one_owner_detects_duplicates(state: ClusterMachine) -> None:
    """Under `eventual`, an isolated host keeps serving."""
    state.start("eventual", replicas=3, seed=0)
    state.isolate("first host", then_ms=4000)
    with pytest.raises(PropertyViolation, match="had two owners"):
        check_one_owner(state.cluster)


@pytest.mark.slow
def test_shrinking_deletes_irrelevant_steps() -> None:
    steps = [START, "state.wait(ms=50)", "state.partition(then_ms=1200, away_from='replicas', replica='leader')"]
    with inject_bug(BUGS["reads_ask_no_quorum"]):
        shrunk, _ = shrink([*steps, "state.wait(ms=0)"], PropertyViolation("LinearizableMembership", ""), print)
    assert shrunk[1:] == ('state.partition("leader", away_from="replicas", then_ms=1200)',)


@pytest.mark.slow
def test_readme_counterexample_needs_its_bug() -> None:
    readme = (REPOSITORY / "README.md").read_text()
    ((bug, output),) = re.findall(r"\$ make properties BUG=(\w+)(.*?)```", readme, re.DOTALL)
    *steps, _teardown = re.findall(r"^state\..*", output, re.MULTILINE)
    assert replay(steps) is None
    with inject_bug(BUGS[bug]):
        violation = replay(steps)
    assert violation is not None, f"update the README: make properties BUG={bug}"
    assert f"{violation.name}:" in output


@pytest.mark.slow
def test_command_prints_a_counterexample() -> None:
    ran = CliRunner().invoke(main, ["--bug=version_never_rises", "--seed=1", "--jobs=1"])
    assert ran.exit_code == 0
    assert "state.teardown()\n\nGenerationExact: " in ran.output


def test_unknown_bug_is_rejected() -> None:
    ran = CliRunner().invoke(main, ["--bug=typo"])
    assert (ran.exit_code, "'typo' is not in harness/seeded_bugs" in ran.output) == (2, True)
