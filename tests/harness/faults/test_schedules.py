"""Tests stored and generated fault schedules, and their validation."""

import argparse
import json
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from attrs import evolve, fields_dict

from callboard.core.state.versions import Policy
from harness.cluster.processes import REPOSITORY
from harness.faults.campaign import select_schedules
from harness.faults.cluster import ETCD, RAFT
from harness.faults.generator import draw
from harness.faults.nemesis import NEMESES
from harness.faults.nemesis.network import find_links, find_minority
from harness.faults.runner import SCHEDULE
from harness.faults.scenarios import CONTROLS, SCENARIOS
from harness.faults.schedules import GRANTED_MS, SHORT, FaultSpec, Schedule, load
from harness.faults.schedules import save as save_schedule
from harness.faults.validation import check
from harness.faults.verdicts import list_checkers
from harness.workloads.catalog import NAMES


@pytest.mark.slow
def test_schedules_are_valid_and_cover_all_faults(tmp_path: Path) -> None:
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
def test_invalid_schedule_is_rejected(changes: dict[str, Any], complaint: str, tmp_path: Path) -> None:
    example = json.loads(
        (REPOSITORY / "harness" / "faults" / "README.md").read_text().split("```json")[1].split("```")[0]
    )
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
def test_host_process_faults_are_rejected_for_web_server_workers(kind: str) -> None:
    fault = FaultSpec(kind, 1, 9, "hosts", "h1", {"ppm": 9500} if kind == "clock_rate" else {})
    check(Schedule("web", 1, 10, (FaultSpec("pause", 1, 9, "replicas"),), web_server="uvicorn"))
    with pytest.raises(ValueError, match=f"{kind} does not apply to web_server workers"):
        check(Schedule("web", 1, 10, (fault,), web_server="uvicorn"))


def test_parallel_link_faults_and_etcd_disk_faults_are_rejected() -> None:
    cut = FaultSpec("partition", 1, 9, "a", "h1")
    check(Schedule("two", 1, 10, (cut, cut, evolve(cut, kind="pause", lane="b"))))
    with pytest.raises(ValueError, match="need one lane, not a, b"):
        check(Schedule("two", 1, 10, (cut, evolve(cut, lane="b"))))
    with pytest.raises(ValueError, match="needs the engine pysyncobj"):
        check(Schedule("disk", 1, 10, (evolve(cut, kind="tail_loss", target="one"),), engine="etcd"))


def test_partition_from_replicas_spares_other_links() -> None:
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


@pytest.mark.slow
def test_generated_schedules_start_with_leader_fault() -> None:
    for schedule in (each for each in map(draw, range(140)) if each.replicas >= 3):
        first, *others = schedule.faults
        assert (first.target, schedule.require) == ("leader", ("failover",))
        assert 1000 * first.duration_s > schedule.replica_failover_ms
        assert first.at_s + first.duration_s < min(each.at_s for each in others)


def test_each_checker_has_a_schedule_that_must_make_it_fail() -> None:
    checkers = {name for policy in Policy for name in list_checkers(policy, NAMES)} - {"exactly_one"}
    assert checkers <= {checker for control in CONTROLS for checker in control.expect}


def test_scenarios_cover_lease_wait_and_host_failover() -> None:
    removing = [each for each in SCENARIOS if any(fault.kind == "host_removed" for fault in each.faults)]
    assert any(1000 * each.duration_s < each.times.lease_ms for each in removing)
    alone = [each.faults[0] for each in SCENARIOS if len(each.faults) == 1 and each.times == SHORT]
    bound_ms = SHORT.failure_timeout_ms + GRANTED_MS
    assert any((each.kind, each.lane) == ("kill", "hosts") and 1000 * each.duration_s > bound_ms for each in alone)


@pytest.mark.parametrize("engine", ["etcd", "pysyncobj"])
def test_scenario_allows_recovery_before_leader_freeze(engine: str) -> None:
    [scenario] = [each for each in SCENARIOS if each.name == f"leader-stays-away-on-{engine}"]
    crash, freeze = scenario.faults
    slow_start_ms, recovery_ms = 5000, scenario.times.failure_timeout_ms + GRANTED_MS
    assert 1000 * (freeze.at_s - crash.at_s - crash.duration_s) > slow_start_ms + recovery_ms
