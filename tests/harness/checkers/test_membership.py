"""The checkers of CP membership accept correct histories and reject each kind of anomaly."""

from __future__ import annotations

from typing import Any

import pytest
from attrs import evolve

from harness.checkers.history import History, Note, Operation, Outcome
from harness.checkers.membership import MEMBERS, NOT_SENT, check_membership, check_minority
from harness.checkers.verdict import Verdict
from tests.support.histories import MS, note, operation


def acked(function: str, at_ms: int, name: str | None = "a", result: Any = None) -> Operation:
    return evolve(operation(function, at_ms * MS, (at_ms + 5) * MS, name, result, key=MEMBERS), replica="r1")


def unknown(function: str, at_ms: int, name: str = "a") -> Operation:
    return evolve(acked(function, at_ms, name), outcome=Outcome.INFO, returned_ns=None, abandoned_ns=(at_ms + 5) * MS)


def rejected(function: str, at_ms: int, error: str = "") -> Operation:
    return evolve(acked(function, at_ms), outcome=Outcome.FAIL, error=error)


def listed(at_ms: int, names: str) -> Operation:
    return acked("list", at_ms, None, list(names))


def evicted(at_ms: int, name: str = "a") -> Note:
    return note("evicted", at_ms, name=name, timeout_ms=100)


VALID: dict[str, list[Operation | Note]] = {
    "leave": [listed(10, "a"), acked("leave", 20), listed(30, "")],
    "concurrent list": [listed(1, ""), listed(2, "a")],
    "eviction": [listed(150, "a"), listed(200, ""), evicted(204), acked("remove", 210, result=False)],
    "late unknown join": [unknown("join", 10, "b"), listed(20, "a"), listed(30, "ab")],
    "unknown join, evicted unseen": [unknown("join", 10, "b"), listed(200, "a"), evicted(204, "b")],
    "late unknown leave": [unknown("leave", 10), listed(20, "a"), listed(30, "")],
    "lost unknown removal": [unknown("remove", 10), listed(200, ""), evicted(204)],
}
INVALID: dict[str, list[Operation | Note]] = {
    "lost join": [listed(10, "")],
    "join lost after the failure timeout": [listed(500, "")],
    "early eviction": [listed(50, ""), evicted(54)],
    "absent long before its eviction": [listed(50, ""), evicted(204)],
    "stale list": [acked("remove", 10, result=True), listed(20, "a")],
    "resurrection": [evicted(204), listed(210, "a")],
    "removal misses a member": [acked("remove", 10, result=False), listed(20, "")],
    "rejected leave takes effect": [rejected("leave", 10), listed(20, "")],
    "member that never joined": [listed(10, "ab")],
    "lists disagree on the order": [unknown("join", 6, "b"), unknown("join", 6, "c"), listed(9, "ab"), listed(9, "ac")],
    "lost join among many unknown": [*(unknown("join", 6, f"u{n}") for n in range(100)), listed(20, "")],
}


@pytest.mark.parametrize("name", VALID | INVALID)
def test_membership_histories_are_checked(name: str) -> None:
    events = [acked("join", 0), *(VALID | INVALID)[name]]
    operations = tuple(each for each in events if isinstance(each, Operation))
    run = History(operations, notes=tuple(each for each in events if isinstance(each, Note)))
    assert check_membership(run, 60).verdict is (Verdict.VALID if name in VALID else Verdict.INVALID)


@pytest.mark.parametrize("only", [acked("join", 0), listed(0, "")])
def test_membership_needs_joins_and_lists(only: Operation) -> None:
    assert check_membership(History((only,)), 60).verdict is Verdict.NOT_EXERCISED


@pytest.mark.parametrize(
    ("sent", "verdict", "writes"),
    [
        (rejected("remove", 150), Verdict.VALID, 1),
        (unknown("join", 150), Verdict.VALID, 1),
        (acked("join", 150), Verdict.INVALID, 1),
        (listed(150, ""), Verdict.INVALID, 0),
        (acked("join", 98), Verdict.NOT_EXERCISED, 0),
        (acked("join", 198), Verdict.NOT_EXERCISED, 0),
        (unknown("join", 198), Verdict.NOT_EXERCISED, 0),
        (rejected("join", 150, NOT_SENT), Verdict.NOT_EXERCISED, 0),
        (evolve(acked("join", 150), replica="r2"), Verdict.NOT_EXERCISED, 0),
    ],
)
def test_only_requests_to_the_minority_inside_the_partition_count(
    sent: Operation, verdict: Verdict, writes: int
) -> None:
    partition = note("minority", 200, replicas=["r1"], since_ns=100 * MS)
    result = check_minority(History((rejected("list", 120), sent), notes=(partition,)))
    assert (result.verdict, result.stats["writes"]) == (verdict, writes)
