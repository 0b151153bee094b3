"""Tests the fault suite's schedules, gates, reports and campaigns."""

from __future__ import annotations

import argparse
import asyncio
import json
import re
import time
from contextlib import AsyncExitStack
from html.parser import HTMLParser
from itertools import pairwise
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest
from attrs import evolve, fields_dict

from callboard.core.state.versions import Policy
from callboard.host import Client
from harness.checkers.history import Fault, Note, Outcome, Recorder, save
from harness.checkers.verdict import CheckResult, Verdict
from harness.cluster.processes import REPOSITORY
from harness.faults import pytest_plugin
from harness.faults.__main__ import main
from harness.faults.callers import Callers
from harness.faults.campaign import (
    describe_campaign,
    describe_detections,
    explain_failure,
    format_stat,
    is_out_of_time,
    parse_seeds,
    select_schedules,
    summarize,
)
from harness.faults.cluster import ETCD, RAFT, FaultCluster
from harness.faults.generator import COVERING_SEEDS, DURATION_S, draw
from harness.faults.nemesis import NEMESES
from harness.faults.nemesis.network import find_links, find_minority
from harness.faults.nemesis.registry import INJECTORS, Course, Nemesis
from harness.faults.report.owners import EXCERPT_ROWS_MAX, render_excerpt
from harness.faults.report.run import PAGE, longest_wait_s
from harness.faults.report.terminal import describe_run, draw_timeline
from harness.faults.report.timeline import collect_states
from harness.faults.report.view import View
from harness.faults.runner import HISTORY, SCHEDULE, RunReport, UnsettledError, _Run, find_gaps, list_unexercised, run
from harness.faults.scenarios import CONTROLS, SCENARIOS
from harness.faults.schedules import GRANTED_MS, SHORT, FaultSpec, Schedule, load
from harness.faults.schedules import save as save_schedule
from harness.faults.validation import check
from harness.faults.verdicts import HEADLINE, MEANING, list_checkers, run_checkers
from harness.faults.world import World
from harness.seeded_bugs import BUGS, Scope
from tests.seeded_bugs.detectors import OWN_TESTS
from tests.support.histories import MS, history, note, operation, turn

PAUSE = Fault("pause", "h1 <b>&", 1, 2, effect="stopped by SIGSTOP")


def test_the_timeline_shows_a_leader_only_between_polls_that_saw_it_lead() -> None:
    epochs = {0: 0, 500: 0, 1000: 2, 1500: 2, 2000: 0}
    polls = (note("replica", ms, replica="r1", alive=True, leads=bool(each), epoch=each) for ms, each in epochs.items())
    assert collect_states(View(history(*polls))) == {"r1": [(0, 1, 0), (1, 1.5, 2), (1.5, 2, 0)]}


def test_the_timeline_shows_a_killed_replica_as_down_until_it_answers() -> None:
    polls = (note("replica", ms, replica="r1", alive=ms != 500, leads=False, epoch=0) for ms in (0, 500, 2000))
    assert collect_states(View(history(*polls))) == {"r1": [(0, 0, 0), (0, 0.5, -1), (2, 2, 0)]}


def test_the_terminal_shows_a_leadership_that_is_shorter_than_one_character() -> None:
    epochs = {0: 0, 30_100: 2, 30_200: 2, 30_300: 0, 59_000: 0}
    polls = (note("replica", ms, replica="r1", alive=True, leads=bool(each), epoch=each) for ms, each in epochs.items())
    (row,) = (line for line in draw_timeline(View(history(*polls))) if line.split()[0] == "r1")
    assert row.count("█") == 1


def test_the_detail_view_shows_the_operations_of_a_finding() -> None:
    """More operations lie between the two named ones than the picture has rows."""
    appends = (operation("append", ms * MS, (ms + 1) * MS, f"v{ms}", key="list/k1") for ms in range(0, 200, 2))
    finding = {"checker": "lists", "explanation": ["list/k1: [0.000, 1.000] ms, and then [198.000, 199.000] ms"]}
    shown = re.findall(r"append\((v\d+)\)", render_excerpt(View(history(operations=tuple(appends))), finding))
    assert {"v0", "v198"} <= set(shown)
    assert len(set(shown)) == EXCERPT_ROWS_MAX


