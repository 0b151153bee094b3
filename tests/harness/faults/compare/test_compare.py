"""Tests the measurements of `make compare`, and that the guide matches the published results."""

from collections.abc import Iterable
from pathlib import Path

import msgspec
import pytest
from attrs import evolve

from callboard.core.state.versions import Policy
from harness.checkers.history import Note, RecordedFault
from harness.faults.compare.__main__ import PUBLISHED_CHART, PUBLISHED_PAGE, PUBLISHED_RESULTS
from harness.faults.compare.experiment import run_experiment
from harness.faults.compare.report import draw_chart, format_markdown
from harness.faults.compare.results import Result, find_agreement, has_takeover, measure
from harness.faults.compare.targets import CRASH, FAULTS, PARTITION, PAUSE, list_targets
from harness.faults.samples import SAMPLED_IDS
from harness.modelcheck.explore.tours import TOURS
from tests.support.histories import MS, note

ALL = range(len(SAMPLED_IDS))
FEW, REST = ALL[:5], ALL[5:]
FAULT = RecordedFault(PARTITION, "target", 1000 * MS, 8000 * MS)


def serve(host: str, ids: Iterable[int], first_s: int, last_s: int, owners: str = "same") -> list[Note]:
    times_ms = range(1000 * first_s, 1000 * last_s + 1, 200)
    return [note("placement", at_ms, process=host, serves=list(ids), owners=owners) for at_ms in times_ms]


def measure_takeover(first_host: list[Note]) -> Result:
    samples = [*first_host, *serve("h2", REST, 0, 5), *serve("h2", ALL, 5, 9), *serve("h2", REST, 9, 14)]
    agreement = find_agreement(samples, ["h1", "h2"])
    return measure(FAULT, samples, agreement[0] if agreement else None, "")


def test_duplicate_owners_fail_unless_a_counterexample_predicts_them() -> None:
    result = measure_takeover(serve("h1", FEW, 0, 14))
    assert (result.duplicated_ids, result.duplicated_s, result.unserved_s, result.converged_s) == (5, 4, 0, 1)
    assert result.problem == "5 actor ids had two owners"
    assert not evolve(result, counterexample="known").problem


def test_gap_between_owners_is_measured_as_downtime_not_duplication() -> None:
    result = measure_takeover([*serve("h1", FEW, 0, 3), *serve("h1", FEW, 10, 14)])
    assert (result.duplicated_ids, result.duplicated_s, result.unserved_s, result.converged_s) == (0, 0, 3, 2)
    assert not result.problem


@pytest.mark.parametrize(
    "later",
    [[], serve("h1", FEW, 10, 11), serve("h1", FEW, 10, 14, "other"), serve("h1", FEW[1:], 10, 14)],
    ids=["stays away", "falls silent again", "names other owners", "omits an id"],
)
def test_failure_to_converge_is_reported(later: list[Note]) -> None:
    result = measure_takeover([*serve("h1", FEW, 0, 3), *later])
    assert result.problem == "placement did not converge"
    assert "unserved" in draw_chart([result])


@pytest.mark.parametrize(
    ("successor", "at_s", "counts"), [("h2", 5, True), ("h4", 5, True), ("h1", 5, False), ("h2", 9, False)]
)
def test_takeover_is_counted_only_if_actors_move_during_the_fault(successor: str, at_s: int, counts: bool) -> None:
    samples = [*serve("h1", FEW, 0, 3), *serve("h2", REST, 0, 3), *serve(successor, FEW, at_s, 14)]
    assert has_takeover(FAULT, samples) == counts


def test_chart_marks_faults_that_a_target_did_not_run() -> None:
    result = measure_takeover(serve("h1", FEW, 0, 14))
    complete = [evolve(result, fault=fault) for fault in FAULTS]
    assert "not measured" not in draw_chart(complete)
    assert draw_chart([*complete, evolve(result, target="other", fault=CRASH)]).count("not measured") == 2


def test_each_allowed_anomaly_has_an_explained_counterexample() -> None:
    assert {name for each in list_targets(Path("placement")) for name in each.counterexamples.values()} <= TOURS.keys()


@pytest.mark.slow
def test_the_guide_shows_the_published_run() -> None:
    results = msgspec.json.decode(PUBLISHED_RESULTS.read_bytes(), type=list[Result])
    assert format_markdown(results) in PUBLISHED_PAGE.read_text()
    assert draw_chart(results) == PUBLISHED_CHART.read_text()


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.parametrize(
    ("name", "fault"), [("exclusive", PAUSE), ("exclusive+run", CRASH), ("eventual", PARTITION), ("barrier", PARTITION)]
)
async def test_only_exclusive_has_no_duplicates_on_real_replicas(name: str, fault: str, tmp_path: Path) -> None:
    """Each target and each fault occurs. `make compare` runs every combination."""
    (target,) = (each for each in list_targets(None) if each.name == name)
    (result,) = await run_experiment(evolve(target, faults=(fault,)), tmp_path, print)
    assert not result.problem
    assert bool(result.duplicated_ids) == (target.policy is not Policy.EXCLUSIVE)
