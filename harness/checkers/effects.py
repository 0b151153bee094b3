"""Checks stored effects: `FenceMonotonic`, `SeenIsStored` and `DefiniteOrUnknown` (see spec/README.md).

A checker runs after the faults, on a `History`: the operations of all callers, and the notes that hosts and the store
wrote meanwhile.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Mapping, Sequence

from harness.checkers.activations import group_turns
from harness.checkers.history import History, Note, Operation, Outcome
from harness.checkers.verdict import CheckResult, Verdict, pass_if_exercised

STORE = "store"
"""Note of one load or write at a store, in the store's order: actor, fence, accepted (true or false), host."""
STORE_TIMES_NS = 100_000_000
"""Tolerance for store timestamps, which are only accurate to a few milliseconds."""


def check_fences(history: History) -> CheckResult:
    """Check `FenceMonotonic`: the store rejected exactly the accesses with stale fencing tokens.

    The evidence is the store's log of accesses, in the store's own order, so it does not depend on what a paused host
    believes. A token is stale once the store has accepted a higher one for the actor, or a turn under a higher one has
    ended.

    Returns:
        Invalid for the first access that the store should have rejected, or should have accepted.
    """
    ended = _turns_by_end(history)
    highest_accepted: dict[str, int] = {}
    stats = {"accesses": 0, "refused": 0}
    for note in history.iter_notes(STORE):
        actor = note.fields["actor"]
        fence = note.fields["fence"]
        newest = highest_accepted.get(actor, 0)
        stats["accesses"] += 1
        if note.fields["accepted"]:
            # The log alone would miss a store that does not record the tokens of loads. A turn that has ended proves
            # that its host loaded the state with its token.
            before_ns = _earliest_ns(history, note.at_ns) - STORE_TIMES_NS
            newest_of_turns = _newest_turn(ended.get(actor, []), before_ns)
            if fence < max(newest, newest_of_turns):
                after = f"one under {newest}" if fence < newest else f"a turn under {newest_of_turns} had ended"
                text = f"{_describe_access(note)} was accepted after {after}"
                return CheckResult("fence_monotonic", Verdict.INVALID, (text,), stats)
            highest_accepted[actor] = fence
        else:
            stats["refused"] += 1
            if fence >= newest:  # otherwise a store that rejects everything would pass
                text = f"{_describe_access(note)} was rejected although none above {newest} was accepted"
                return CheckResult("fence_monotonic", Verdict.INVALID, (text,), stats)
    return pass_if_exercised("fence_monotonic", "accesses", stats, "no accesses at the store")


def _describe_access(note: Note) -> str:
    """Describe an access to the store. The store's log does not name the host of a load."""
    fields = note.fields
    by = f" by {fields['host']}/{fields['incarnation']}" if fields.get("host") else ""
    return f"actor {fields['actor']}: an access{by} under fence {fields['fence']} at {note.at_ns / 1e6:.3f} ms"


def _earliest_ns(history: History, at_ns: int) -> int:
    """Return the earliest real time of an access that the store logged at `at_ns`.

    The store uses the hosts' clocks, which are correct only until the first `clock_rate` fault.
    """
    return min([at_ns, *(fault.begun_ns for fault in history.faults if fault.kind == "clock_rate")])


def _turns_by_end(history: History) -> dict[str, list[tuple[int, int]]]:
    """Return each actor's sorted (turn end, highest fencing token so far) pairs."""
    found: dict[str, list[tuple[int, int]]] = {}
    for actor, turns in group_turns(history).items():
        highest = 0
        for turn in sorted(turns, key=lambda turn: turn.ended_ns):
            highest = max(highest, turn.fence)
            found.setdefault(actor, []).append((turn.ended_ns, highest))
    return found


def _newest_turn(ended: Sequence[tuple[int, int]], before_ns: int) -> int:
    """Return the highest fencing token among turns that ended before `before_ns`."""
    place = bisect_left(ended, (before_ns, 0))
    return ended[place - 1][1] if place else 0


def check_saves(history: History) -> CheckResult:
    """Check that the store logged a separate save for each acknowledged append, before the reply."""
    saves = (note for note in history.iter_notes(STORE) if note.fields.get("appended") is not None)
    saved_ns = {note.fields["appended"]: note.at_ns for note in saves}
    appends = [call for call in history.operations if call.function == "append" and call.outcome is Outcome.OK]
    problems = []
    for call in appends:
        at_ns = saved_ns.get(call.argument)
        answered_ns = call.returned_ns or 0
        if at_ns is None or _earliest_ns(history, at_ns) > answered_ns + STORE_TIMES_NS:
            saved = "has no save" if at_ns is None else f"was saved only at {at_ns / 1e6:.3f} ms"
            problems.append(f"value {call.argument} of {call.key}, acknowledged at {answered_ns / 1e6:.3f} ms, {saved}")
    stats = {"acknowledged": len(appends), "unsaved": len(problems)}
    if problems:
        return CheckResult("saves", Verdict.INVALID, tuple(problems[:20]), stats)
    return pass_if_exercised("saves", "acknowledged", stats, "nothing was acknowledged")


def check_acknowledged_once(
    appended: Mapping[str, Sequence[Operation]], final: Mapping[str, Sequence[object]]
) -> CheckResult:
    """Check the final lists against the appends, like Jepsen's set-full checker but with counts.

    Args:
        appended: The `append(value)` operations by key. Values are distinct within a key.
        final: Each key's list, read after the heal.

    Returns:
        Valid if acknowledged values appear exactly once, those of unknown outcome at most once, and no others.
    """
    stats = {"keys": len(appended), "acknowledged": 0, "lost": 0, "unknown": 0, "unknown_present": 0}
    problems: list[str] = []
    for key, operations in sorted(appended.items()):
        found = Counter(final.get(key, ()))
        for operation in operations:
            count = found.pop(operation.argument, 0)
            value = f"value {operation.argument!r} of {key}"
            match operation.outcome:
                case Outcome.OK:
                    stats["acknowledged"] += 1
                    stats["lost"] += count == 0
                    if count != 1:
                        problems.append(f"acknowledged {value} appears {count} times")
                case Outcome.FAIL:
                    if count:
                        problems.append(f"{value} was rejected ({operation.error}), but appears {count} times")
                case Outcome.INFO:
                    stats["unknown"] += 1
                    stats["unknown_present"] += count > 0
                    if count > 1:
                        problems.append(f"{value} of unknown outcome appears {count} times")
        problems += [f"value {value!r} of {key} was never appended" for value in found]
    if problems:
        return CheckResult("acknowledged_once", Verdict.INVALID, tuple(problems[:20]), stats)
    return pass_if_exercised("acknowledged_once", "acknowledged", stats, "no acknowledged append has a final read")
