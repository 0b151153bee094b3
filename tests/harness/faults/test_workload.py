"""Tests that the fault suite's callers, actors and disks record events accurately."""

import asyncio
import json
import logging
import os
import random
import subprocess
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest
from attrs import evolve

from callboard.core.hosts.host_events import Ended, EndReason, Granted, Retained
from callboard.core.hosts.tables import diff
from callboard.core.state.table_view import make_view
from callboard.core.state.versions import Policy
from callboard.host import ActorFailedError, BusyError, Host, OutcomeUnknownError
from callboard.protos.convert import encode_delta
from callboard.protos.generated import host_pb2
from callboard.transport import Code, Reason, Status, StatusError
from harness.checkers.activations import check_one_turn
from harness.checkers.history import Outcome, Phase, Recorder
from harness.checkers.membership import MEMBERS
from harness.checkers.verdict import Verdict
from harness.cluster.hosts import HostProcess
from harness.cluster.processes import DEADLINE_S, wait_until
from harness.faults import witness
from harness.faults.callers import Caller, Callers, Key, NotExecutedError, call_actor
from harness.faults.cluster import FaultCluster
from harness.faults.membership import MembershipWorkload
from harness.faults.nemesis.disk import lose_tail
from harness.faults.nemesis.process import MEASURED_FROM_NS, measure_ppm
from harness.faults.observers import LOG_LINES_MAX, capture_caller_logs, find_bad_lines, watch_tables
from harness.faults.schedules import Schedule
from harness.faults.workload_host import Journal, State, Trace, TracedHost, real_ns


@pytest.mark.process
@pytest.mark.slow
async def test_initial_actors_are_spread_over_all_hosts(tmp_path: Path) -> None:
    """Every host must start with actors, so that freezing any host early in a run produces a stale owner."""
    async with FaultCluster(tmp_path, Schedule("dealt", 1, 1, (), replicas=1, hosts=2)) as cluster:
        for host in cluster.hosts.values():
            host.start()
        await cluster.wait_members()
        callers = Callers(cluster, Recorder(), random.Random(1))
        try:
            await callers.start()
            client = callers._routers["c1"].client
            await wait_until(lambda: bool(callers.used) and client._invoker.tables.view is not None, what="a table")
            owners = [client.owner("Journal", key.partition("/")[2]) for key in callers.used if key.startswith("list/")]
        finally:
            await callers.close()
    assert [owner and owner.name for owner in owners[:10]] == ["h1", "h2"] * 5


@pytest.mark.process
@pytest.mark.slow
async def test_waiting_for_members_ignores_a_killed_incarnation(tmp_path: Path) -> None:
    """After a host restarts, the harness must wait for it to rejoin, or the final checks could run too early."""
    async with FaultCluster(tmp_path, Schedule("short", 1, 1, (), replicas=1, hosts=1)) as cluster:
        host, incarnations = cluster.hosts["h1"], []
        for _ in range(2):
            host.start()
            await cluster.wait_members()
            incarnations += [each.incarnation for each in await (await cluster.group.leader()).members()]
            host.kill()
    assert incarnations[0] < incarnations[1]


async def test_only_definite_errors_are_recorded_as_failed() -> None:
    recorder = Recorder()
    caller = Caller(recorder)

    def raising(error: Exception) -> Callable[[str], Awaitable[Any]]:
        async def call(_token: str) -> Any:
            raise error

        return lambda token: call_actor(call(token))

    for error, outcome in (
        (BusyError("full"), Outcome.FAIL),
        (ActorFailedError("StaleFenceError", "older"), Outcome.FAIL),
        (NotExecutedError("no"), Outcome.FAIL),
        (ActorFailedError("ZeroDivisionError", "oops"), Outcome.INFO),
        (OutcomeUnknownError("gone"), Outcome.INFO),
        (TimeoutError(), Outcome.INFO),
        (ActorFailedError("StoreUnavailableError", "the connection was closed during the commit"), Outcome.INFO),
    ):
        assert await caller.record_operation("append", "list/k", 1, raising(error)) is outcome
    processes = [operation.process for operation in recorder.history().operations]
    assert processes == [1, 1, 1, 1, 2, 3, 4], "a caller needs a new process id after an unknown outcome"


