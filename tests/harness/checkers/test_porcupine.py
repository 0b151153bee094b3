"""Porcupine agrees with the Python checkers on good and bad histories, and exposes a checker that is wrong."""

from pathlib import Path
from random import Random

import pytest
from attrs import evolve

from callboard.core.state.versions import Policy
from harness.checkers.history import History, Note, Operation, save
from harness.checkers.models import MemberSet
from harness.checkers.porcupine import CHECKER, KINDS, PAGES, find_binary, recheck
from harness.checkers.verdict import CheckResult, Verdict
from harness.faults.runner import HISTORY, SCHEDULE, RunReport
from harness.faults.schedules import Schedule
from harness.faults.schedules import save as save_schedule
from tests.harness.checkers.membership_histories import INVALID, VALID, acked, listed
from tests.support.histories import note, operation

SCHEDULED = Schedule("recheck", 1, 1, ())
LOST_JOIN = (acked("join", 0), listed(10, ""))


def check(directory: Path, *events: Operation | Note, schedule: Schedule = SCHEDULED) -> RunReport:
    find_binary()
    operations = tuple(each for each in events if isinstance(each, Operation))
    save(History(operations, notes=tuple(each for each in events if isinstance(each, Note))), directory / HISTORY)
    save_schedule(schedule, directory / SCHEDULE)
    return RunReport.from_directory(directory)


@pytest.mark.slow
@pytest.mark.parametrize("name", VALID | INVALID)
def test_porcupine_rechecks_membership_and_renders_a_violation(name: str, tmp_path: Path) -> None:
    result = check(tmp_path, acked("join", 0), *(VALID | INVALID)[name]).results[-1]
    assert (result.checker, result.verdict) == (CHECKER, Verdict.VALID)
    assert len(list(tmp_path.glob(PAGES))) == result.stats["not linearizable"] == (name in INVALID)


def draw_operation(random: Random, kind: str, number: int) -> Operation:
    some = [each for each in range(number) if random.random() < 0.6]
    one = random.randrange(number + 1)
    choices: dict[str, list[tuple[str, object, object]]] = {
        "mark": [("write", number, None), ("read", None, random.choice([None, one]))],
        "list": [("append", number, [*some, number]), ("read", None, some)],
        "members": [("join", number, None), ("leave", one, None), ("remove", one, bool(some)), ("list", None, some)],
    }
    function, argument, result = choices[kind][0] if number < 2 else random.choice(choices[kind])
    called, key = number + random.randrange(3), kind if kind == "members" else f"{kind}/k"
    if random.random() < 0.4:
        return operation(function, called, None, argument, key=key)
    return operation(function, called, called + random.randrange(3), argument, result, key=key)


@pytest.mark.slow
@pytest.mark.parametrize("count", [20, 300])
def test_both_checkers_agree_on_random_histories(count: int, tmp_path: Path) -> None:
    random, seen = Random(1), set[tuple[str, Verdict]]()
    for _ in range(count):
        operations = [draw_operation(random, kind, number) for kind in KINDS.values() for number in range(5)]
        *ours, result = check(tmp_path, *operations).results
        assert result.verdict is Verdict.VALID, (result, operations)
        seen |= {(each.checker, each.verdict) for each in ours}
    assert seen >= {(checker, verdict) for checker in KINDS for verdict in (Verdict.VALID, Verdict.INVALID)}


@pytest.mark.slow
@pytest.mark.parametrize("policy", [Policy.EXCLUSIVE, Policy.EVENTUAL])
def test_only_eventual_allows_stale_reads(policy: Policy, tmp_path: Path) -> None:
    stale = operation("append", 0, 1, 7, [7], key="list/k"), operation("read", 2, 3, None, [], key="list/k")
    result = check(tmp_path, *stale, schedule=evolve(SCHEDULED, policy=policy)).results[-1]
    assert (result.verdict, result.stats["not linearizable"]) == (Verdict.VALID, policy is Policy.EXCLUSIVE)


@pytest.mark.slow
def test_a_checker_that_accepts_everything_fails_the_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MemberSet, "step", lambda *_: ())
    report = check(tmp_path, *LOST_JOIN)
    assert CHECKER in report.problems
    assert report.results[-1].explanation == ("membership_linearizable says valid, Porcupine says invalid",)
    report.write()
    assert 'href="porcupine-members.html"' in (tmp_path / "report.html").read_text()


@pytest.mark.slow
def test_expected_violation_does_not_count_if_porcupine_disagrees(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(MemberSet, "initial", ("ghost",))
    control = evolve(SCHEDULED, expect=("membership_linearizable",))
    report = check(tmp_path, acked("join", 0), listed(10, "a"), note("phase", phase="before"), schedule=control)
    assert report.caught_by
    assert report.problems == [CHECKER]


@pytest.mark.slow
def test_porcupine_and_builtin_checker_must_cover_the_same_keys(tmp_path: Path) -> None:
    check(tmp_path, operation("write", 0, 1, 7, key="mark/k"))
    result = recheck(tmp_path / HISTORY, [CheckResult("membership_linearizable", Verdict.VALID)], 60)
    assert result.verdict is Verdict.INVALID


@pytest.mark.slow
def test_a_timeout_is_inconclusive(tmp_path: Path) -> None:
    report = check(tmp_path, *LOST_JOIN)
    result = recheck(tmp_path / HISTORY, [CheckResult("membership_linearizable", Verdict.VALID)], 0)
    assert result.verdict is Verdict.UNKNOWN
    assert evolve(report, results=[result]).passed


@pytest.mark.slow
def test_porcupine_failure_is_reported(tmp_path: Path) -> None:
    find_binary()
    result = recheck(tmp_path / "missing.json", [], 1)
    assert result.verdict is Verdict.INVALID
    assert "missing.json" in result.explanation[0]


def test_missing_go_toolchain_is_reported_without_failing_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("harness.cluster.programs.TOOLS", "/nonexistent")
    monkeypatch.setenv("PATH", str(tmp_path))
    result = recheck(tmp_path / HISTORY, [], 1)
    assert result.verdict is Verdict.NOT_EXERCISED
    assert "harness/setup.sh faults" in result.explanation[0]
    assert RunReport(tmp_path, SCHEDULED, History(), [result], []).passed