@pytest.mark.slow
async def test_a_run_seeds_a_bug_of_callers_in_its_own_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The command that a control prints would repeat the run without the bug otherwise."""
    correct, used = Client._attempt, []

    async def go(_: _Run) -> None:
        used.append(Client._attempt)

    monkeypatch.setattr(_Run, "execute", go)
    await run(tmp_path, Schedule("again", 1, 0, (), bug="unknown_outcomes_retried"), lambda _: None)
    assert (used[0] is correct, Client._attempt is correct) == (False, True)


@pytest.mark.virtual_time
@pytest.mark.parametrize("last", Outcome)
async def test_the_longest_wait_spans_all_unanswered_calls_of_one_caller(last: Outcome) -> None:
    outcomes = [Outcome.FAIL, Outcome.OK, *[Outcome.INFO] * 5, last]  # so many that the caller takes a fresh actor
    recorder = Recorder(now_ns=lambda: (100 - len(outcomes)) * 1000 * MS)  # each call takes a second
    callers = Callers(Mock(hosts={"h1": Mock(members=lambda: {"h1"})}, clients=["c1"]), recorder, Random(1))
    callers._routers["c1"] = Mock(client=Mock(owner=lambda *_: None))

    async def call(*_: object) -> Outcome:
        callers.stopping = len(outcomes) == 1
        return outcomes.pop(0)

    await callers._work("list", 0, "c1", call)
    assert longest_wait_s(recorder.history()) == 6


def test_each_worker_of_a_web_server_gets_actors() -> None:
    workers = {"h1-10": "a", "h1-11": "b", "h1-12": "c"}
    callers = Callers(Mock(hosts={"h1": Mock(members=workers.keys)}), Recorder(), Random(1))
    with patch.object(Callers, "_pick_actor_per_host", return_value=workers):
        assert [callers._pick_key("list", place).name for place in range(3)] == ["list/a", "list/b", "list/c"]


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_no_deadline_of_the_suite_ends_a_long_fault(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The deadlines are for starting and settling. On virtual time, two faults of hours outlast a run of seconds."""

    async def long(_: FaultSpec, __: World) -> Course:
        yield "h1"
        yield "an effect"

    async def go(self: _Run) -> None:
        await self._run_lane(self.schedule.faults, Mock(), time.monotonic())

    monkeypatch.setitem(NEMESES, "long", Nemesis(hits="processes"))
    monkeypatch.setitem(INJECTORS, "long", long)
    monkeypatch.setattr(_Run, "execute", go)
    fault = FaultSpec("long", 0, 10_000, "hosts", "h1")
    recorded = (await run(tmp_path, Schedule("long", 1, 1, (fault, fault)), lambda _: None)).history
    assert [(each.effect, each.problem) for each in recorded.faults] == [("an effect", "")] * 2


