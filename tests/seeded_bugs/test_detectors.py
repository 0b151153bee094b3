"""Tests the seeded bug registry and its command. Each detector's own tests show that it catches bugs."""

import signal
from itertools import product

import pytest
from attrs import evolve
from click.testing import CliRunner

from harness.seeded_bugs import BUGS, inject_bug
from tests.seeded_bugs.__main__ import main
from tests.seeded_bugs.detectors import DETECTORS, Finding, Limits, list_misses, run_detectors


@pytest.mark.parametrize("name", BUGS)
def test_seeded_bug_patch_targets_exist(name: str) -> None:
    with inject_bug(BUGS[name]):
        assert BUGS[name].what


@pytest.mark.slow
def test_hung_cleanup_is_interrupted(monkeypatch: pytest.MonkeyPatch) -> None:
    interrupted = []

    def run_forever(_plan: object) -> None:
        for phase in ("run", "cleanup"):
            try:
                while any(signal.getitimer(signal.ITIMER_VIRTUAL)):  # without a timer, fail instead of hanging
                    pass
            except KeyboardInterrupt:
                interrupted.append(phase)
        raise KeyboardInterrupt

    monkeypatch.setattr("tests.seeded_bugs.detectors.SEED_CPU_S", 0.2)
    monkeypatch.setattr("tests.seeded_bugs.detectors.run_plan", run_forever)
    assert DETECTORS["simulator"](BUGS["any_epoch_may_write"], Limits(seeds=1)).found is False
    assert interrupted == ["run", "cleanup"]


@pytest.mark.slow
def test_seeded_bugs_command_reports_a_detected_bug() -> None:
    ran = CliRunner().invoke(main, ["any_epoch_may_write", "--detector", "machines", "--detector", "TLC"])
    assert (ran.exit_code, ran.output.endswith("): LinearizableMembership\n")) == (0, True)
    assert BUGS["any_epoch_may_write"].what in ran.output


def test_missed_bugs_are_errors() -> None:
    assert list_misses("any_epoch_may_write", {"traces": "caught (3 of 80 traces)"}) == []
    assert list_misses("any_epoch_may_write", {"traces": "missed (80 traces)"}) != []
    all_missed = dict.fromkeys(DETECTORS, "-") | {"simulator": "missed (20 seeds)", "TLC": "MCModel"}
    assert list_misses("b", all_missed) == ["b: missed by all detectors"]
    assert list_misses("b", all_missed | {"tests": "caught (test_a)"}) == []


WRONG = [("machines", "any_epoch_may_write"), ("walks", "unlock_without_update"), ("walks", "release_while_serving")]


@pytest.mark.parametrize(("detector", "name"), WRONG)
@pytest.mark.slow
def test_violation_of_an_unrelated_property_is_not_a_detection(detector: str, name: str) -> None:
    """A detector must not count a violation of a property for which the bug is not registered."""
    limits = Limits(examples=20)
    assert DETECTORS[detector](BUGS[name], limits).found
    assert DETECTORS[detector](evolve(BUGS[name], properties=("Balance",)), limits).found is False


@pytest.mark.slow
def test_the_simulator_finds_a_bug() -> None:
    found = DETECTORS["simulator"](BUGS["grant_ignores_pending"], Limits(seeds=3))
    assert found.found
    assert found.named in {"SingleActivation", "FenceMonotonic"}


def test_quick_and_full_searches_report_the_same_undetected_bugs(monkeypatch: pytest.MonkeyPatch) -> None:
    for results in product((False, True), repeat=len(DETECTORS)):
        for detector, found in zip(DETECTORS, results, strict=True):
            monkeypatch.setitem(DETECTORS, detector, lambda *_, found=found: Finding(found, "1 run"))
        for name in ("any_epoch_may_write", "high_water_mark_is_lost", "task_exception_is_not_retrieved"):
            quick, full = (
                list_misses(*run_detectors(name, list(DETECTORS), Limits(), quick=each)) for each in (True, False)
            )
            assert quick == full
