"""Checks that membership is CP: `LinearizableMembership`, and that a minority acknowledges nothing."""

from collections import Counter

from attrs import evolve

from harness.checkers import linearizability
from harness.checkers.history import History, Operation, Outcome, Phase
from harness.checkers.models import MemberSet
from harness.checkers.verdict import CheckResult, Verdict

MEMBERS = "members"
"""The key of all membership operations: a list is a snapshot of the whole set."""
NOT_SENT = "not sent: "
"""Prefix of the error of a request that never reached its replica."""
LEADER_PROCESS = 0
EXAMPLES_MAX = 10


def build_operations(history: History) -> list[Operation]:
    """Return the operations that `MemberSet` must accept, including one `evict` for each eviction.

    An eviction takes effect no earlier than one failure timeout after the join was sent, and no later than the first
    list that reports it. A member that disappears without such a report is a lost write, however old it is.

    Operations of unknown outcome are omitted if they cannot have had a visible effect; each would double the search.
    This relies on each name joining at most once.
    """
    operations = linearizability.filter_relevant(
        [each for each in history.operations if each.key == MEMBERS], MemberSet()
    )
    joined_ns = {each.argument: each.called_ns for each in operations if each.function == "join"}
    evictions = {}
    for note in history.iter_notes("evicted"):
        name = note.fields["name"]
        earliest_ns = joined_ns.get(name, 0) + note.fields["timeout_ms"] * 1_000_000
        evictions[name] = Operation(
            -1, LEADER_PROCESS, "evict", MEMBERS, name, Outcome.OK, None, earliest_ns, note.at_ns, Phase.DURING
        )
    observed = set(evictions)
    for each in operations:
        if each.outcome is Outcome.OK:
            observed.update(each.result if each.function == "list" else [each.argument])

    def is_visible(operation: Operation) -> bool:
        return operation.argument in observed and (operation.function == "join" or operation.argument not in evictions)

    kept = (each for each in operations if each.outcome is Outcome.OK or is_visible(each))
    return sorted([*kept, *evictions.values()], key=lambda each: each.called_ns)


def check_membership(history: History, search_s: float) -> CheckResult:
    """Search for an order of all joins, leaves, removals, evictions and lists, for at most `search_s` seconds."""
    checker, operations = "membership_linearizable", build_operations(history)
    done = Counter(each.function for each in operations if each.outcome is Outcome.OK)
    labels = {"join": "joins", "leave": "leaves", "remove": "removals", "evict": "evictions", "list": "lists"}
    stats = {label: done[function] for function, label in labels.items()}
    stats["unknown"] = sum(each.key == MEMBERS and each.outcome is Outcome.INFO for each in history.operations)
    for each in operations:
        if each.returned_ns is not None and each.returned_ns < each.called_ns:
            text = f"{each.argument} was evicted by {each.returned_ns / 1e6:.3f} ms, before its failure timeout"
            return CheckResult(checker, Verdict.INVALID, (text,), stats)
    result = linearizability.check({MEMBERS: operations}, MemberSet(), time_limit_s=search_s, checker=checker)
    if result.verdict is Verdict.VALID and not (done["join"] and done["list"]):
        return CheckResult(checker, Verdict.NOT_EXERCISED, ("no join or no list was acknowledged",), stats)
    return evolve(result, stats=stats)


def check_minority(history: History) -> CheckResult:
    """Replicas without a path to a quorum acknowledge no request that starts and ends inside the partition."""
    checker = "minority_unavailable"
    requests = [
        each
        for note in history.iter_notes("minority")
        for each in history.operations
        if each.replica in note.fields["replicas"]
        and not each.error.startswith(NOT_SENT)
        and note.fields["since_ns"] <= each.called_ns <= (each.returned_ns or each.abandoned_ns or -1) <= note.at_ns
    ]
    acknowledged = [each for each in requests if each.outcome is Outcome.OK]
    reads = sum(each.function == "list" for each in requests)
    stats = {"writes": len(requests) - reads, "reads": reads, "acknowledged": len(acknowledged)}
    if acknowledged:
        examples = (f"  {linearizability.describe(each)}" for each in acknowledged[:EXAMPLES_MAX])
        text = f"a minority acknowledged {len(acknowledged)} of {len(requests)} requests"
        return CheckResult(checker, Verdict.INVALID, (text, *examples), stats)
    if not (reads and stats["writes"]):
        text = "no partitioned minority received both a write and a read"
        return CheckResult(checker, Verdict.NOT_EXERCISED, (text,), stats)
    return CheckResult(checker, Verdict.VALID, (), stats)
