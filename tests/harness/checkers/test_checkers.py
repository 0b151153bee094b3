"""Tests that each checker accepts valid histories, catches seeded bugs and reports empty ones as not exercised."""

from collections.abc import Callable
from typing import Any

import pytest
from attrs import evolve

from callboard.core.state.versions import Policy
from harness.checkers.activations import check_exactly_one, check_one_turn, check_single_activation, check_turn_based
from harness.checkers.effects import check_acknowledged_once, check_fences, check_saves
from harness.checkers.grants import check_grants, check_leases
from harness.checkers.history import History, Note, Outcome, RecordedFault
from harness.checkers.owned_keys import check_keys_run, check_single_owner
from harness.checkers.processes import check_logs, check_processes, check_replicas
from harness.checkers.recovery import check_failover, check_recovery
from harness.checkers.tables import check_barrier_order, check_tables
from harness.checkers.verdict import CheckResult, Verdict
from harness.faults.runner import measure_recovery
from harness.faults.verdicts import judge_run
from harness.workloads.catalog import NAMES
from tests.support.histories import MS, history, note, operation, turn

S = 1000


def store(fence: int, at_ms: int = 0, *, accepted: bool = True) -> Note:
    return note("store", at_ms, actor="Journal/k1", fence=fence, accepted=accepted, host="x", incarnation=3)


def granted(host: str, fence: int, first: int = 0, at_ms: int = 0, without: tuple[str, ...] = ()) -> Note:
    return note("granted", at_ms, host=host, incarnation=1, first=first, count=4, fence=fence, without=without)


def admits(fence: int, asked_ms: int) -> Note:
    return note("admits", 99, host="x", incarnation=1, asked_ns=asked_ms * MS, grants=[[0, fence]])


def passed(fence: int, asked_ms: int) -> Note:
    return note("passed", actor="Journal/k1", host="h1", incarnation=1, fence=fence, asked_ns=asked_ms * MS)


def table(host: str, version: int, digest: str = "d") -> Note:
    return note("table", host=host, incarnation=1, version=version, digest=digest)


def replica(name: str, index: int, digest: str, *, epoch: int = 1, leads: bool = False, **more: Any) -> Note:
    state: dict[str, Any] = {
        "generation": 0,
        "applied_index": index,
        "state_digest": digest,
        "epoch": epoch,
        "leads": leads,
    }
    return note("replica", replica=name, alive=True, **state, **more)


def vote(term: int, voted_for: str, directory: str = "d1") -> Note:
    return replica("r1", 5, "a", directory=directory, vote_term=term, voted_for=voted_for)


def log(line: str) -> Note:
    return note("log", process="r1", line=line)


def ended(*, expected: bool) -> Note:
    return note("process", name="h1", what="exited", code=1, expected=expected)


def settled(at_ms: int) -> Note:
    return note("settled", at_ms, actors=["Journal/k1"])


def failure(*, unsettled: bool) -> Note:
    return note("failure", text="not everything works again", unsettled=unsettled)


def key(incarnation: int, fence: int, begun_ms: int, leased_ms: int) -> Note:
    return note(
        "key", key="a", host="x", incarnation=incarnation, fence=fence, begun_ns=begun_ms * MS, leased_ns=leased_ms * MS
    )


