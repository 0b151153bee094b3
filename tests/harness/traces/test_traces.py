"""Tests that TLC accepts the implementation's traces and rejects invalid ones."""

import asyncio
from collections import Counter
from pathlib import Path

import pytest
from rich.console import Console

from harness.demo import load
from harness.demo.tour import Tour, run_tour
from harness.modelcheck.traces import Trace, diagnose, validate_traces
from harness.traces import runs
from harness.traces.gather import SUBJECTS, TraceSet, count_actions
from harness.traces.tracelines import TraceError, read_files
from harness.traces.traces import (
    NEVER,
    check_coverage,
    describe_skipped,
    gather_from_processes,
    list_actions,
    list_known_lines,
    list_observations,
    run,
)

RUNS = 2
"""The number of simulated runs per specification. `make verify ONLY=traces` uses 200."""
SEEDS_MAX = 100


@pytest.mark.slow
@pytest.mark.parametrize("name", SUBJECTS)
def test_tlc_accepts_simulator_traces(name: str) -> None:
    """The simulator's traces must conform to the TLA+ specification, and together cover its actions."""
    subject = SUBJECTS[name]
    gathered = subject.simulate(range(RUNS), 3)
    missing = (
        {*list_actions(subject), *list_observations(subject)}
        - NEVER.get(name, {}).keys()
        - count_actions(gathered.traces).keys()
    )
    # Any code change alters which seeds reach the rare actions, so search more seeds until none is missing.
    further = (trace for seed in range(RUNS, SEEDS_MAX) for trace in subject.simulate([seed], 3).traces)
    while missing and (trace := next(further, None)):
        if added := missing & count_actions([trace]).keys():
            gathered.traces.append(trace)
            missing -= added
    result = run(name, gathered, whole=True)
    assert [trace.label for trace, _ in result.stuck] == []
    assert result.zero == [], "actions that no trace has"


@pytest.mark.parametrize("name", SUBJECTS)
def test_every_action_appears_in_a_trace_or_is_exempt(name: str) -> None:
    subject = SUBJECTS[name]
    assert set(list_actions(subject)) - set(list_known_lines(subject)) <= NEVER.get(name, {}).keys()


def test_uncovered_actions_need_a_valid_reason() -> None:
    seen = {"Act": 3}
    assert check_coverage(["Act", "Other"], seen, {}) == ["no trace has Other"]
    assert check_coverage(["Act", "Other"], seen, {"Other": "why"}) == []
    assert check_coverage(["Act"], seen, {"Act": "why"}) == ["Act occurred despite its exemption: why"]


@pytest.mark.slow
def test_a_rejected_trace_is_explained() -> None:
    subject = SUBJECTS["ExclusiveHandoff"]
    (trace,) = subject.simulate([2], 1).traces
    at = next(at for at, line in enumerate(trace.lines) if line["name"] == "LeaseStarts")
    shorter = Trace("without its lease", trace.lines[:at] + trace.lines[at + 1 :], trace.constants)
    stuck = diagnose(subject.spec, shorter)
    assert stuck.line["name"] == "Accept"
    assert stuck.number > at
    assert "FALSE" in stuck.before["lease"]


@pytest.mark.slow
def test_trace_with_unowned_slot_is_accepted() -> None:
    cordoned = (SUBJECTS["ExclusiveHandoff"].simulate([seed], 1) for seed in range(1, SEEDS_MAX, 4))
    gathered = next(it for it in cordoned if any(line.get("o") == 0 and line.get("m") for line in it.traces[0].lines))
    assert run("ExclusiveHandoff", gathered, whole=False).stuck == []


@pytest.mark.slow
def test_a_store_access_without_a_lease_check_is_rejected() -> None:
    subject, records, gathered = SUBJECTS["ExclusiveHandoff"], runs.record_exclusive(2).records, TraceSet()
    without_lease_check = [each for each in records if each["event"] != "Effect"]
    other_fences = [{**each, "fence": 10**6} if each["event"] == "StoreAccepts" else each for each in records]
    for variant in (records, without_lease_check, other_fences):
        subject.project(variant, "seed 2", 1, gathered)
    assert len(gathered.traces) == 3
    assert validate_traces(subject.spec, gathered.traces).accepted == {0}


@pytest.mark.slow
def test_a_trace_with_a_number_below_zero_is_rejected() -> None:
    subject = SUBJECTS["Membership"]
    (trace,) = subject.simulate([1], 1).traces
    call, apply, *rest = trace.lines
    wrong = Trace("a version below zero", (call, {**apply, "v": -1}, *rest), trace.constants)
    assert validate_traces(subject.spec, [trace, wrong]).accepted == {0}


@pytest.mark.process
@pytest.mark.slow
def test_demo_passes_and_its_traces_are_accepted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(load, "PACE_S", 0.25)  # fewer calls than in the real demo
    tour, stats = asyncio.run(run_tour(tmp_path, Console(), Tour))
    load.show(tour, stats)
    assert tour.failures == []
    assert len(tour.events) == 7
    assert all(event.moved == event.minimum for event in tour.events)
    gathered = gather_from_processes("ExclusiveHandoff", read_files(tmp_path.glob("trace-*.jsonl")), 16)
    assert len(gathered.traces) == 16
    result = run("ExclusiveHandoff", gathered, whole=False)
    assert [trace.label for trace, _ in result.stuck] == []
    taken = {"Upsert", "Remove", "Accept", "Release", "ApplyConfirm", "WaitRunsOut", "Effect"}
    taken |= {"RemoveTombstone", "StartEpoch"}
    assert taken <= result.seen.keys()


def test_non_trace_files_give_a_one_line_error(tmp_path: Path) -> None:
    path = tmp_path / "trace.jsonl"
    with pytest.raises(TraceError, match="cannot read trace file"):
        read_files([path])
    path.write_text('{"event": "Crash"}\n')
    with pytest.raises(TraceError, match=r"trace\.jsonl:1: not a trace event: at_ns, process or event is missing"):
        read_files([path])
    path.write_text('{"at_ns": 1, "process": "host h1", "event": "Truncated"}\n')
    with pytest.raises(TraceError, match=r"trace\.jsonl:1: the trace was truncated here"):
        read_files([path])
    path.write_text("no\n")
    with pytest.raises(TraceError, match=r"trace\.jsonl:1: not a line of JSON"):
        read_files([path])


def test_virtual_time_trace_file_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "trace.jsonl"
    reply = '{"at_ns": %d, "process": "host h1", "event": "RecvReply", "now_ms": %d, "serve_until_ms": 20000}\n'
    path.write_text(reply % (0, 1000) + reply % (7_000_000_000, 8000))
    assert len(read_files([path])) == 2
    path.write_text(reply % (0, 1000) + reply % (50_000_000, 8000))
    with pytest.raises(TraceError, match="host h1 counted 7000 ms in 50 ms of real time: a run on virtual time"):
        read_files([path])


def test_skipped_traces_are_counted_by_reason() -> None:
    sets = [TraceSet(left_out=Counter(retained=2), not_checked=4), TraceSet(left_out=Counter(retained=1))]
    lines = [line.strip() for line in describe_skipped(sets)]
    assert lines == ["7 traces skipped", "4  not sampled; see --slots", "3  retained"]
