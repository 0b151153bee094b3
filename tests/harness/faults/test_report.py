"""Tests the fault suite's reports, on the terminal and as HTML."""

import re
from html.parser import HTMLParser
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest
from attrs import evolve

from harness.checkers.history import Outcome, RecordedFault, Recorder, save
from harness.faults.__main__ import main
from harness.faults.callers import Callers
from harness.faults.campaign import describe_detections, format_stat, summarize
from harness.faults.report.document import render_list
from harness.faults.report.owners import EXCERPT_ROWS_MAX, render_excerpt
from harness.faults.report.run import PAGE, longest_wait_s
from harness.faults.report.terminal import describe_run, draw_timeline
from harness.faults.report.timeline import collect_states
from harness.faults.report.view import View
from harness.faults.runner import HISTORY, SCHEDULE, RunReport
from harness.faults.schedules import SHORT, Schedule
from harness.faults.schedules import save as save_schedule
from harness.faults.verdicts import HEADLINE
from tests.harness.faults.saved_runs import write_run
from tests.support.histories import MS, history, note, operation


def test_timeline_shows_only_observed_leadership() -> None:
    epochs = {0: 0, 500: 0, 1000: 2, 1500: 2, 2000: 0}
    polls = (note("replica", ms, replica="r1", alive=True, leads=bool(each), epoch=each) for ms, each in epochs.items())
    assert collect_states(View(history(*polls))) == {"r1": [(0, 1, 0), (1, 1.5, 2), (1.5, 2, 0)]}


def test_timeline_shows_killed_replica_as_down() -> None:
    polls = (note("replica", ms, replica="r1", alive=ms != 500, leads=False, epoch=0) for ms in (0, 500, 2000))
    assert collect_states(View(history(*polls))) == {"r1": [(0, 0, 0), (0, 0.5, -1), (2, 2, 0)]}


def test_terminal_timeline_shows_brief_leadership() -> None:
    epochs = {0: 0, 30_100: 2, 30_200: 2, 30_300: 0, 59_000: 0}
    polls = (note("replica", ms, replica="r1", alive=True, leads=bool(each), epoch=each) for ms, each in epochs.items())
    (row,) = (line for line in draw_timeline(View(history(*polls))) if line.split()[0] == "r1")
    assert row.count("█") == 1


def test_the_detail_view_shows_the_operations_of_a_finding() -> None:
    """The report must show both operations that a violation cites, even if those between them exceed the row limit."""
    appends = (operation("append", ms * MS, (ms + 1) * MS, f"v{ms}", key="list/k1") for ms in range(0, 200, 2))
    finding = {"checker": "lists", "explanation": ["list/k1: [0.000, 1.000] ms, and then [198.000, 199.000] ms"]}
    shown = re.findall(r"append\((v\d+)\)", render_excerpt(View(history(operations=tuple(appends))), finding))
    assert {"v0", "v198"} <= set(shown)
    assert len(set(shown)) == EXCERPT_ROWS_MAX


@pytest.mark.virtual_time
@pytest.mark.parametrize("last", Outcome)
async def test_longest_wait_spans_consecutive_failures(last: Outcome) -> None:
    outcomes = [Outcome.FAIL, Outcome.OK, *[Outcome.INFO] * 5, last]  # enough for the caller to switch actors
    recorder = Recorder(now_ns=lambda: (100 - len(outcomes)) * 1000 * MS)  # each call takes a second
    callers = Callers(Mock(hosts={"h1": Mock(members=lambda: {"h1"})}, clients=["c1"]), recorder, Random(1))
    callers._routers["c1"] = Mock(client=Mock(owner=lambda *_: None))

    async def call(*_: object) -> Outcome:
        callers.stopping = len(outcomes) == 1
        return outcomes.pop(0)

    await callers._work("list", 0, "c1", call)
    assert longest_wait_s(recorder.history()) == 6


