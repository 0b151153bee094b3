"""Checks `SingleActivation` against the hosts' grants and lease checks.

A process pause cannot cause a false positive in either checker, whenever it occurs.
"""

from bisect import bisect_left
from itertools import chain

from harness.checkers.activations import group_turns
from harness.checkers.history import History, Note
from harness.checkers.verdict import CheckResult, Verdict, pass_if_exercised


def check_grants(history: History) -> CheckResult:
    """Return whether each (slot, fencing token) pair was granted only once, after the slot's earlier grants ended.

    A grant counts as held whenever its host recorded a turn or, if idle, an `admits` note. An overlap is therefore
    detected even if the new owner has not received a call.
    """
    by_slot: dict[int, dict[int, Note]] = {}
    stats = {"grants": 0}
    for note in history.iter_notes("granted"):
        fence = note.fields["fence"]
        for slot in range(note.fields["first"], note.fields["first"] + note.fields["count"]):
            stats["grants"] += 1
            before = by_slot.setdefault(slot, {}).setdefault(fence, note)
            if before is not note:
                holders = f"{_describe_holder(before)} and to {_describe_holder(note)}"
                text = f"slot {slot} under fence {fence} is granted to {holders}"
                return CheckResult("grants", Verdict.INVALID, (text,), stats)
    for turn in chain.from_iterable(group_turns(history).values()):
        for fence, note in by_slot.get(turn.slot, {}).items():
            is_retained = turn.actor.partition("/")[2] in note.fields["without"]
            if fence > turn.fence and note.at_ns < turn.ended_ns and not is_retained:
                text = f"{_grant(turn.slot, note)}, but this turn ended later, while an earlier grant was still valid:"
                return CheckResult("grants", Verdict.INVALID, (text, f"  {turn}"), stats)
    for admits in history.iter_notes("admits"):
        asked_ns = admits.fields["asked_ns"]
        for slot, held in admits.fields["grants"]:
            for fence, note in by_slot.get(slot, {}).items():
                if fence > held and note.at_ns < asked_ns:
                    late = f"{_describe_holder(admits)} admits turns under fence {held} after {asked_ns / 1e6:.3f} ms"
                    return CheckResult("grants", Verdict.INVALID, (f"{_grant(slot, note)}, but {late}",), stats)
    return pass_if_exercised("grants", "grants", stats, "nothing was granted")


def _grant(slot: int, note: Note) -> str:
    fence = note.fields["fence"]
    return f"slot {slot} under fence {fence} is granted to {_describe_holder(note)} at {note.at_ns / 1e6:.3f} ms"


def _describe_holder(note: Note) -> str:
    return f"{note.fields['host']}/{note.fields['incarnation']}"


def check_leases(history: History) -> CheckResult:
    """Check that no store access passed the lease check after a turn with a higher fencing token had started."""
    by_actor = group_turns(history)
    stats = {"passed": 0}
    for note in history.iter_notes("passed"):
        stats["passed"] += 1
        fields = note.fields
        turns = by_actor.get(fields["actor"], [])
        for turn in turns[: bisect_left([turn.begun_ns for turn in turns], fields["asked_ns"])]:
            if turn.fence > fields["fence"]:
                asked = (
                    f"the lease check of {_describe_holder(note)} ran after "
                    f"{fields['asked_ns'] / 1e6:.3f} ms for {fields['actor']} under fence {fields['fence']}, "
                    "and allowed a store access, although this turn had begun:"
                )
                return CheckResult("lease_check", Verdict.INVALID, (asked, f"  {turn}"), stats)
    return pass_if_exercised("lease_check", "passed", stats, "no access passed a lease check")
