"""Runs the checkers that live and simulated runs share."""

from collections.abc import Iterator

from harness.checkers import activations, effects, linearizability, models
from harness.checkers.history import History
from harness.checkers.verdict import CheckResult


def check_marks(history: History, search_s: float) -> CheckResult:
    """Check that the mark of each host is a linearizable register, searching for at most `search_s` seconds."""
    marks = history.group_by_key(["write", "read"], "mark/")
    return linearizability.check(marks, models.Register(), time_limit_s=search_s, checker="linearizability_mark")


def check_calls(history: History, functions: list[str], search_s: float) -> Iterator[CheckResult]:
    """Yield the verdicts on the results that callers observed.

    Args:
        history: Contains the list and mark operations.
        functions: The list operations that must be linearizable.
        search_s: Time limit per search, after which the verdict is unknown.
    """
    yield activations.check_turn_based(history)
    yield check_marks(history, search_s)
    lists = history.group_by_key(functions, "list/")
    yield linearizability.check(lists, models.AppendList(), time_limit_s=search_s, checker="linearizability_list")
    final = {note.fields["key"]: note.fields["value"] for note in history.iter_notes("final")}
    appended = history.group_by_key(["append"], "list/") | history.group_by_key(["add"], "tally/")
    yield effects.check_acknowledged_once({key: each for key, each in appended.items() if key in final}, final)
