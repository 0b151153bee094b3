"""Tests how the fault suite loads a user's application, and judges and reports its result."""

from pathlib import Path

import pytest
from attrs import evolve

from callboard.core.state.versions import Policy
from harness.checkers.application import APPLICATION, check_application
from harness.checkers.history import Recorder
from harness.checkers.verdict import Verdict
from harness.faults.application import add_application, build_environment
from harness.faults.application_program import describe_error
from harness.faults.observers import find_bad_lines
from harness.faults.report.terminal import describe_run
from harness.faults.runner import run
from harness.faults.scenarios import SCENARIOS, on
from harness.faults.schedules import Schedule

MODULE = """
from callboard.host import Actor, method
from callboard.testing import Workload

class Account(Actor):
    @method
    async def fail(self) -> None:
        raise PermissionError from KeyError(1)

class Mine(Workload):
    actors = [Account]
    settle_ms = 0

    async def step(self, number):
        try:
            await self.retry(self.client.actor(Account, "a").fail)
        except Exception as error:
            assert error.error_type == "PermissionError"

    async def check(self):
        owed = 3
        assert owed == 2, "<b>1.500 ms</b>\\x1b[2J"
"""
SECOND = MODULE + "class Other(Mine): pass"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "name", "message"),
    [
        (MODULE, "missing", "No module named 'missing'"),
        ("x = 1\nx = 1 / 0", "mine.py", r"ZeroDivisionError.*\nin <module>, .*mine.py:2"),
        ("", "mine", "Workload: none; define one"),
        (SECOND, "mine", "Mine, Other; name one, as in APP=mine:Mine"),
        (MODULE.replace("async def check", "def check"), "mine", "Mine needs `async def check`"),
        (MODULE.replace("Account", "Journal"), "mine", "the suite has its own actor type Journal"),
    ],
    ids=["missing", "raises", "empty", "two", "incomplete", "taken"],
)
def test_an_unusable_application_is_rejected_before_the_run(tmp_path: Path, text: str, name: str, message: str) -> None:
    (tmp_path / "mine.py").write_text(text)
    with pytest.raises(ValueError, match=message):
        add_application(SCENARIOS, f"{tmp_path}/{name}")


@pytest.mark.slow
def test_only_schedules_with_all_guarantees_get_the_application(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(SECOND)
    found = add_application(SCENARIOS, reference := f"{tmp_path}/mine.py:Other")
    assert {(each.application, each.policy, each.web_server) for each in found} == {(reference, Policy.EXCLUSIVE, "")}
    with pytest.raises(ValueError, match="needs a schedule with policy exclusive"):
        add_application([evolve(found[0], policy=Policy.EVENTUAL)], reference)


def test_an_application_cannot_reach_the_cluster_of_its_users_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("CALLBOARD_ADDRESS", "CALLBOARD_ACTOR_STORE", "SHOP_MODE"):
        monkeypatch.setenv(name, "production")
    assert [name for name, value in build_environment("state.db").items() if value == "production"] == ["SHOP_MODE"]


@pytest.mark.parametrize(
    ("note", "verdict"),
    [
        (None, Verdict.NOT_EXERCISED),
        ({"finding": [], "stats": {"steps": 0}}, Verdict.NOT_EXERCISED),
        ({"finding": ["AssertionError"], "stats": {"steps": 0}}, Verdict.INVALID),
        ({"finding": [], "stats": {"steps": 1}}, Verdict.VALID),
    ],
)
def test_only_a_finished_workload_is_valid(note: dict[str, object] | None, verdict: Verdict) -> None:
    recorder = Recorder()
    if note:
        recorder.note(APPLICATION, **note)
    assert check_application(recorder.history()).verdict is verdict


def test_a_finding_shows_the_line_and_its_variables() -> None:
    def check(owed: int) -> None:
        raise AssertionError

    with pytest.raises(AssertionError) as raised:
        check(3)
    assert describe_error(raised.value)[-2:] == ["    raise AssertionError", "where owed = 3"]


def test_only_exceptions_of_the_applications_actors_are_excused(tmp_path: Path) -> None:
    record = "2027-01-05T12:30:15.548Z WARNING an actor raised an exception: turn='actors/{0}/7.run'\n"
    record += "KeyError: 1\n\nThe above...\n\nTraceback (most recent call last):\n  File 'a'\n{0}Error\n"
    (log := tmp_path / "h1.log").write_text("".join(map(record.format, ("MyJournal", "Journal", "Account"))))
    assert find_bad_lines(log, has_application=True) == ["Traceback (most recent call last): JournalError"]
    assert len(find_bad_lines(log)) == 3


@pytest.mark.slow
@pytest.mark.process
async def test_a_violated_invariant_fails_only_the_applications_verdict(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(MODULE)
    schedule = Schedule("mine", 1, 1, (on("hosts", "restart", "h1", 0, 1),), replicas=1, hosts=2)
    (schedule,) = add_application([schedule], f"{tmp_path}/mine")
    report = await run(tmp_path / "run", schedule, lambda _: None)
    assert report.problems == [APPLICATION]
    summary, page = "\n".join(describe_run(report.directory)), (report.directory / "report.html").read_text()
    assert "AssertionError: <b>1.500 ms</b>\\x1b[2J" in summary
    assert "AssertionError: &lt;b&gt;1.500 ms&lt;/b&gt;" in page
    assert "where owed = 3" in page