class ParsedPage(HTMLParser):
    """Checks that a page is well-formed and self-contained, and collects its ids and text."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.open: list[str] = []
        self.ids: list[str] = []
        self.words = ""
        self.feed(page)
        assert self.open == [], "some elements are not closed"
        assert not re.search(r"url\(|@import|https?://| src=|<link|NaN", page), "external resource or NaN in page"

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.open += [tag] if tag != "meta" else []
        self.ids += [value for name, value in attrs if name == "id" and value]

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag

    def handle_data(self, data: str) -> None:
        self.words += data
        assert "`" not in data or not {"pre", "script"}.isdisjoint(self.open), f"raw backticks in {data!r}"


def test_remarks_are_separate_items_with_code_marked_up() -> None:
    assert (
        render_list(["1 < 2.", "Run `a <b>`."]) == "<ul><li>1 &lt; 2.</li><li>Run <code>a &lt;b&gt;</code>.</li></ul>"
    )


@pytest.mark.slow
def test_saved_runs_are_checked_again_and_explained(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for name in ("good", "bad"):
        write_run(tmp_path / name, stale=name == "bad")
    assert main([str(tmp_path)]) == 1
    output = capsys.readouterr().out
    assert output.startswith(f"{tmp_path / 'bad'}: failed: ")
    assert "tables is not exercised:\n  " in output, "a checker without input must be reported"
    assert output.count("a turn started with a stale fencing token") == 1
    assert f"tests/faults/test_live.py -m live -qs --fault-schedule {tmp_path}" in output
    assert max(map(float, re.findall(r"\d+\.\d{3}\b", output))) < 1000, "milliseconds since the run began"
    summary = summarize(tmp_path)
    assert format_stat(summary["faults"]) == "pause (2)"
    assert (summary["minority_unavailable"], summary["harness stalls"]) == ({"not exercised": 2}, 2)
    assert (summary["runs"], summary["operations"]) == (2, {"ok": 2, "fail": 4, "info": 2})
    page = ParsedPage((tmp_path / "good" / PAGE).read_text())
    assert set(page.ids) >= {"timeline", "latency", "owners", "verdicts", "faults", "files"}
    assert "pause on h1 <b>&; effect: stopped by SIGSTOP" in page.words, "history text must be escaped"
    assert "granted to h1/1, fence 1; ended: lease" in page.words
    assert "longest caller wait" in page.words
    assert "Harness stalls: 1." in page.words
    page = ParsedPage((tmp_path / "bad" / PAGE).read_text())
    assert page.ids[:2] == ["guarantees", "findings"]
    assert "Journal/k1 in detail" in page.words
    (asked_ms,) = set(re.findall(r"ran after (\d+\.\d{3}) ms", page.words))
    assert f"{asked_ms} ms, named above" in page.words, "the detail view must mark the stale store access"
    assert main([str(tmp_path / "good"), str(tmp_path / "nowhere")]) == 2
    assert "nowhere has no history.json" in capsys.readouterr().err
    (tmp_path / "bad" / HISTORY).write_text("[1]\n")
    assert main([str(tmp_path)]) == 2
    assert "history.json: Expected `object`" in capsys.readouterr().err


@pytest.mark.slow
def test_an_unfinished_run_is_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for name in ("finished", "killed"):
        write_run(tmp_path / name, stale=False)
    (tmp_path / "killed" / HISTORY).unlink()
    assert main([str(tmp_path)]) == 1
    assert "killed: failed: the run did not finish" in capsys.readouterr().out


@pytest.mark.slow
def test_a_terminal_shows_a_run_in_80_columns(tmp_path: Path) -> None:
    write_run(tmp_path, stale=True)
    unproved = RecordedFault("kill", "replica-2", 1, 2, problem="it ran on")
    recorded = RunReport.from_directory(tmp_path).history
    save(evolve(recorded, faults=(*recorded.faults, unproved)), tmp_path / HISTORY)
    RunReport.from_directory(tmp_path).write()
    lines = list(describe_run(tmp_path))
    assert any(line.endswith("kill replica-2: NO PROOF: it ran on") for line in lines)
    assert "no proof that kill on replica-2" in " ".join(" ".join(lines).split()).partition("The run FAILED: ")[2]
    assert tuple(re.findall(r"(\w+): ", "\n".join(lines))[:3]) == HEADLINE
    assert max(map(len, lines[:-1])) <= 80
    assert "Actor calls: 1 of 3 succeeded." in lines
    assert "  invalid single_activation: no two hosts with leases run one actor concurrently" in lines
    first, second = (line for line in lines if line[:21].endswith((" h1 ", " h2 ")))
    assert first.index("█") < second.index("█") < first.rindex("█"), "when each host served calls"


@pytest.mark.slow
def test_report_names_bug_and_custom_timeouts(tmp_path: Path) -> None:
    write_run(tmp_path, stale=False)
    for changed, shown in ((True, ["bug saves_are_dropped", "lease_ms 2600"]), (False, [])):
        times = evolve(SHORT, lease_ms=2600) if changed else SHORT
        save_schedule(Schedule("s", 1, 9, (), bug="saves_are_dropped" * changed, times=times), tmp_path / SCHEDULE)
        RunReport.from_directory(tmp_path).write()
        assert re.findall(r", ((?:bug|\w+_ms) \w+)", (tmp_path / PAGE).read_text()) == shown


@pytest.mark.slow
def test_seeded_bug_report_lists_all_failed_checkers(tmp_path: Path) -> None:
    run = tmp_path / "controls" / "stale" / "run-1"
    write_run(run, stale=True)
    save_schedule(Schedule("stale", 1, 9.0, (), expect=("logs", "single_activation")), run / SCHEDULE)
    RunReport.from_directory(run).write()
    name, found, others, page = describe_detections(tmp_path)
    assert (name, page) == ("stale, run 1 of at most 3:", f"  see {run / PAGE}")
    assert found.startswith("  `single_activation` found it:\n")
    assert "h2/1" in found, "the finding must list the conflicting turns"
    assert "other checkers also failed" in others