EXPECTED_KEYS = note("keys_wanted", 20, keys=["a", "b"], since_ns=10 * MS)
LATER_CLOCKS = (RecordedFault("clock_rate", "h1", 5 * S * MS, 6 * S * MS),)
WATCHED = note("watched", processes=["r1", "h1"])
VALID_HISTORIES: tuple[tuple[Callable[[History], CheckResult], tuple[Note, ...]], ...] = (
    (check_single_activation, (turn("x", 0, 5), turn("x", 6, 8), turn("y", 9, 12, fence=2))),
    (check_turn_based, (turn("x", 0, 5, chain="1"), turn("x", 1, 4, chain="1"), turn("y", 3, 12))),
    (check_one_turn, (note("turn", token="1"), note("turn", token="2"))),
    (check_exactly_one, (settled(12), turn("x", 10, 11), turn("y", 12, 13))),
    (check_fences, (store(1), store(2), store(1, accepted=False))),
    (check_fences, (turn("y", 1000, 1010, fence=2), store(1, 1050))),  # within the timestamp tolerance
    (check_grants, (granted("x", 5), granted("y", 6), granted("x", 7), granted("x", 5, first=4))),
    (check_grants, (granted("x", 1), turn("x", 1, 2), granted("y", 2, first=4), granted("y", 2, at_ms=3))),
    (check_grants, (turn("x", 1, 9), granted("y", 2, at_ms=3, without=("k1",)))),
    (check_grants, (granted("y", 2, at_ms=3), admits(1, asked_ms=2), admits(2, asked_ms=4))),
    (check_leases, (turn("x", 1, 2), turn("y", 10, 11, fence=2), passed(1, 10), passed(2, 20))),
    (check_tables, (table("x", 1), table("x", 3), table("y", 3))),
    (check_replicas, (replica("r1", 5, "a", leads=True), replica("r2", 5, "a"), replica("r2", 6, "b", epoch=2))),
    (check_replicas, (vote(3, "nobody"), vote(3, "r2"), vote(1, "nobody", "d2"), vote(4, "r1"), vote(6, "nobody"))),
    (check_logs, (log("[error] the disk is full"), note("watched", processes=["h1"]))),
    (check_barrier_order, (note("order", violations=[]),)),
    (check_processes, (WATCHED, ended(expected=True))),
    (check_recovery, (settled(5),)),
    (check_single_owner, (key(1, 1, 0, 1), key(1, 1, 0, 2), key(1, 1, 3, 4), key(2, 2, 5, 6))),
    (check_keys_run, (key(1, 1, 0, 11), EXPECTED_KEYS, note("backed_off", 21, keys=["b"]))),
)
INVALID_HISTORIES: tuple[tuple[Callable[[History], CheckResult], tuple[Note, ...], str], ...] = (
    (check_single_activation, (turn("x", 0, 100), turn("x", 10, 20), turn("y", 50, 60)), "two incarnations run"),
    (check_single_activation, (turn("x", 0, 5), turn("y", 6, 7, fence=2), turn("x", 8, 9)), "a stale fencing token"),
    (check_turn_based, (turn("x", 0, 5), turn("x", 4, 6)), "two turns of one actor"),
    (check_turn_based, (turn("x", 0, 5, chain="1"), turn("x", 1, 4, chain="2")), "two turns of one actor"),
    (check_one_turn, (note("turn", token="1"), note("turn", token="1")), "operation 1 had 2 turns"),
    (check_exactly_one, (settled(0), turn("x", 10, 11), turn("y", 12, 13)), "in 2 places"),
    (check_exactly_one, (settled(20), turn("x", 10, 11)), "runs nowhere"),
    (check_single_owner, (key(1, 1, 0, 1), key(2, 2, 3, 3), key(1, 1, 0, 4)), "two functions run key a"),
    (check_single_owner, (key(1, 1, 0, 1), key(2, 1, 3, 4)), "did not rise"),
    (check_keys_run, (key(1, 1, 0, 9), note("backed_off", 11, keys=["b"]), EXPECTED_KEYS), "settled: a, b"),
    (check_fences, (store(2), store(1, 7)), "by x/3 under fence 1 at 7.000 ms was accepted after one under 2"),
    (check_fences, (store(1), store(1, accepted=False)), "was rejected although"),
    (check_fences, (turn("y", 1000, 1010, fence=2), store(1, 1500)), "a turn under 2 had ended"),
    (check_grants, (granted("x", 5), granted("y", 5, first=3)), "slot 3 under fence 5 is granted to x/1 and to y/1"),
    (check_grants, (granted("y", 2, at_ms=3), admits(1, asked_ms=4)), "slot 0 under fence 2 is granted"),
    (check_grants, (turn("x", 1, 9), granted("y", 2, at_ms=3, without=("k2",))), "slot 0 under fence 2 is granted"),
    (check_leases, (turn("x", 1, 2), turn("y", 10, 11, fence=2), passed(1, 11)), "the lease check of h1/1 ran"),
    (check_tables, (table("x", 2), table("x", 1)), "x/1 installs version 1 after 2"),
    (check_tables, (table("x", 2), table("y", 2, "e")), "version 2 has digest d at x and e at y"),
    (check_replicas, (replica("r1", 5, "a"), replica("r2", 5, "b")), "position 5 has digest a at r1, b at r2"),
    (check_replicas, (replica("r1", 5, "a", leads=True), replica("r2", 6, "b", leads=True)), "epoch 1 is held by r1"),
    (check_replicas, (vote(3, "r2"), vote(3, "r1")), "was in term 3 and voted for r2, but later in term 3"),
    (check_replicas, (vote(3, "r2"), vote(3, "nobody")), "later in term 3 and voted for nobody"),
    (check_replicas, (vote(3, "r2"), vote(2, "nobody")), "later in term 2"),
    (check_barrier_order, (note("order", violations=["lock 2 after lock 1"]),), "lock 2 after"),
    (check_logs, (log("Traceback (most recent call last):"),), "an internal error"),
    (check_logs, (log("host h1: leaked task <Task pending name='Task-9'>"),), "an internal error"),
    (check_processes, (WATCHED, ended(expected=False)), "h1 exited unexpectedly"),
    (check_recovery, (failure(unsettled=True),), "not everything works again"),
)


