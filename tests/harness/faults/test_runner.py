"""Tests how the fault runner injects faults, and how it decides whether a run has passed."""

import asyncio
import time
from contextlib import AsyncExitStack
from pathlib import Path
from random import Random
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock, patch

import pytest
from attrs import evolve

from callboard.host.client.invoker import Invoker
from harness.checkers.history import Note, RecordedFault, Recorder
from harness.checkers.verdict import CheckResult, Verdict
from harness.faults.callers import Callers
from harness.faults.cluster import FaultCluster
from harness.faults.generator import draw
from harness.faults.nemesis import NEMESES
from harness.faults.nemesis.registry import INJECTORS, Course, Nemesis
from harness.faults.runner import RunReport, UnsettledError, _Run, find_gaps, list_unexercised, run
from harness.faults.scenarios import CONTROLS
from harness.faults.schedules import FaultSpec, Schedule
from harness.faults.verdicts import MEANING, judge_run
from harness.faults.world import World
from tests.harness.faults.saved_runs import PAUSE
from tests.support.histories import history, note, operation, turn


@pytest.mark.slow
async def test_runner_injects_client_bugs_in_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The runner must inject a seeded client bug into its own process, because the clients run there."""
    correct, used = Invoker._attempt.__code__, []

    async def execute(_: _Run) -> None:
        used.append(Invoker._attempt.__code__)

    monkeypatch.setattr(_Run, "execute", execute)
    await run(tmp_path, Schedule("again", 1, 0, (), bug="unknown_outcomes_retried"), lambda _: None)
    assert (used[0] is correct, Invoker._attempt.__code__ is correct) == (False, True)


def test_each_worker_of_a_web_server_gets_actors() -> None:
    workers = {"h1-10": "a", "h1-11": "b", "h1-12": "c"}
    callers = Callers(Mock(hosts={"h1": Mock(members=workers.keys)}), Recorder(), Random(1))
    with patch.object(Callers, "_pick_actor_per_host", return_value=workers):
        assert [callers._pick_key("list", place).name for place in range(3)] == ["list/a", "list/b", "list/c"]


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_long_fault_is_not_timed_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The runner must let a fault finish, even if it lasts hours longer than the planned run."""

    async def long(_: FaultSpec, __: World) -> Course:
        yield "h1"
        yield "an effect"

    async def execute(self: _Run) -> None:
        await self._run_lane(self.schedule.faults, Mock(), time.monotonic())

    monkeypatch.setitem(NEMESES, "long", Nemesis(hits="processes"))
    monkeypatch.setitem(INJECTORS, "long", long)
    monkeypatch.setattr(_Run, "execute", execute)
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
async def test_rolling_restart_waits_for_readiness() -> None:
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


def make_single_host_world(ready: AsyncMock) -> World:
    host = Mock(started_ns=1, start_again=AsyncMock())
    host.name, host.reap = "h1", lambda: host.configure_mock(started_ns=2)
    cluster = Mock(processes=list, hosts={"h1": host}, ready=ready, schedule=Schedule("s", 1, 0, ()))
    return World(cluster, Recorder(), Random(1))


@pytest.mark.virtual_time
@pytest.mark.parametrize(("duration_s", "is_ready", "is_asked"), [(1, True, True), (1, False, True), (9, True, False)])
async def test_kill_fault_lasts_until_process_is_ready(*, duration_s: int, is_ready: bool, is_asked: bool) -> None:
    world = make_single_host_world(ready := AsyncMock(return_value=is_ready))
    run = _Run(Path(), world.cluster.schedule, world.recorder, print)
    lane = asyncio.ensure_future(run._run_fault(FaultSpec("kill", 0, duration_s, "hosts", "h1"), world))
    await asyncio.wait([lane], timeout=2)
    assert lane.done() == (not world.busy) == (is_ready and is_asked)
    lane.cancel()
    await asyncio.wait([lane])
    assert (ready.called, len(world.recorder.faults), world.begun) == (is_asked, 1, {("kill", "hosts")})


@pytest.mark.parametrize(("target", "fails"), [("h2", True), ("h1,h2", True), ("h1", False), ("all", False)])
async def test_fault_must_hit_every_named_target(*, target: str, fails: bool) -> None:
    world = make_single_host_world(AsyncMock(return_value=True))
    world.cluster.hosts["h2"] = Mock(alive=False)
    run = _Run(Path(), world.cluster.schedule, world.recorder, print)
    await run._run_fault(FaultSpec("kill", 0, 0, "hosts", target), world)
    assert ("target 'h2' was down" in "".join(list_unexercised(world.recorder.history()))) == fails


@pytest.mark.parametrize("kind", ["kill", "host_removed"])
@pytest.mark.parametrize("is_generated", [True, False])
async def test_only_a_generated_fault_may_have_no_target(*, kind: str, is_generated: bool) -> None:
    world, spec = make_single_host_world(AsyncMock(return_value=True)), FaultSpec(kind, 0, 0, "hosts")
    world.cluster.hosts["h1"] = Mock(alive=False)
    schedule = draw(1) if is_generated else evolve(draw(1), generated=False)
    await _Run(Path(), schedule, world.recorder, print)._run_fault(spec, world)
    assert ("target 'one' was down" in "".join(list_unexercised(world.recorder.history()))) != is_generated


# -- verdicts --------------------------------------------------------------------------------------------


