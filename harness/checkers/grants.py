"""Checkers of serving rights (`SingleActivation`): what hosts were granted, and what their gates let pass.

Both accuse by facts alone: a freeze of a process at any moment cannot make them wrong.
"""

from __future__ import annotations

from bisect import bisect_left
from itertools import chain

from harness.checkers.activations import group_turns
from harness.checkers.history import History, Note
from harness.checkers.verdict import CheckResult, Verdict, pass_if_exercised


def check_grants(history: History) -> CheckResult:
    """A fence of a slot is one right: it is granted once, to one incarnation, and only when earlier rights have ended.

    A noted turn shows that its right was still in force, also if no call has reached the successor yet. A note
    `admits` shows the same for a host that no call reaches.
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
                text = f"{_grant(turn.slot, note)}, but this turn ended later, with an earlier right still in force:"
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
    """Nothing passes a gate after the right has ended. The gate was asked after `asked_ns`; a turn under a higher fence
    that began before that shows that the right was over."""
    by_actor = group_turns(history)
    stats = {"passed": 0}
    for note in history.iter_notes("passed"):
        stats["passed"] += 1
        fields = note.fields
        turns = by_actor.get(fields["actor"], [])
        for turn in turns[: bisect_left([turn.begun_ns for turn in turns], fields["asked_ns"])]:
            if turn.fence > fields["fence"]:
                asked = (
                    f"the gate of {_describe_holder(note)} was asked after "
                    f"{fields['asked_ns'] / 1e6:.3f} ms for {fields['actor']} under fence {fields['fence']}, "
                    "and let it use the store, although this turn had begun:"
                )
                return CheckResult("lease_check", Verdict.INVALID, (asked, f"  {turn}"), stats)
    return pass_if_exercised("lease_check", "passed", stats, "no access passed a gate")