@pytest.mark.parametrize(("check", "notes"), VALID_HISTORIES)
def test_valid_histories_pass(check: Callable[[History], CheckResult], notes: tuple[Note, ...]) -> None:
    assert check(history(*notes)).verdict is Verdict.VALID


@pytest.mark.parametrize(("check", "notes", "complaint"), INVALID_HISTORIES)
def test_seeded_bugs_are_found(
    check: Callable[[History], CheckResult], notes: tuple[Note, ...], complaint: str
) -> None:
    result = check(history(*notes))
    assert result.verdict is Verdict.INVALID
    assert complaint in " ".join(result.explanation)


@pytest.mark.parametrize("policy", Policy)
def test_no_checker_passes_an_empty_history(policy: Policy) -> None:
    assert {result.verdict for result in judge_run(History(), policy, NAMES)} == {Verdict.NOT_EXERCISED}


def test_fencing_check_distrusts_timestamps_after_a_clock_fault() -> None:
    stale = history(turn("y", 1000, 1010, fence=2), store(1, 1500))
    clocks = evolve(stale, faults=(RecordedFault("clock_rate", "h1", 0, 1),))
    assert check_fences(evolve(stale, faults=LATER_CLOCKS)).verdict is Verdict.INVALID
    assert check_fences(clocks).verdict is Verdict.VALID


def test_append_must_be_saved_before_acknowledgement() -> None:
    appends = (
        operation("append", 0, S * MS, 1),
        operation("append", 0, 2 * S * MS, 2),
        operation("append", 0, None, 3),
    )
    second = note("store", 1500, appended=2)
    assert check_saves(history(note("store", 900, appended=1), second, operations=appends)).verdict is Verdict.VALID
    dropped, late = (
        history(second, operations=appends),
        history(note("store", 1400, appended=1), second, operations=appends),
    )
    assert check_saves(dropped).explanation == ("value 1 of k, acknowledged at 1000.000 ms, has no save",)
    assert check_saves(late).explanation == (
        "value 1 of k, acknowledged at 1000.000 ms, was saved only at 1400.000 ms",
    )
    clocks = (RecordedFault("clock_rate", "h1", 0, 1),)
    assert check_saves(evolve(late, faults=clocks)).verdict is Verdict.VALID
    assert check_saves(evolve(late, faults=LATER_CLOCKS)).verdict is Verdict.INVALID
    assert check_saves(evolve(dropped, faults=clocks)).verdict is Verdict.INVALID


def test_healed_cluster_must_write_within_bound() -> None:
    whole, written = note("whole", 10 * S, writes_within_ms=14_000), operation("write", 0, 30 * S * MS, 7)
    late = history(whole, settled(31 * S), operations=(written,))
    assert "no mark was written for 20000 ms" in check_recovery(late).explanation[0]
    was_stalled = evolve(late, notes=(*late.notes, note("stall", 20 * S, late_ms=7000)))
    assert check_recovery(was_stalled).verdict is Verdict.VALID


NO_FAILOVER = "no long, isolated fault showed a failover"


