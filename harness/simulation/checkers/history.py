"""Checks the history of a simulated run."""

import math
import re
from collections.abc import Iterator

from attrs import evolve

from callboard.core.state.versions import Policy
from harness.checkers import activations, effects, linearizability
from harness.checkers.calls import check_calls
from harness.checkers.history import History, Outcome, Phase
from harness.checkers.verdict import CheckResult, Verdict
from harness.simulation.plan import Plan, are_all_planned
from harness.simulation.workloads.actors import BEAT_MS
from harness.simulation.workloads.callers import PLANNED_ERRORS

SEARCH_S = 2.0
"""Time limit for a linearizability search, after which the run counts as undecided."""
PROPERTIES = {
    "turn_based": "TurnBased",
    "linearizability_mark": "LinearizableMembership",
    "linearizability_list": "DefiniteOrUnknown",
    "acknowledged_once": "DefiniteOrUnknown",
}
"""The property that each call checker verifies."""


def run_checkers(history: History, plan: Plan) -> Iterator[tuple[str, CheckResult]]:
    """Yield a (property name, result) pair for each applicable checker."""
    yield "DefiniteOrUnknown", activations.check_definite(history)
    yield "RemindersFire", check_reminders(history)
    if all(fault.kind != "set_clock" for fault in plan.faults):  # a clock jump may make hosts recompute due times
        yield "RemindersFire", check_periods(history)
    if plan.policy is Policy.EXCLUSIVE:
        yield "RemindersFire", check_cancelled_reminders(history)
        yield "FenceMonotonic", check_fences(history)
    functions = ["append", "read"] if plan.policy is Policy.EXCLUSIVE else ["append"]  # reads may be stale
    for result in check_calls(_drop_unseen_appends(history), functions, SEARCH_S):
        yield PROPERTIES[result.checker], result
    if plan.policy is Policy.EXCLUSIVE:
        planned = are_all_planned(plan.faults) and not plan.cancel_percent
        phases = {Phase.DURING, Phase.AFTER} if planned else {Phase.AFTER}
        # Minimum time for which a host keeps admitting calls without a leader, even if a renewal was nearly due.
        serves_ms = (plan.handoff.lease_ms - plan.handoff.leave_ms) // 3
        yield "PlannedChanges", check_planned(history, phases, serves_ms, plan.handoff.failure_timeout_ms)


def _drop_unseen_appends(history: History) -> History:
    """Return the history without appends of unknown outcome whose values were never observed.

    They can always be linearized last, but each one doubles the search.
    """
    lists = [each.result for each in history.operations if each.key.startswith("list/") and each.result]
    seen = set().union(*lists, *(note.fields["value"] for note in history.iter_notes("final")))
    kept = (
        each
        for each in history.operations
        if each.function != "append" or each.outcome is not Outcome.INFO or each.argument in seen
    )
    return evolve(history, operations=tuple(kept))


def check_fences(history: History) -> CheckResult:
    """Return the `FenceMonotonic` verdict based on store accesses alone, including reads.

    Turns are ignored: an `on_activate` that fails before loading leaves the stored token unchanged, so a late write
    from the previous owner may still be accepted.
    """
    return effects.check_fences(evolve(history, notes=tuple(history.iter_notes(effects.STORE))))


EXPECTED = re.compile(rf"{PLANNED_ERRORS.pattern}|BusyError|TimeoutError: $|^$")
"""Errors caused by the workload itself. An empty error means that the caller's process exited."""


RECOVERY_NS = 3_000_000_000
"""Grace period for an election and new grants, after a quorum or an eligible host becomes available again."""


def check_planned(history: History, phases: set[Phase], serves_ms: int, failure_timeout_ms: int) -> CheckResult:
    """Check `PlannedChanges`: planned changes do not fail short calls, and leaving hosts hand off in time.

    Only list calls count, because turns that wait for other actors may be cancelled. A call may be rejected (not
    executed) in these cases:

    * No host can take slots.
    * A majority of replicas has been down for at least `serves_ms`.
    * A host stopped while there was no quorum, and has not been evicted yet.

    Returns:
        The verdict for the calls in `phases`.
    """
    calls = [
        each for each in history.operations if each.function in {"append", "read"} and each.key.startswith("list/")
    ]
    excused = [
        *_find_outage_spans(history, "a_host_takes_slots", 0),
        *_find_outage_spans(history, "most_replicas_run", serves_ms),
        *_find_lost_deregistration_spans(history, failure_timeout_ms),
    ]
    for operation in calls:
        if operation.phase not in phases or EXPECTED.search(operation.error):
            continue
        failed_ns = operation.returned_ns  # None unless the call was definitely not executed
        if failed_ns is not None and any(first <= failed_ns <= last for first, last in excused):
            continue
        text = linearizability.describe(operation)
        return CheckResult("planned_changes", Verdict.INVALID, (text, operation.error), {"calls": len(calls)})
    if Phase.DURING in phases and (late := next(history.iter_notes("cut_turns_off"), None)):
        text = f"{late.fields['host']} was asked to leave, and could not hand off its actors in time"
        return CheckResult("planned_changes", Verdict.INVALID, (text,), {"calls": len(calls)})
    return CheckResult("planned_changes", Verdict.VALID, (), {"calls": len(calls)})