def test_coverage_gaps_are_listed() -> None:
    moved = history(turn("h1", 0, 5), turn("h2", 6, 8, fence=2))
    kill = RecordedFault("kill", "h1", 1, 2, effect="killed, and gone")
    assert list_unexercised(evolve(moved, faults=(PAUSE, kill, RecordedFault("kill", "nobody", 1, 2)))) == []
    assert list_unexercised(evolve(history(turn("h1", 0, 5)), faults=(kill,))) == ["no actor moved, in spite of kill"]
    unproved = evolve(moved, faults=(RecordedFault("pause", "h1", 1, 2, problem="it ran on"),))
    assert list_unexercised(unproved) == ["no proof that pause on h1 had an effect: it ran on"]
    assert list_unexercised(history(note("missing", operations=["read of a list"]))) == ["no read of a list succeeded"]
    assert list_unexercised(evolve(moved, faults=(RecordedFault("kill", "nobody", 1, 2),))) == [
        "no fault found a target"
    ]
    seen, unseen, unanswered = (operation("read", 0, returned, key="list/k1") for returned in (5, 5, None))
    traced = note("turn", **turn("h1", 0, 5).fields, token=str(seen.number))
    (problem,) = list_unexercised(history(traced, operations=(seen, unseen, unanswered)))
    assert f"for 1 of the answered calls, first operation {unseen.number}," in problem


async def test_fault_aimed_at_leader_records_that_there_was_no_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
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
async def test_cancelled_run_records_active_fault(effect: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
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


def test_run_fails_on_errors_findings_or_coverage_gaps() -> None:
    checked = ("tables", Verdict.VALID), ("fences", Verdict.INVALID), ("logs", Verdict.NOT_EXERCISED)
    assert report(*checked).problems == ["fences", "logs", "no read"]
    assert report(*checked, failure="r1 does not run").problems == ["r1 does not run", "fences"]
    assert report(*checked, expect=("tables", "fences")).caught_by == "fences"
    assert report(*checked, expect=("fences",)).passed
    assert report(*checked, expect=("tables", "logs")).problems == ["nothing found by tables, logs"]


@pytest.mark.parametrize("checker", MEANING)
def test_known_failure_setting_tolerates_only_slow_failover(checker: str) -> None:
    run = evolve(report(("failover", Verdict.INVALID), (checker, Verdict.INVALID)), unexercised=[])
    assert "failover" in run.problems
    run.schedule = evolve(run.schedule, expected_failure="slow leader")
    assert (run.expected_failure, run.problems) == ("slow leader", [] if checker == "failover" else [checker])


@pytest.mark.parametrize("checker", ["failover", "minority_unavailable", "placement_converges"])
def test_run_fails_if_a_required_checker_was_not_exercised(checker: str) -> None:
    run = evolve(report((checker, Verdict.NOT_EXERCISED)), unexercised=[])
    assert run.passed
    run.schedule = evolve(run.schedule, require=(checker,), expected_failure="slow leader")
    assert run.problems == [checker]


def test_seeded_bug_counts_as_caught_only_with_the_expected_finding() -> None:
    def passes(line: str, *notes: Note) -> bool:
        run = history(*notes, note("log", process="h1", line=f"Traceback (most recent call last): {line}"))
        control = next(each for each in CONTROLS if each.name == "task_exception_is_not_retrieved")
        return RunReport(Path("run"), control, run, judge_run(run), []).passed

    started = note("phase", phase="before")
    assert passes("RuntimeError: seeded: nobody takes this", started)
    assert not passes("ImportError: no module", started)
    assert not passes("RuntimeError: seeded: nobody takes this")


def test_incomplete_history_is_reported() -> None:
    schedule = Schedule("s", 1, 9, (FaultSpec("pause", 1, 1, "hosts", "h1"),) * 2)
    appended = (operation("append", 0, 5, key="list/k1"),)
    whole = evolve(history(note("final", key="list/k1", value=[]), operations=appended), faults=(PAUSE, PAUSE))
    assert not list(find_gaps(whole, schedule))
    assert list(find_gaps(whole, evolve(schedule, has_short_log=True))) == ["no follower installed a snapshot"]
    assert list(find_gaps(evolve(whole, faults=(PAUSE,), notes=()), schedule)) == [
        "the history lacks faults of the schedule: pause",
        "the history lacks the last read of 1 of the lists, first list/k1",
    ]


async def test_a_run_fails_if_an_observer_dies(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = AsyncMock()
    parts = {"hosts": {}, "agents": {}, "replicas": {}, "postgres": None, "workload": None}
    cluster.__aenter__.return_value = Mock(processes=list, directory=tmp_path, **parts)
    monkeypatch.setattr("harness.faults.runner.FaultCluster", lambda *_: cluster)
    monkeypatch.setattr("harness.faults.runner.Callers", lambda *_: AsyncMock())
    monkeypatch.setattr("harness.faults.runner.observe", AsyncMock(side_effect=KeyError("voted_for")))
    monkeypatch.setattr(_Run, "_run_phases", lambda *_: asyncio.sleep(0))
    with pytest.raises(KeyError, match="voted_for"):
        await _Run(tmp_path, draw(1), Recorder(), print).execute()


async def test_measured_recovery_time_includes_the_leader_election(tmp_path: Path) -> None:
    cluster, recorder = AsyncMock(hosts={}, replicas={}, etcd={}, workload=None), Mock()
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
