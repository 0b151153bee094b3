"""Checks the marks that operators write and read."""

from harness.checkers import linearizability, models
from harness.checkers.history import History
from harness.checkers.verdict import CheckResult


def check_marks(history: History, search_s: float) -> CheckResult:
    """Check that the mark of each host is a linearizable register, searching for at most `search_s` seconds."""
    marks = history.group_by_key(["write", "read"], "mark/")
    return linearizability.check(marks, models.Register(), time_limit_s=search_s, checker="linearizability_mark")