def _find_outage_spans(history: History, condition: str, least_ms: int) -> list[tuple[float, float]]:
    """Return the intervals in which calls may fail because `condition` was false for at least `least_ms`."""
    notes = list(history.iter_notes(condition))
    ends = [*(note.at_ns for note in notes[1:]), math.inf]
    spans = [
        (note.at_ns + least_ms * 1_000_000, end)
        for note, end in zip(notes, ends, strict=False)
        if not note.fields["holds"]
    ]
    return [(first, end + RECOVERY_NS) for first, end in spans if first <= end]


def _find_lost_deregistration_spans(history: History, failure_timeout_ms: int) -> list[tuple[float, float]]:
    """Return the intervals (ns) in which calls may fail because a host stopped while there was no quorum.

    Its deregistration was lost, so the next leader waits for the failure timeout.
    """
    return [
        (note.at_ns, last + failure_timeout_ms * 1_000_000)
        for first, last in _find_outage_spans(history, "most_replicas_run", 0)
        for note in history.iter_notes("left_unheard")
        if first <= note.at_ns <= last - RECOVERY_NS
    ]


def check_reminders(history: History) -> CheckResult:
    """Check `RemindersFire`: every acknowledged reminder was delivered, cancelled, replaced, or is not yet due."""
    delivered = {note.fields["set_by"] for note in history.iter_notes("reminded")}
    cancelled = {each.argument for each in history.operations if each.function == "forget"}
    waiting = {name for note in history.iter_notes("reminders_left") for name in note.fields["names"]}
    newest = {
        each.argument: each
        for each in history.operations
        if each.function == "remind" and each.outcome is not Outcome.FAIL
    }
    for name, operation in newest.items():
        if (
            operation.outcome is Outcome.OK
            and str(operation.number) not in delivered
            and name not in cancelled | waiting
        ):
            text = f"reminder {name} of {operation.key} was acknowledged, and is neither delivered nor in the store"
            return CheckResult("RemindersFire", Verdict.INVALID, (text,), {"reminders": len(newest)})
    return CheckResult("RemindersFire", Verdict.VALID, (), {"reminders": len(newest)})


def check_periods(history: History) -> CheckResult:
    """`RemindersFire`: the times of a periodic reminder are whole periods apart."""
    first_ms: dict[str, int] = {}
    for note in history.iter_notes("reminded"):
        due_ms = note.fields["due_ms"]
        if (due_ms - first_ms.setdefault(note.fields["set_by"], due_ms)) % BEAT_MS and note.fields["name"] == "beat":
            text = f"the periodic reminder of {note.fields['actor']} drifted from its schedule"
            return CheckResult("RemindersFire", Verdict.INVALID, (text,), {"reminders": len(first_ms)})
    return CheckResult("RemindersFire", Verdict.VALID, (), {"reminders": len(first_ms)})


def check_cancelled_reminders(history: History) -> CheckResult:
    """Check `RemindersFire`: no delivery starts after the reminder's cancellation was acknowledged."""
    cancelled_ns = {
        each.argument: each.returned_ns or 0
        for each in history.operations
        if each.function == "forget" and each.outcome is Outcome.OK
    }
    for note in history.iter_notes("reminded"):
        if note.fields["begun_ns"] > cancelled_ns.get(note.fields["name"], math.inf):
            text = f"reminder {note.fields['name']} of {note.fields['actor']} is delivered after it was cancelled"
            return CheckResult("RemindersFire", Verdict.INVALID, (text,), {"cancelled": len(cancelled_ns)})
    return CheckResult("RemindersFire", Verdict.VALID, (), {"cancelled": len(cancelled_ns)})
