"""The list of workloads, and the checkers that both suites run."""

from collections.abc import Collection

from callboard.core.state.versions import Policy
from callboard.host import Actor
from harness.checkers import activations, calls, effects, linearizability, models
from harness.checkers.history import History
from harness.checkers.verdict import CheckResult
from harness.workloads.base import RecordedWorkload
from harness.workloads.delayed_messages import DelayedMessages
from harness.workloads.idempotent_calls import IdempotentCalls
from harness.workloads.reminders import Reminders
from harness.workloads.sessions import Sessions
from harness.workloads.tickets import Tickets
from harness.workloads.transfers import Transfers

WORKLOADS: tuple[type[RecordedWorkload], ...] = (
    Tickets,
    Reminders,
    Sessions,
    Transfers,
    DelayedMessages,
    IdempotentCalls,
)
NAMES = tuple(each.name for each in WORKLOADS)


def select_workloads(names: Collection[str], policy: Policy) -> list[type[RecordedWorkload]]:
    """Return the workloads with these names that the policy supports."""
    return [each for each in WORKLOADS if each.name in names and policy in each.policies]


def list_actors(names: Collection[str], policy: Policy) -> list[type[Actor]]:
    """Return the actor classes that a host serves for these workloads."""
    return [actor for each in select_workloads(names, policy) for actor in each.actors]


def run_checkers(history: History, policy: Policy, workloads: Collection[str], search_s: float) -> list[CheckResult]:
    """Return the verdicts on what callers saw: of the marks and lists that every run has, and of these workloads.

    A search for a linearization ends after `search_s` seconds, with an unknown verdict.
    """
    results = [calls.check_marks(history, search_s)]
    if policy is not Policy.BARRIER:
        # Under `eventual`, a duplicate activation may serve stale reads. The store's version check still orders writes.
        lists = history.group_by_key(["append", "read"] if policy is Policy.EXCLUSIVE else ["append"], "list/")
        final = {note.fields["key"]: note.fields["value"] for note in history.iter_notes("final")}
        appended = {key: each for key, each in history.group_by_key(["append"], "list/").items() if key in final}
        results += [
            activations.check_turn_based(history),
            linearizability.check(lists, models.AppendList(), time_limit_s=search_s, checker="linearizability_list"),
            effects.check_acknowledged_once(appended, final),
        ]
    return [*results, *(each.judge(history, policy) for each in select_workloads(workloads, policy))]
