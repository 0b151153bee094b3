"""The verdict on a user's application, whose `Workload` has checked its own invariant."""

from harness.checkers.history import History
from harness.checkers.verdict import CheckResult, Verdict, pass_if_exercised

APPLICATION = "application"
"""The name of the checker, and the kind of the note in which the workload reports its `finding` and `stats`."""


def check_application(history: History) -> CheckResult:
    """Check that the workload ran to its end, and that neither a step nor the invariant failed."""
    for note in history.iter_notes(APPLICATION):
        finding, stats = tuple(note.fields["finding"]), note.fields["stats"]
        if finding:
            return CheckResult(APPLICATION, Verdict.INVALID, finding, stats)
        return pass_if_exercised(APPLICATION, "steps", stats, "no step of the workload returned")
    return CheckResult(APPLICATION, Verdict.NOT_EXERCISED, ("the workload did not finish: see application.log",))