@pytest.mark.virtual_time
@pytest.mark.parametrize("kind", ["pause", "partition", "resets"])
async def test_a_slow_injection_does_not_shorten_a_fault(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lasted_s: list[float] = []

    async def slow(_: FaultSpec, __: World) -> Course:
        yield "h1"
        await asyncio.sleep(5)
        since_s = clock()
        try:
            yield "an effect"
        finally:
            lasted_s.append(clock() - since_s)

    clock = asyncio.get_running_loop().time
    monkeypatch.setitem(INJECTORS, kind, slow)
    monkeypatch.setattr("harness.faults.runner.time", SimpleNamespace(monotonic=clock, monotonic_ns=time.monotonic_ns))
    fault = FaultSpec(kind, 0, 3, "hosts", "h1")
    await _Run(tmp_path, Schedule("s", 1, 0, ()), Recorder(), print)._run_fault(fault, Mock())
    assert lasted_s == [pytest.approx(3)]


@pytest.mark.parametrize(
    ("code", "other_kind", "other_stays", "is_crash"),
    [
        (0, "restart", True, False),
        (-15, "restart", True, False),
        (70, "kill", False, True),
        (3, "restart", True, True),
        (3, "kill", True, False),
        (3, "restart", False, False),
    ],
)
async def test_a_crash_after_sigterm_counts_as_an_unexpected_exit(
    *, code: int, other_kind: str, other_stays: bool, is_crash: bool
) -> None:
    recorder, host = Recorder(), Mock(stop=AsyncMock(return_value=code))
    cluster = Mock(processes=list, hosts=["h1", "h2"] if other_stays else ["h1"])
    await World(cluster, recorder, Random(1), begun={("restart", "hosts"), (other_kind, "hosts")}).stop(host)
    assert [each.fields["expected"] for each in recorder.history().iter_notes("process")] == [False] * is_crash


@pytest.mark.virtual_time
async def test_a_restart_ends_a_process_only_when_the_one_before_is_ready() -> None:
    calls = Mock()
    replicas = {"r1": calls.r1, "r2": calls.r2}
    for replica in replicas.values():
        replica.stop, replica.start_again = AsyncMock(return_value=0), AsyncMock()
        replica.name = "r"
    calls.ready = AsyncMock(side_effect=[False, True] * 2)
    world = World(Mock(processes=list, replicas=replicas, ready=calls.ready), Recorder(), Random(1))
    _ = [step async for step in INJECTORS["restart"](FaultSpec("restart", 0, 0, "replicas", "all"), world)]
    order = " ".join(name for name, *_ in calls.mock_calls)
    assert order.startswith("r1.stop r1.start ready ready r2.stop r2.start ready ready ")


def world_of_h1(ready: AsyncMock) -> World:
    host = Mock(started_ns=1, start_again=AsyncMock())
    host.name, host.reap = "h1", lambda: host.configure_mock(started_ns=2)
    cluster = Mock(processes=list, hosts={"h1": host}, ready=ready, schedule=Schedule("s", 1, 0, ()))
    return World(cluster, Recorder(), Random(1))


@pytest.mark.virtual_time
@pytest.mark.parametrize(("duration_s", "is_ready", "is_asked"), [(1, True, True), (1, False, True), (9, True, False)])
async def test_a_kill_lasts_until_its_process_is_ready_or_the_run_ends(
    *, duration_s: int, is_ready: bool, is_asked: bool
) -> None:
    world = world_of_h1(ready := AsyncMock(return_value=is_ready))
    run = _Run(Path(), world.cluster.schedule, world.recorder, print)
    lane = asyncio.ensure_future(run._run_fault(FaultSpec("kill", 0, duration_s, "hosts", "h1"), world))
    await asyncio.wait([lane], timeout=2)
    assert lane.done() == (not world.busy) == (is_ready and is_asked)
    lane.cancel()
    await asyncio.wait([lane])
    assert (ready.called, len(world.recorder.faults), world.begun) == (is_asked, 1, {("kill", "hosts")})


@pytest.mark.parametrize(("target", "fails"), [("h2", True), ("h1,h2", True), ("h1", False), ("all", False)])
async def test_a_fault_has_to_hit_each_process_that_it_names(*, target: str, fails: bool) -> None:
    world = world_of_h1(AsyncMock(return_value=True))
    world.cluster.hosts["h2"] = Mock(alive=False)
    run = _Run(Path(), world.cluster.schedule, world.recorder, print)
    await run._run_fault(FaultSpec("kill", 0, 0, "hosts", target), world)
    assert ("target 'h2' was down" in "".join(list_unexercised(world.recorder.history()))) == fails


@pytest.mark.parametrize("kind", ["kill", "host_removed"])
@pytest.mark.parametrize("is_generated", [True, False])
async def test_only_a_generated_fault_may_have_no_target(*, kind: str, is_generated: bool) -> None:
    world, spec = world_of_h1(AsyncMock(return_value=True)), FaultSpec(kind, 0, 0, "hosts")
    world.cluster.hosts["h1"] = Mock(alive=False)
    schedule = draw(1) if is_generated else evolve(draw(1), generated=False)
    await _Run(Path(), schedule, world.recorder, print)._run_fault(spec, world)
    assert ("target 'one' was down" in "".join(list_unexercised(world.recorder.history()))) != is_generated


def test_seeds_are_given_as_ranges() -> None:
    found = {text: parse_seeds(text, 6.5 * DURATION_S) for text in ("", "7", "1-65", "7-")}
    assert found == {"": range(0), "7": range(7, 8), "1-65": range(1, 66), "7-": range(7, 14)}


@pytest.mark.parametrize(
    ("changes", "complaint"),
    [
        ({"fault_time": "soon"}, "soon"),
        ({"fault_seeds": "1-"}, "has no end"),
        ({"fault_seeds": "9-3"}, "has no seed"),
        ({"fault_seeds": "few"}, "'few' must look like"),
        ({"fault_schedule": ["missing.json"]}, "missing.json is not a schedule"),
    ],
)
def test_bad_options_are_reported(changes: dict[str, Any], complaint: str, pytestconfig: pytest.Config) -> None:
    with pytest.raises(ValueError, match=complaint):
        select_schedules(argparse.Namespace(**{**vars(pytestconfig.option), **changes}))


def test_all_kinds_are_used_and_generated_one_after_the_other_in_each_lane(tmp_path: Path) -> None:
    schedules = [draw(seed) for seed in range(60)]
    assert {fault.kind for schedule in (*schedules, *SCENARIOS) for fault in schedule.faults} == NEMESES.keys()
    for schedule in schedules:
        for lane in {fault.lane for fault in schedule.faults}:
            assert schedule.engine == "etcd" or lane != "etcd"
            faults = [fault for fault in schedule.faults if fault.lane == lane]
            assert all(before.at_s + before.duration_s < after.at_s for before, after in pairwise(faults))
    for schedule in (*schedules, *SCENARIOS, *CONTROLS):
        save_schedule(schedule, tmp_path / SCHEDULE)
        assert load(tmp_path / SCHEDULE) == schedule
        check(schedule)


@pytest.mark.parametrize(
    ("changes", "complaint"),
    [
        ({"kind": "kil"}, "kind 'kil' must be one of: .*kill, "),
        ({"targt": "h2"}, "'targt' is not one of kind, "),
        ({"target": "h1,h4"}, "target 'h4' must be one of: h1, h2, h3 "),
        ({"target": "one,h1"}, "target 'one' must be one of: h1, h2, h3 "),
        ({"name": "../mine"}, "name '../mine' is not a valid directory name"),
        ({"target": "leader"}, "in lane 'hosts': target 'leader' must be one of"),
        ({"lane": "servers", "target": "leader"}, "in lanes other than 'replicas' and 'etcd' this fault hits hosts"),
        ({"lane": "replica", "target": "majority"}, "in lane 'replica': .* would hit hosts"),
        ({"lane": "Etcd", "target": "one"}, "in lane 'Etcd': .* would hit hosts"),
        ({"times": {"lease_ms": 2500}}, "times: lease 2500 ms is not above"),
        ({"kind": "clock_rate", "parameters": {"ppm": -20}}, "ppm -20 is too small to be measured"),
        ({"kind": "clock_rate", "parameters": {"ppm": -2_000_000}}, "ppm -2000000 must be a number from -999999"),
        ({"target": "h1,h1"}, "target 'h1,h1' has a name twice"),
        ({"duration_s": -2}, "must not be negative"),
        ({"lane": "etcd", "target": "one"}, "target 'one' must be one of"),
        ({"kind": "partition", "parameters": {"stile": "refuse"}}, "parameter 'stile' must be one of: style, from"),
        (
            {"kind": "partition", "parameters": {"style": "refused"}},
            "style 'refused' must be one of: black_hole, refuse",
        ),
        ({"kind": "resets"}, "parameter 'pause_ms' must be a number"),
        ({"kind": "full_disk", "target": "all"}, "target 'all' must be one of"),
        ({"kind": "host_removed", "target": "h1,h2"}, "target 'h1,h2' must be one of: h1, h2, h3, one$"),
        ({"kind": "hung"}, "this fault needs a web_server"),
        ({"times": {"lease": 9000}}, "'lease' is not one of lease_ms, "),
        ({"bug": "gaet"}, "bug 'gaet' is not in .* lease_check_ignores_expiry, "),
        (
            {
                "replicas": 1,
                "faults": [{"kind": "tail_loss", "lane": "a", "target": "follower", "at_s": 0, "duration_s": 1}],
            },
            "target 'follower' must be one of",
        ),
        ({"replicas": 0}, ">= 1 - at `..replicas`"),
        ({"settle_s": -1}, "settle_s -1 must be above 0"),
        ({"settle_s": 301}, "settle_s 301 must be above 0 and at most 300"),
        ({"kind": "resets", "lane": "network", "parameters": {"pause_ms": -1}}, "pause_ms -1 must "),
        ({"times": {"margin_ms": 0}}, "times: .*--margin.* 1ms to 1000h"),
        ({"times": {"drain_ms": 0}}, "times: .*--drain.* 1ms to 1000h"),
        ({"times": {"margin_ms": -1}}, "margin.*-1"),
        ({"finding": "late"}, "finding 'late' needs a checker in expect"),
        ({"long_turns": 4}, "<= 1.0 - at `..long_turns`"),
        ({"expect": ["save"]}, "expect 'save' must be one of: .*turn_based, "),
        ({"store": "redis"}, "store 'redis' must be one of: sqlite, postgres"),
        ({"policy": "strict"}, "'strict' - at `..policy`"),
        ({"policy": "barrier", "store": "postgres"}, "store 'postgres' does not apply to policy barrier"),
        ({"policy": "eventual", "require": ["grants"]}, "require 'grants' must be one of"),
        ({"kind": "store_outage"}, "needs the store postgres"),
        ({"kind": "bridge"}, "target 'h1' is not a replica"),
        ({"engine": "etdc"}, "engine 'etdc' must be one of"),
        ({"web_server": "unicorn"}, "web_server 'unicorn' must be one of"),
    ],
)
def test_a_misspelled_fault_is_rejected(changes: dict[str, Any], complaint: str, tmp_path: Path) -> None:
    example = json.loads((REPOSITORY / "harness" / "README.md").read_text().split("```json")[1].split("```")[0])
    options = argparse.Namespace(fault_schedule=[tmp_path / SCHEDULE])
    (tmp_path / SCHEDULE).write_text(json.dumps(example))
    assert len(select_schedules(options)) == 1
    (example if changes.keys() & (fields_dict(Schedule).keys() - {"duration_s"}) else example["faults"][0]).update(
        changes
    )
    (tmp_path / SCHEDULE).write_text(json.dumps(example))
    with pytest.raises(ValueError, match=complaint):
        select_schedules(options)


@pytest.mark.parametrize("kind", ["pause", "host_removed", "clock_rate"])
def test_a_fault_of_a_hosts_own_process_is_rejected_under_a_web_server(kind: str) -> None:
    fault = FaultSpec(kind, 1, 9, "hosts", "h1", {"ppm": 9500} if kind == "clock_rate" else {})
    check(Schedule("web", 1, 10, (FaultSpec("pause", 1, 9, "replicas"),), web_server="uvicorn"))
    with pytest.raises(ValueError, match=f"{kind} does not apply to web_server workers"):
        check(Schedule("web", 1, 10, (fault,), web_server="uvicorn"))


def test_two_schedules_of_one_name_are_rejected(tmp_path: Path) -> None:
    paths = [tmp_path / "a.json", tmp_path / "b.json"]
    for path in paths:
        save_schedule(draw(1), path)
    with pytest.raises(ValueError, match="two schedules have the name 'seed-1-etcd-eventual-postgres'"):
        select_schedules(argparse.Namespace(fault_schedule=paths))


def test_faults_of_links_need_one_lane_and_faults_of_disks_the_embedded_engine() -> None:
    cut = FaultSpec("partition", 1, 9, "a", "h1")
    check(Schedule("two", 1, 10, (cut, cut, evolve(cut, kind="pause", lane="b"))))
    with pytest.raises(ValueError, match="need one lane, not a, b"):
        check(Schedule("two", 1, 10, (cut, evolve(cut, lane="b"))))
    with pytest.raises(ValueError, match="needs the engine pysyncobj"):
        check(Schedule("disk", 1, 10, (evolve(cut, kind="tail_loss", target="one"),), engine="etcd"))


def test_replicas_hosts_and_callers_can_be_cut_off_from_the_replicas_alone() -> None:
    of_replica = [("r1", "r2"), ("r2", "r1" + RAFT), ("r1", "r1" + ETCD)]
    pairs = [*of_replica, ("r2", "r1" + ETCD), ("h1", "r1"), ("c1", "r1"), ("c1", "h1"), ("h1", "h2")]
    links = {pair: SimpleNamespace(source=pair[0], target=pair[1]) for pair in pairs}
    world: Any = SimpleNamespace(cluster=SimpleNamespace(replicas=("r1", "r2"), links=links))
    for hit, cut in {"r1": of_replica, "h1": [("h1", "r1")], "c1": [("c1", "r1")]}.items():
        assert [(link.source, link.target) for link in find_links([hit], world, from_replicas=True)] == cut


@pytest.mark.parametrize(
    ("etcd", "cut", "minority"),
    [
        (False, "ab ac", "a"),
        (False, "ab", ""),  # a bridge
        (False, "ab ac bc", "abc"),
        (True, "ab ac bc", ""),
        (True, "ae", ""),  # a can still relay through the others
        (True, "ae be ac bc", "ab"),  # most replicas, but no quorum of etcd
    ],
)
def test_a_minority_has_no_path_to_a_quorum(*, etcd: bool, cut: str, minority: str) -> None:
    pairs = ["ab", "ac", "bc", "ha", "hb", *(["ae", "be", "ce"] if etcd else [])]
    links: Any = {each: SimpleNamespace(source=each[0], target=each[1].replace("e", "a" + ETCD)) for each in pairs}
    world: Any = SimpleNamespace(cluster=SimpleNamespace(replicas=dict.fromkeys("abc"), links=links, etcd=etcd))
    assert find_minority([links[each] for each in cut.split()], world) == set(minority)


def test_each_generated_schedule_begins_with_a_long_fault_of_the_leader_on_its_own() -> None:
    for schedule in (each for each in map(draw, range(140)) if each.replicas >= 3):
        first, *others = schedule.faults
        assert (first.target, schedule.require) == ("leader", ("failover",))
        assert 1000 * first.duration_s > schedule.replica_failover_ms
        assert first.at_s + first.duration_s < min(each.at_s for each in others)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_the_shortest_campaign_covers_all_policies_engines_and_stores(seed: int, tmp_path: Path) -> None:
    leave_run(tmp_path / "earlier", stale=False)
    results = RunReport.from_directory(tmp_path / "earlier").write()
    (tmp_path / "earlier" / "results.json").write_text(json.dumps(results | {"stats": {"live_s": 2}}))
    options = argparse.Namespace(fault_schedule=[], fault_seeds=f"{seed}-", fault_time="1s")
    runs = [each for each in select_schedules(options) if not is_out_of_time(each, tmp_path, options)]
    assert len({(each.policy, each.store) for each in runs}) == len(runs) == COVERING_SEEDS
    assert {each.policy for each in runs} == set(Policy)
    assert {each.engine for each in runs} == {"pysyncobj", "etcd"}


def test_a_campaign_reports_the_distribution_of_recovery_times() -> None:
    *_, measured, empty = describe_campaign({"recovery_s": {"failover": [*range(1, 21)], "convergence": []}})
    assert (measured.split(), empty.split()) == (
        ["failover", "20", "1.0", "10.5", "18.0", "20.0"],
        ["convergence", "0"],
    )


def test_each_process_bug_has_a_control_or_its_own_test_and_each_checker_has_a_control() -> None:
    covered = {control.bug for control in CONTROLS} | OWN_TESTS.keys()
    assert {bug.name for bug in BUGS.values() if bug.needs is Scope.PROCESSES} <= covered
    checkers = {name for policy in Policy for name in list_checkers(policy)} - {"exactly_one"}
    assert checkers <= {checker for control in CONTROLS for checker in control.expect}


def test_scenarios_check_the_wait_for_a_lease_and_the_takeover_after_a_crash() -> None:
    removing = [each for each in SCENARIOS if any(fault.kind == "host_removed" for fault in each.faults)]
    assert any(1000 * each.duration_s < each.times.lease_ms for each in removing)
    alone = [each.faults[0] for each in SCENARIOS if len(each.faults) == 1 and each.times == SHORT]
    bound_ms = SHORT.failure_timeout_ms + GRANTED_MS
    assert any((each.kind, each.lane) == ("kill", "hosts") and 1000 * each.duration_s > bound_ms for each in alone)


@pytest.mark.parametrize("engine", ["etcd", "pysyncobj"])
def test_the_freeze_after_a_crash_of_the_leader_begins_late_enough_to_be_checked(engine: str) -> None:
    [scenario] = [each for each in SCENARIOS if each.name == f"leader-stays-away-on-{engine}"]
    crash, freeze = scenario.faults
    slow_start_ms, recovery_ms = 5000, scenario.times.failure_timeout_ms + GRANTED_MS
    assert 1000 * (freeze.at_s - crash.at_s - crash.duration_s) > slow_start_ms + recovery_ms


def test_the_readme_names_every_verdict() -> None:
    named = set(re.findall(r"`([a-z_]+)`", (REPOSITORY / "harness" / "README.md").read_text()))
    assert MEANING.keys() <= named


# -- verdicts --------------------------------------------------------------------------------------------


def test_gates_name_what_a_run_did_not_exercise() -> None:
    moved = history(turn("h1", 0, 5), turn("h2", 6, 8, fence=2))
    kill = Fault("kill", "h1", 1, 2, effect="killed, and gone")
    assert list_unexercised(evolve(moved, faults=(PAUSE, kill, Fault("kill", "nobody", 1, 2)))) == []
    assert list_unexercised(evolve(history(turn("h1", 0, 5)), faults=(kill,))) == ["no actor moved, in spite of kill"]
    unproved = evolve(moved, faults=(Fault("pause", "h1", 1, 2, problem="it ran on"),))
    assert list_unexercised(unproved) == ["no proof that pause on h1 had an effect: it ran on"]
    assert list_unexercised(history(note("missing", operations=["read of a list"]))) == ["no read of a list succeeded"]
    assert list_unexercised(evolve(moved, faults=(Fault("kill", "nobody", 1, 2),))) == ["no fault found a target"]
    seen, unseen, unanswered = (operation("read", 0, returned, key="list/k1") for returned in (5, 5, None))
    traced = note("turn", **turn("h1", 0, 5).fields, token=str(seen.number))
    (gate,) = list_unexercised(history(traced, operations=(seen, unseen, unanswered)))
    assert f"for 1 of the answered calls, first operation {unseen.number}," in gate


async def test_a_fault_of_the_leader_reports_if_no_replica_led(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def aimed(spec: FaultSpec, world: World) -> Course:
        yield ",".join(await world.pick(spec.target, world.cluster.replicas))
        yield "an effect"

    monkeypatch.setitem(NEMESES, "aimed", Nemesis(hits="processes"))
    monkeypatch.setitem(INJECTORS, "aimed", aimed)
    monkeypatch.setattr("harness.faults.world.LEADER_S", 0)
    schedule, recorder = Schedule("s", 1, 0, (), replicas=1), Recorder()
    cluster = FaultCluster(tmp_path, schedule)  # whose replica is never started
    async with AsyncExitStack() as stack:
        stack.push_async_callback(cluster.group.close)
        fault = FaultSpec("aimed", 0, 0, "replicas", "leader")
        await _Run(tmp_path, schedule, recorder, print)._run_fault(fault, World(cluster, recorder, Random(1)))
    assert [each.target for each in recorder.faults] == ["replica-1 (no replica led)"]


@pytest.mark.parametrize("effect", ["", "an effect"])
async def test_a_run_that_ends_early_records_the_fault_that_lasts(
    effect: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def endless(_: FaultSpec, __: World) -> Course:
        yield "h1"
        injected.set()
        yield effect or await asyncio.get_running_loop().create_future()

    monkeypatch.setitem(INJECTORS, "clock_rate", endless)
    injected, recorder = asyncio.Event(), Recorder()
    run = _Run(tmp_path, Schedule("s", 1, 0, ()), recorder, print)
    lane = asyncio.ensure_future(run._run_fault(FaultSpec("clock_rate", 0, 600, "hosts", "h1"), Mock()))
    await injected.wait()
    lane.cancel()
    await asyncio.gather(lane, return_exceptions=True)
    assert [(each.effect, each.problem) for each in recorder.faults] == [
        (effect, "" if effect else "the run ended first")
    ]


def report(*results: tuple[str, Verdict], expect: tuple[str, ...] = (), failure: str = "") -> RunReport:
    notes = (note("failure", text=failure, unsettled=False),) if failure else (note("phase", phase="before"),)
    checked = [CheckResult(checker, verdict) for checker, verdict in results]
    return RunReport(Path("run"), Schedule("s", 1, 10, (), expect=expect), history(*notes), checked, ["no read"])


def test_a_run_fails_on_errors_findings_or_gates() -> None:
    checked = ("tables", Verdict.VALID), ("fences", Verdict.INVALID), ("logs", Verdict.NOT_EXERCISED)
    assert report(*checked).problems == ["fences", "logs", "no read"]
    assert report(*checked, failure="r1 does not run").problems == ["r1 does not run", "fences"]
    assert report(*checked, expect=("tables", "fences")).caught_by == "fences"
    assert report(*checked, expect=("fences",)).passed
    assert report(*checked, expect=("tables", "logs")).problems == ["nothing found by tables, logs"]


@pytest.mark.parametrize("checker", MEANING)
def test_an_expected_failure_excuses_only_a_late_failover(checker: str) -> None:
    run = evolve(report(("failover", Verdict.INVALID), (checker, Verdict.INVALID)), unexercised=[])
    assert "failover" in run.problems
    run.schedule = evolve(run.schedule, expected_failure="slow leader")
    assert (run.expected_failure, run.problems) == ("slow leader", [] if checker == "failover" else [checker])


@pytest.mark.parametrize("checker", ["failover", "minority_unavailable", "placement_converges"])
def test_a_schedule_can_require_a_fault_dependent_checker(checker: str) -> None:
    run = evolve(report((checker, Verdict.NOT_EXERCISED)), unexercised=[])
    assert run.passed
    run.schedule = evolve(run.schedule, require=(checker,), expected_failure="slow leader")
    assert run.problems == [checker]


def test_a_control_counts_only_by_the_expected_finding() -> None:
    def passes(line: str, *notes: Note) -> bool:
        run = history(*notes, note("log", process="h1", line=f"Traceback (most recent call last): {line}"))
        control = next(each for each in CONTROLS if each.name == "a_task_is_lost")
        return RunReport(Path("run"), control, run, run_checkers(run), []).passed

    started = note("phase", phase="before")
    assert passes("RuntimeError: seeded: nobody takes this", started)
    assert not passes("ImportError: no module", started)
    assert not passes("RuntimeError: seeded: nobody takes this")


# -- what a run leaves -----------------------------------------------------------------------------------


class Structure(HTMLParser):
    """Tags that are opened and closed, ids, and the words between them."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.open: list[str] = []
        self.ids: list[str] = []
        self.words = ""
        self.feed(page)
        assert self.open == [], "every element is closed"
        assert not re.search(r"url\(|@import|https?://| src=|<link|NaN", page), "the page needs nothing but itself"

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.open += [tag] if tag != "meta" else []
        self.ids += [value for name, value in attrs if name == "id" and value]

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag

    def handle_data(self, data: str) -> None:
        self.words += data


def leave_run(directory: Path, *, stale: bool) -> None:
    """Leave what a run has recorded in which an actor moved from h1 to h2; with `stale`, h1 acts once more."""
    recorder = Recorder()
    for outcome in Outcome:
        recorder.complete(recorder.invoke(recorder.new_process(), "append", "list/k1", 1), outcome, [1])
    recorder.complete(recorder.invoke(recorder.new_process(), "write", "mark/k2", 1), Outcome.FAIL)
    recorder.note("phase", phase="during")
    recorder.faults.append(PAUSE)
    now_ns = recorder.now_ns()
    for place, (host, fence) in enumerate((("h1", 1), ("h2", 2), *([("h1", 1)] if stale else []))):
        at_ns = now_ns + 10 * place * MS
        slots: dict[str, Any] = {"host": host, "incarnation": 1, "first": 0, "count": 256}
        recorder.note("granted", at_ns=at_ns, fence=fence, **slots)
        served: dict[str, Any] = {"actor": "Journal/k1", "host": host, "incarnation": 1, "fence": fence}
        recorder.note("turn", at_ns=at_ns, begun_ns=at_ns, ended_ns=at_ns + MS, **served)
        recorder.note("ended", at_ns=at_ns + 5 * MS, reason="lease", **slots)
    if stale:
        recorder.note("passed", asked_ns=now_ns + 35 * MS, access="load", **served)
    recorder.note("phase", at_ns=now_ns + 40 * MS, phase="after")
    recorder.note("stall", at_ns=now_ns + 40 * MS, late_ms=1)
    save_schedule(Schedule("seed-4", 4, 9.0, ()), directory / SCHEDULE)
    save(recorder.history(), directory / HISTORY)


@pytest.mark.slow
def test_saved_runs_are_checked_again_and_explained(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for name in ("good", "bad"):
        leave_run(tmp_path / name, stale=name == "bad")
    assert main([str(tmp_path)]) == 1
    said = capsys.readouterr().out
    assert said.startswith(f"{tmp_path / 'bad'}: failed: ")
    assert "tables is not exercised:\n  " in said, "a checker that had nothing to look at says so"
    assert said.count("a turn started with a stale fencing token") == 1
    assert f"again: .venv/bin/python -m pytest tests/faults/test_live.py -m live --fault-schedule {tmp_path}" in said
    assert max(map(float, re.findall(r"\d+\.\d{3}\b", said))) < 1000, "milliseconds since the run began"
    summary = summarize(tmp_path)
    assert format_stat(summary["faults"]) == "pause (2)"
    assert (summary["minority_unavailable"], summary["harness stalls"]) == ({"not exercised": 2}, 2)
    assert (summary["runs"], summary["operations"]) == (2, {"ok": 2, "fail": 4, "info": 2})
    page = Structure((tmp_path / "good" / PAGE).read_text())
    assert set(page.ids) >= {"timeline", "latency", "owners", "verdicts", "faults", "files"}
    assert "pause on h1 <b>&; effect: stopped by SIGSTOP" in page.words, "what comes from histories is escaped"
    assert "granted to h1/1, fence 1; ended: lease" in page.words
    assert "longest caller wait" in page.words
    assert "Harness stalls: 1." in page.words
    page = Structure((tmp_path / "bad" / PAGE).read_text())
    assert page.ids[:2] == ["guarantees", "findings"]
    assert "Journal/k1 in detail" in page.words
    (asked_ms,) = set(re.findall(r"ran after (\d+\.\d{3}) ms", page.words))
    assert f"{asked_ms} ms, named above" in page.words, "the close look shows the access that the gate let pass"
    assert main([str(tmp_path / "good"), str(tmp_path / "nowhere")]) == 2
    assert "nowhere has no history.json" in capsys.readouterr().err
    (tmp_path / "bad" / HISTORY).write_text("[1]\n")
    assert main([str(tmp_path)]) == 2
    assert "history.json: Expected `object`" in capsys.readouterr().err


@pytest.mark.slow
def test_an_unfinished_run_is_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for name in ("finished", "killed"):
        leave_run(tmp_path / name, stale=False)
    (tmp_path / "killed" / HISTORY).unlink()
    assert main([str(tmp_path)]) == 1
    assert "killed: failed: the run did not finish" in capsys.readouterr().out


@pytest.mark.slow
def test_only_the_last_run_of_a_control_has_to_find_its_bug(tmp_path: Path) -> None:
    for seed, exit_code in ((1, 1), (2, 0)):
        leave_run(run := tmp_path / f"run-{seed}", stale=seed == 2)
        save_schedule(Schedule("stale", seed, 9.0, (), expect=("single_activation",)), run / SCHEDULE)
        assert main([str(tmp_path)]) == exit_code


def session_in(directory: Path, **options: str) -> Any:
    usual: dict[str, Any] = {"fault_dir": ".", "fault_seeds": "", "fault_time": None, "fault_schedule": []}
    return SimpleNamespace(rootpath=directory, option=SimpleNamespace(**usual | options))


@pytest.mark.parametrize("name", ["seeds", "time", "schedule"])
def test_a_session_ignores_no_option_of_live_runs(tmp_path: Path, name: str, pytestconfig: pytest.Config) -> None:
    usual = pytestconfig.getini("addopts")
    pytest_plugin.pytest_configure(session_in(tmp_path, markexpr="live", **{f"fault_{name}": "1"}))
    for markexpr in ("control", usual[usual.index("-m") + 1]):
        with pytest.raises(pytest.UsageError, match=f"--fault-{name} needs -m live"):
            pytest_plugin.pytest_configure(session_in(tmp_path, markexpr=markexpr, **{f"fault_{name}": "1"}))


def test_a_history_without_its_faults_or_last_reads_does_not_count() -> None:
    schedule = Schedule("s", 1, 9, (FaultSpec("pause", 1, 1, "hosts", "h1"),) * 2)
    appended = (operation("append", 0, 5, key="list/k1"),)
    whole = evolve(history(note("final", key="list/k1", value=[]), operations=appended), faults=(PAUSE, PAUSE))
    assert not list(find_gaps(whole, schedule))
    assert list(find_gaps(whole, evolve(schedule, has_short_log=True))) == ["no follower installed a snapshot"]
    assert list(find_gaps(evolve(whole, faults=(PAUSE,), notes=()), schedule)) == [
        "the history lacks faults of the schedule: pause",
        "the history lacks the last read of 1 of the lists, first list/k1",
    ]


@pytest.mark.parametrize("earlier", ["earlier", "controls/stale/run-1"])
def test_earlier_runs_do_not_count_for_a_campaign(tmp_path: Path, earlier: str) -> None:
    config = session_in(tmp_path)
    pytest_plugin.pytest_configure(config)
    leave_run(tmp_path / earlier, stale=False)
    with pytest.raises(pytest.UsageError, match="has earlier runs"):
        pytest_plugin.pytest_configure(config)


@pytest.mark.slow
def test_a_terminal_shows_a_run_in_80_columns(tmp_path: Path) -> None:
    leave_run(tmp_path, stale=True)
    unproved = Fault("kill", "replica-2", 1, 2, problem="it ran on")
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
def test_a_run_names_its_bug_and_unusual_times(tmp_path: Path) -> None:
    leave_run(tmp_path, stale=False)
    for changed, shown in ((True, ["bug saves_are_dropped", "lease_ms 2600"]), (False, [])):
        times = evolve(SHORT, lease_ms=2600) if changed else SHORT
        save_schedule(Schedule("s", 1, 9, (), bug="saves_are_dropped" * changed, times=times), tmp_path / SCHEDULE)
        RunReport.from_directory(tmp_path).write()
        assert re.findall(r", ((?:bug|\w+_ms) \w+)", (tmp_path / PAGE).read_text()) == shown


@pytest.mark.slow
def test_a_control_reports_what_found_its_bug_and_what_else_was_found(tmp_path: Path) -> None:
    run = tmp_path / "controls" / "stale" / "run-1"
    leave_run(run, stale=True)
    save_schedule(Schedule("stale", 1, 9.0, (), expect=("logs", "single_activation")), run / SCHEDULE)
    RunReport.from_directory(run).write()
    name, found, others, page = describe_detections(tmp_path)
    assert (name, page) == ("stale, run 1 of at most 3:", f"  see {run / PAGE}")
    assert found.startswith("  `single_activation` found it:\n")
    assert "h2/1" in found, "with the turns that show it"
    assert "other checkers also failed" in others


def test_the_reason_comes_first_when_a_run_did_not_start(tmp_path: Path) -> None:
    first, where, again = explain_failure(tmp_path, {"problems": ["r1 does not run"], "results": []}).splitlines()
    assert first == "r1 does not run"
    assert str(tmp_path) in where
    assert again.endswith(SCHEDULE)


async def test_a_run_fails_if_an_observer_dies(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = AsyncMock()
    cluster.__aenter__.return_value = Mock(hosts={}, replicas={}, processes=list, directory=tmp_path, postgres=None)
    monkeypatch.setattr("harness.faults.runner.FaultCluster", lambda *_: cluster)
    monkeypatch.setattr("harness.faults.runner.Callers", lambda *_: AsyncMock())
    monkeypatch.setattr("harness.faults.runner.observe", AsyncMock(side_effect=KeyError("voted_for")))
    monkeypatch.setattr(_Run, "_run_phases", lambda *_: asyncio.sleep(0))
    with pytest.raises(KeyError, match="voted_for"):
        await _Run(tmp_path, draw(1), Recorder(), print).execute()


async def test_the_bound_of_a_whole_cluster_includes_the_election_after_the_heal(tmp_path: Path) -> None:
    cluster, recorder = AsyncMock(hosts={}, replicas={}, etcd={}), Mock()
    cluster.group.wait_ready.side_effect = TimeoutError
    collaborators = patch.multiple(
        "harness.faults.runner", MembershipWorkload=Mock(), ConvergenceProbe=lambda *_: AsyncMock()
    )
    with (
        collaborators,
        patch.multiple(_Run, _run_for=AsyncMock(), _run_faults=AsyncMock()),
        pytest.raises(UnsettledError),
    ):
        await _Run(tmp_path, draw(1), recorder, print)._run_phases(cluster, Mock(), AsyncMock(spawn=Mock()))
    assert [call.args for call in recorder.note.call_args_list].count(("whole",)) == 2