@pytest.mark.parametrize(
    ("function", "error", "verdict"),
    [
        ("append", BusyError("full"), Verdict.INVALID),
        ("read", BusyError("full"), Verdict.INVALID),
        ("append", ActorFailedError("StaleFenceError", "older"), Verdict.VALID),
        ("read", OutcomeUnknownError("gone"), Verdict.VALID),
    ],
)
async def test_turn_after_definite_error_is_a_violation(function: str, error: Exception, verdict: Verdict) -> None:
    recorder = Recorder()

    async def call(token: str) -> None:
        recorder.note("turn", token=token, host="h1")
        raise error

    outcome = await Caller(recorder).record_operation(
        function, "k", 1, lambda token: call_actor(call(token), reads=function == "read")
    )
    assert (outcome, check_one_turn(recorder.history()).verdict) == (Outcome.FAIL, verdict)


async def test_run_settles_after_every_caller_succeeds(monkeypatch: pytest.MonkeyPatch) -> None:
    outcomes = {source: [Outcome.OK, Outcome.FAIL] for source in ("c1", "c2")}
    monkeypatch.setattr(Callers, "read_list", AsyncMock(side_effect=lambda _, source, _key: outcomes[source].pop()))
    monkeypatch.setattr(Callers, "read_mark", read_mark := AsyncMock(return_value=Outcome.OK))
    cluster = Mock(clients=tuple(outcomes), replicas=["r1"], hosts={})
    keys = {(kind, 0): Key(f"{kind}/k") for kind in ("list", "mark")}
    assert await Callers(cluster, Recorder(), random.Random(1), current=keys).settle() == ["Journal/k"]
    assert outcomes == {"c1": [], "c2": []}
    assert [each.args[1] for each in read_mark.call_args_list] == ["c1", "c2"]


async def test_final_read_sees_all_writes_under_eventual_policy(monkeypatch: pytest.MonkeyPatch) -> None:
    stored, cached = [7], list[int]()

    async def call(_callers: Callers, _source: str, _key: str, method: str, *_: object) -> list[int]:
        if method == "append" and cached != stored:
            cached[:] = stored
            raise ActorFailedError("VersionConflictError", "a duplicate has written")
        return cached

    monkeypatch.setattr(Callers, "_call", call)
    cluster, recorder = Mock(clients=["c1"], schedule=Schedule("s", 1, 1, (), policy=Policy.EVENTUAL)), Recorder()
    await Callers(cluster, recorder, random.Random(1), used={"list/k": Key("list/k")}).stop()
    assert [each.fields["value"] for each in recorder.history().iter_notes("final")] == [stored]


def test_membership_operations_must_succeed_after_heal() -> None:
    missing = Callers(Mock(), Recorder(), random.Random(1)).list_missing(Phase.AFTER)
    assert {f"{each} ({MEMBERS})" for each in ("join", "leave", "remove", "list")} <= set(missing)