def taken_over(at_ms: int, slot: int = 0) -> tuple[Note, Note]:
    """Return notes in which host x owns slot 0 from the start, and host y is granted `slot` at `at_ms`."""
    return note("granted", 0, host="x", first=0, count=1), note("granted", at_ms, host="y", first=slot, count=1)


def test_silent_host_must_fail_over() -> None:
    def verdict(*notes: Note, faults: tuple[RecordedFault, ...] = (), until_s: int = 20, hit: str = "x") -> Verdict:
        pause = RecordedFault("pause", hit, 10 * S * MS, until_s * S * MS, effect="stopped")
        notes = (note("failover", within_ms=6500), turn("x", 9500, 9501), settled(30 * S), *notes)
        written = operation("write", 10 * S * MS + 1, 11 * S * MS, 7)
        return check_failover(evolve(history(*notes, operations=(written,)), faults=(pause, *faults))).verdict

    assert verdict() is verdict(*taken_over(21 * S)) is Verdict.INVALID
    assert verdict(*taken_over(15 * S)) is Verdict.VALID
    assert verdict(until_s=17) is Verdict.NOT_EXERCISED
    assert verdict(*taken_over(19 * S)) is Verdict.INVALID, "during the fault, but after the bound"
    assert verdict(*taken_over(15 * S, slot=1)) is Verdict.INVALID, "no slot of the silent host"
    assert verdict(hit="x,c1,c2") is Verdict.INVALID
    assert (
        verdict(note("stall", 15 * S, late_ms=500))
        is verdict(note("stall", 21 * S, late_ms=9 * S))
        is Verdict.NOT_EXERCISED
    )
    assert verdict(note("stall", 15 * S, late_ms=500), *taken_over(18 * S)) is Verdict.VALID, "despite the stall"
    assert verdict(note("stall", 19 * S, late_ms=500)) is Verdict.INVALID, "the stall came after the bound"
    assert verdict(faults=(RecordedFault("kill", "replica-1", 0, 12 * S * MS),)) is Verdict.NOT_EXERCISED


@pytest.mark.parametrize("hit", ["x", "a"])
def test_later_fault_does_not_excuse_slow_failover(hit: str) -> None:
    def verdict(at_s: int, target: str = "b") -> Verdict:
        kill = RecordedFault("kill", hit, 10 * S * MS, 30 * S * MS, effect="gone")
        other = RecordedFault("pause", target, at_s * S * MS, (at_s + 5) * S * MS)
        notes = (
            note("failover", within_ms=6500),
            note("group", members=["a", "b", "c"], serves_within_ms=14 * S, recovers_within_ms=2 * S),
            note("process", at_s * S, name=target, what="stopped"),
            turn("x", 9500, 9501),
            settled(40 * S),
        )
        return check_failover(
            History((operation("write", 10 * S * MS + 1, 11 * S * MS),), (kill, other), notes)
        ).verdict

    assert verdict(29) is verdict(15, "nobody") is Verdict.INVALID
    assert verdict(15) is Verdict.NOT_EXERCISED


def test_failover_is_required_when_replica_and_host_are_both_lost() -> None:
    def explain(hit: str, leader: str = "b", write_s: int = 20) -> str:
        notes = (
            note("failover", within_ms=6500),
            note("group", members=["a", "b", "c"], serves_within_ms=14 * S, recovers_within_ms=2 * S),
            turn("h1", 9500, 9501),
            note("replica", 12 * S, replica=leader, leads=True, epoch=2),
            settled(40 * S),
        )
        cut = RecordedFault("partition", hit, 10 * S * MS, 30 * S * MS, effect="cut")
        written = operation("write", write_s * S * MS, write_s * S * MS)
        return "".join(check_failover(History((written,), (cut,), notes)).explanation)

    assert explain("a,h1,c1").startswith("no other host took over")
    assert explain("a,h1", write_s=31).startswith("no mark was written")
    assert explain("a,h1", leader="a") == ""
    assert explain("a,c,h1") == NO_FAILOVER


def test_quick_host_restart_is_not_a_failover() -> None:
    kill, written = (
        RecordedFault("kill", "x", 10 * S * MS, 30 * S * MS, effect="gone"),
        operation("write", 11 * S * MS, 11 * S * MS),
    )
    started = note("process", 12 * S, name="x", what="started")
    notes = (note("failover", within_ms=6500), turn("x", 9500, 9501), started, settled(40 * S))
    assert check_failover(History((written,), (kill,), notes)).verdict is Verdict.NOT_EXERCISED


