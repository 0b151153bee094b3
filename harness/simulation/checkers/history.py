"""Checks the history of a simulated run."""

import math
import re
from collections.abc import Iterator

from attrs import evolve

from callboard.core.state.versions import Policy
from harness.checkers import activations, effects, linearizability
from harness.checkers.history import History, Outcome, Phase
from harness.checkers.verdict import CheckResult, Verdict
from harness.checkers.violation import PropertyViolation
from harness.simulation.plan import Plan, are_all_planned
from harness.simulation.workloads.callers import PLANNED_ERRORS
from harness.workloads.catalog import run_checkers

SEARCH_S = 2.0
"""Time limit for a linearizability search, after which the run counts as undecided."""
UNDECIDED = "undecided"
PROPERTIES = {
    "definite": "DefiniteOrUnknown",
    "fence_monotonic": "FenceMonotonic",
    "planned_changes": "PlannedChanges",
    "turn_based": "TurnBased",
    "linearizability_mark": "LinearizableMembership",
    "linearizability_list": "DefiniteOrUnknown",
    "acknowledged_once": "DefiniteOrUnknown",
}
"""The property that each checker verifies. A workload names the property in each of its findings."""


def find_violations(history: History, plan: Plan) -> Iterator[PropertyViolation]:
    """Yield what the checkers find in a history. A search that gave up yields the name `UNDECIDED`."""
    results = [activations.check_definite(history)]
    if plan.policy is Policy.EXCLUSIVE:
        results.append(check_fences(history))
    results += run_checkers(_drop_unseen_appends(history), plan.policy, plan.workloads, SEARCH_S)
    if plan.policy is Policy.EXCLUSIVE:
        planned = are_all_planned(plan.faults) and not plan.cancel_percent
        phases = {Phase.DURING, Phase.AFTER} if planned else {Phase.AFTER}
        # Minimum time for which a host keeps admitting calls without a leader, even if a renewal was nearly due.
        serves_ms = (plan.handoff.lease_ms - plan.handoff.leave_ms) // 3
        results.append(check_planned(history, phases, serves_ms, plan.handoff.failure_timeout_ms))
    for result in results:
        if "undecided" in result.stats:
            yield PropertyViolation(UNDECIDED, result.checker)
        if result.verdict is Verdict.INVALID and result.checker in PROPERTIES:
            yield PropertyViolation(PROPERTIES[result.checker], "\n".join(result.explanation))
        elif result.verdict is Verdict.INVALID:
            yield from (PropertyViolation(*line.split(": ", 1)) for line in result.explanation)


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