@pytest.mark.parametrize(("code", "result"), [(Code.NOT_FOUND, []), (Code.UNAVAILABLE, None)])
async def test_unknown_namespace_is_recorded_as_empty(
    code: Code, result: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(MembershipWorkload, "_ask", AsyncMock(side_effect=StatusError(code, "")))
    recorder = Recorder()
    await MembershipWorkload(recorder, random.Random(1), {}, Policy.EXCLUSIVE, 1000).read(Caller(recorder), "r1")
    assert [each.result for each in recorder.operations] == [result]


async def test_a_router_that_drops_its_table_is_detected() -> None:
    callers, router = Callers(Mock(), recorder := Recorder(), random.Random(1)), Mock()
    router._watch.view = router.client._invoker.tables.view = make_view(2, 8, {}, {})
    callers.spawn(callers._sample_router("router", router))
    await wait_until(lambda: bool(recorder.history().notes), what="a sample")
    router._watch.view = router.client._invoker.tables.view = None
    await wait_until(lambda: recorder.history().notes[-1].fields["version"] == 0, what="a sample without a table")
    await callers.close()


@pytest.mark.parametrize(("damage", "held"), [({}, [1, 3]), ({"from_version": 2}, [1]), ({"digest": b"other"}, [1])])
async def test_table_watcher_does_not_record_invalid_deltas(damage: dict[str, Any], held: list[int]) -> None:
    first, last = (make_view(version, 8, {}, {}) for version in (1, 3))
    deltas = diff(None, first), evolve(diff(first, last), **damage)
    updates = [host_pb2.WatchUpdate(table=encode_delta(each)).SerializeToString() for each in deltas]
    call = AsyncMock(read=AsyncMock(side_effect=[*updates, EOFError]), close=Mock())
    transport = Mock(dial=Mock(return_value=AsyncMock(stream=lambda _: call)))
    with pytest.raises(EOFError):
        await watch_tables("replica", "watch", recorder := Recorder(), transport)
    assert [each.fields["version"] for each in recorder.history().iter_notes("placement")] == held


def test_logged_version_conflicts_are_allowed_only_under_eventual(tmp_path: Path) -> None:
    turn, task = "WARNING an actor raised an exception: turn='a'\n", "a task failed\n"
    traceback = 'Traceback (most recent call last):\n  File "a.py", line 1, in f\n'
    conflict = f"{traceback}callboard.host.common.errors.VersionConflictError: a has version 2, not 1\n"
    (log := tmp_path / "log").write_text(
        (turn + conflict) * LOG_LINES_MAX + f"{turn}{traceback}KeyError: 1\n{task}{conflict}"
    )
    assert len(find_bad_lines(log, Policy.EXCLUSIVE)) == LOG_LINES_MAX
    assert len(find_bad_lines(log, Policy.EVENTUAL)) == 2


def test_the_exception_of_a_logged_traceback_is_kept(tmp_path: Path) -> None:
    log = tmp_path / "log"
    log.write_text('x\nTraceback (most recent call last):\n  File "a.py", line 1, in f\n    f()\nKeyError: 1\ny\n')
    assert find_bad_lines(log) == ["Traceback (most recent call last): KeyError: 1"]
    log.write_text('x\n  Traceback (most recent call last):\n    File "a.py", line 1, in f\n  KeyError: 1\ny\n')
    assert find_bad_lines(log) == ["Traceback (most recent call last):   KeyError: 1"]
    log.write_text("2026-01-01T00:00:00.000Z WARNING slow\n2026-01-01T00:00:00.000Z ERROR of a host\n")
    assert find_bad_lines(log) == ["2026-01-01T00:00:00.000Z ERROR of a host"]


def test_caller_error_logs_are_recorded(tmp_path: Path) -> None:
    recorder, logger = Recorder(), logging.getLogger("asyncio")
    with capture_caller_logs(tmp_path / "log", recorder):
        logger.warning("slow")
        logger.error("Task exception was never retrieved")
    logger.error("after the run")
    (note,) = recorder.history().iter_notes("log")
    assert note.fields["line"].endswith("[ERROR] asyncio: Task exception was never retrieved")


@pytest.mark.parametrize(
    ("error", "not_done"),
    [
        (Status(Code.FAILED_PRECONDITION, "", Reason.NOT_LEADER).error(), True),
        (Status(Code.UNAVAILABLE, "", Reason.NOT_APPLIED).error(), True),
        (StatusError(Code.UNAVAILABLE, "nothing was changed"), False),
        (StatusError(Code.UNAVAILABLE, "Connection refused", sent=False), True),
        (StatusError(Code.UNAVAILABLE, "the outcome is unknown: timed out"), False),
        (StatusError(Code.DEADLINE_EXCEEDED, "Deadline Exceeded"), False),
    ],
)
def test_definite_replica_rejections_are_classified(error: StatusError, *, not_done: bool) -> None:
    assert error.had_no_effect is not_done


@pytest.mark.parametrize("ended", ["", "right", "lease", "incarnation"])
async def test_cancelled_turn_is_recorded_only_if_its_grant_was_valid(
    ended: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    grant = SimpleNamespace(actor_type="Journal", slot=7)
    protocol = SimpleNamespace(incarnation=3, passes_lease_check=lambda _grant, _now_ms: ended != "right")
    trace = Trace(os.open(tmp_path / "trace", os.O_WRONLY | os.O_CREAT))
    host = SimpleNamespace(name="h1", protocol=protocol, trace=trace)
    monkeypatch.setattr(Journal, "host", host, raising=False)
    actor = Journal()
    left_ms = lambda: 0 if ended == "lease" else 400  # noqa: E731
    context = SimpleNamespace(actor_type="Journal", actor_id="k", fence=1, lease_remaining_ms=left_ms)
    context._activation = SimpleNamespace(grant=grant)
    actor.context, actor.state = cast("Any", context), State()
    turn = asyncio.ensure_future(actor.append(1, "7", hold_ms=60_000))
    await asyncio.sleep(0)
    during_ns = real_ns()
    protocol.incarnation += ended == "incarnation"
    turn.cancel()
    with pytest.raises(asyncio.CancelledError):
        await turn
    os.close(trace.descriptor)
    lines = [json.loads(line) for line in (tmp_path / "trace").read_text().splitlines()]
    assert len(lines) == (not ended)
    for line in lines:
        assert line["begun_ns"] < during_ns < line["ended_ns"]
        assert (line["actor"], line["host"], line["incarnation"], line["token"]) == ("Journal/k", "h1", 3, "7")


def test_slot_with_retained_actors_is_recorded_as_released(monkeypatch: pytest.MonkeyPatch) -> None:
    written: list[tuple[str, dict[str, Any]]] = []
    monkeypatch.setattr(Host, "_apply_effect", lambda *_: None)
    monkeypatch.setattr(TracedHost, "_write", lambda _, kind, **fields: written.append((kind, fields)))
    object.__new__(TracedHost)._apply_effect(Retained(cast("Any", SimpleNamespace(actor_type="Journal", slot=7))))
    assert written == [("ended", {"reason": "released", "first": 7, "count": 1})], "the report would show 2 owners"


def test_end_of_grant_is_recorded_with_the_incarnation_that_held_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Host, "_apply_effect", lambda *_: None)
    host: Any = object.__new__(TracedHost)
    monkeypatch.setattr(TracedHost, "protocol", SimpleNamespace(incarnation=3))
    monkeypatch.setattr(Host, "name", "h1")
    host.trace = Mock()
    spans: Any = (SimpleNamespace(actor_type="Journal", first=7, count=1, fence=1, without=()),)
    host._apply_effect(Granted(spans))
    host.protocol.incarnation = 0
    host._apply_effect(Ended(spans, EndReason.RELEASED))
    assert [each.kwargs["incarnation"] for each in host.trace.write.call_args_list] == [3, 3]


WRITER = """
import os, sys
from pathlib import Path
from harness.faults import witness
witness.install(Path(sys.argv[1]))
descriptor = os.open(sys.argv[2], os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
os.write(descriptor, bytes(100))
os.fdatasync(descriptor)
os.write(descriptor, bytes(23))
os.kill(os.getpid(), 9)
"""


def test_a_power_cut_discards_unsynced_writes(tmp_path: Path) -> None:
    seen, journal = tmp_path / "synced", tmp_path / "journal"
    command = [sys.executable, "-c", WRITER, str(seen), str(journal)]
    assert subprocess.run(command, check=False, timeout=DEADLINE_S).returncode == -9
    assert journal.stat().st_size == 123
    assert lose_tail(journal, witness.synced_bytes(seen, journal)) == 23
    assert journal.stat().st_size == 100
    assert lose_tail(journal, witness.synced_bytes(seen, journal)) == 0


def test_measured_clock_rate_ignores_samples_from_before_a_restart(tmp_path: Path) -> None:
    host = HostProcess("h1", 1, tmp_path, module=[], options={})

    def write(first_ns: int, last_ns: int, rate: float) -> None:
        with host.trace_path.open("a") as file:
            for at_ns in (first_ns, last_ns):
                line = {"kind": "clock", "at_ns": at_ns, "real_ns": at_ns, "host_ns": round(at_ns * rate)}
                file.write(json.dumps(line) + "\n")

    write(1, 1 + 2 * MEASURED_FROM_NS, 0.991)
    host.started_ns = 3 * MEASURED_FROM_NS
    assert measure_ppm(host) is None, "samples from an earlier process must be ignored"
    write(4 * MEASURED_FROM_NS, 5 * MEASURED_FROM_NS, 1.009)
    assert measure_ppm(host) == 9_000


def test_caller_warnings_are_recorded(tmp_path: Path) -> None:
    recorder = Recorder()
    with capture_caller_logs(tmp_path / "log", recorder):
        asyncio.sleep(0)  # type: ignore[unused-coroutine]
    (note,) = recorder.history().iter_notes("log")
    assert "was never awaited" in note.fields["line"]