@pytest.mark.parametrize(("kind", "count"), [("kill", 1), ("restart", 0), ("tail_loss", 0)])
def test_quick_replica_restart_is_not_a_failover(kind: str, count: int) -> None:
    group = note("group", members=["a", "b", "c"], serves_within_ms=14 * S, recovers_within_ms=2 * S)
    served = tuple(operation(each, 20 * S * MS, 20 * S * MS, key="list/k1") for each in ("read", "write"))
    run = History(served, (RecordedFault(kind, "a", 10 * S * MS, 30 * S * MS, effect="gone"),), (group,))
    assert check_failover(run).stats["lost_minorities"] == count


@pytest.mark.parametrize(
    ("kind", "what"), [("full_disk", "exited"), ("full_disk", "started"), ("kill", "started"), ("pause", "stopped")]
)
def test_brief_replica_outage_is_not_a_failover(kind: str, what: str) -> None:
    group = note("group", members=["a", "b", "c"], serves_within_ms=14 * S, recovers_within_ms=2 * S)
    served = tuple(operation(each, 20 * S * MS, 20 * S * MS, key="list/k1") for each in ("read", "write"))
    faults = (RecordedFault(kind, "a (leader)", 10 * S * MS, 30 * S * MS, effect="gone"),)
    assert check_failover(History(served, faults, (group,))).stats["lost_minorities"] == 1
    half = note("process", 20 * S, name="a", what=what)
    assert check_failover(History(served, faults, (group, half))).stats["lost_minorities"] == 0


def test_outage_despite_a_healthy_majority_is_a_violation() -> None:
    def explain(*notes: Note, write_s: int = 20, call_s: int = 20, hit: str = "a (leader)", calm_s: int = 1) -> str:
        faults = (
            RecordedFault("kill", hit, 10 * S * MS, 30 * S * MS, effect="gone"),
            RecordedFault("kill", "x", 0, calm_s * S * MS),
        )
        writes = (operation("write", at_s * S * MS, at_s * S * MS) for at_s in (2, write_s))
        calls = (operation("read", at_s * S * MS, at_s * S * MS, key="list/k1") for at_s in (2, call_s))
        notes += (
            note("group", members=["a", "b", "c"], serves_within_ms=14 * S, recovers_within_ms=2 * S),
            settled(40 * S),
        )
        run = evolve(history(*notes, operations=(*writes, *calls)), faults=faults)
        return "".join(check_failover(run).explanation)

    assert explain(write_s=31).startswith("no mark was written for 20000 ms")
    assert explain(write_s=11).startswith("no mark was written for 19000 ms")
    assert explain(call_s=25).startswith("no actor responded for 15000 ms")
    assert explain() == explain(note("stall", 15 * S, late_ms=1000), call_s=25) == ""
    assert explain(note("stall", 25 * S + 1, late_ms=2000), call_s=25) == "", "the reply preceded the note"
    assert (
        explain(write_s=31, hit="a,b") == explain(write_s=31, hit="x") == explain(write_s=31, calm_s=15) == NO_FAILOVER
    )
    stall = note("stall", 20 * S, late_ms=7 * S)
    assert explain(stall, write_s=31) == explain(stall, call_s=31) == NO_FAILOVER, "excused, but service never resumed"
    assert explain(write_s=31, calm_s=12).startswith("no mark was written for 16000 ms")


