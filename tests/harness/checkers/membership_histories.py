"""Valid and invalid membership histories, for the Python checkers and Porcupine."""

from typing import Any

from attrs import evolve

from harness.checkers.history import Note, Operation, Outcome
from harness.checkers.membership import MEMBERS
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