def test_failover_check_requires_the_new_owner_to_serve_calls() -> None:
    def explain(
        *calls: tuple[int, int, Outcome], hit: str = "x", key: str = "list/k1", by: str = "y"
    ) -> tuple[str, ...]:
        cut = RecordedFault("partition", hit, 10 * S * MS, 25 * S * MS, effect="cut")
        notes = (note("failover", within_ms=6500), turn("x", 9500, 9501), *taken_over(14 * S))
        operations = [operation("write", 10 * S * MS + 1, 11 * S * MS, 7)]
        for called_s, returned_s, outcome in calls:
            operations.append(
                evolve(operation("read", called_s * S * MS, returned_s * S * MS), outcome=outcome, key=key)
            )
        turns = (note("turn", 11 * S, host=by, token=str(each.number), begun_ns=11 * S * MS) for each in operations[1:])
        run = history(*notes, *turns, settled(30 * S), operations=tuple(operations))
        return check_failover(evolve(run, faults=(cut,))).explanation

    failed = (18, 22, Outcome.FAIL)
    assert "no successor of x served" in explain((9, 10, Outcome.OK), failed, (24, 26, Outcome.OK))[0]
    assert not explain((14, 15, Outcome.OK), failed)
    assert explain((11, 12, Outcome.OK), failed, by="x"), "the silenced host is not its own successor"
    assert not explain((17, 21, Outcome.FAIL), (22, 26, Outcome.FAIL)), "before the bound, and beyond the fault"
    assert not explain(failed, hit="x,c1")
    assert not explain(failed, key="list/k2")
    assert not explain(failed, key="mark/k1")


def test_host_failover_is_required_while_the_leader_is_stable() -> None:
    def verdict(*polls: tuple[int, str, int], written_s: int = 9, faults: tuple[RecordedFault, ...] = ()) -> Verdict:
        kill = RecordedFault("kill", "x", 10 * S * MS, 20 * S * MS, effect="killed")
        notes = [note("failover", within_ms=6500), turn("x", 9500, 9501), settled(30 * S)]
        notes += (note("replica", at * S, replica=name, leads=bool(epoch), epoch=epoch) for at, name, epoch in polls)
        written = operation("write", written_s * S * MS, written_s * S * MS + 1, 7)
        return check_failover(evolve(history(*notes, operations=(written,)), faults=(kill, *faults))).verdict

    stays = ((10, "r1", 1), (10, "r2", 0), (19, "r1", 1))
    assert verdict(*stays) is verdict((5, "r1", 0), *stays, (21, "r1", 0)) is Verdict.INVALID
    assert verdict() is verdict((10, "r1", 1), (11, "r1", 0)) is verdict(*stays, (19, "r2", 2)) is Verdict.NOT_EXERCISED
    no_quorum = RecordedFault("kill", "r2,r3", 6 * S * MS, 9 * S * MS)  # still restarting when the host crashes
    assert verdict(*stays, written_s=5, faults=(no_quorum,)) is Verdict.NOT_EXERCISED


def test_failover_durations_are_measured() -> None:
    notes = (
        note("failover", within_ms=6500),
        note("group", members=["a", "b", "c"], serves_within_ms=14 * S, recovers_within_ms=2 * S),
        turn("x", 9500, 9501),
        *taken_over(13 * S),
    )
    faults = (
        RecordedFault("kill", "x", 10 * S * MS, 20 * S * MS, effect="gone"),
        RecordedFault("kill", "a", 30 * S * MS, 50 * S * MS, effect="gone"),
    )
    writes = tuple(operation("write", at_s * S * MS, at_s * S * MS) for at_s in (11, *range(34, 50)))
    assert measure_recovery(History(writes, faults, notes))["replica failover"] == [20], "no actor responded"
    call = operation("read", 40 * S * MS, 40 * S * MS, key="list/k1")
    assert measure_recovery(History((*writes, call), faults, notes)) == {
        "replica failover": [4],
        "host failover": [3],
        "convergence": [],
    }


def test_acknowledged_work_appears_exactly_once() -> None:
    appended = {
        "a": [
            operation("append", 0, 1, 1),
            operation("append", 2, None, 2),
            operation("append", 3, 4, 3, outcome=Outcome.FAIL),
        ]
    }
    assert check_acknowledged_once(appended, {"a": [1]}).verdict is Verdict.VALID
    assert check_acknowledged_once(appended, {"a": [1, 2]}).verdict is Verdict.VALID
    for final, complaint in (
        ([2], "acknowledged value 1 of a appears 0 times"),
        ([1, 1], "acknowledged value 1 of a appears 2 times"),
        ([1, 2, 2], "value 2 of a of unknown outcome appears 2 times"),
        ([1, 3], "value 3 of a was rejected"),
        ([1, 9], "value 9 of a was never appended"),
    ):
        assert complaint in check_acknowledged_once(appended, {"a": final}).explanation[0]
