"""Checkers of replicas and of all processes: `ReplicaAgreement`, process exits and logs."""

import re
from collections.abc import Mapping
from typing import Any

from harness.checkers.history import History
from harness.checkers.verdict import CheckResult, Verdict, pass_if_exercised

LEAKS = re.compile(
    r"Traceback|AssertionError|was never awaited|was never retrieved|was destroyed but it is pending|"
    r"leaked task|ResourceWarning|Fatal Python error|unexpected error"
)
"""Log patterns that indicate a bug under any fault, such as unhandled exceptions and leaked tasks."""

NO_VOTE = "nobody"
FAILURE = "failure"
"""Note kind for an aborted run. `text` is the cause; `unsettled` means that the cluster did not recover."""
MS = 1_000_000


def check_replicas(history: History) -> CheckResult:
    """Check that replicas agree at each log position, each epoch has one leader, and no term or vote is forgotten."""
    digests: dict[tuple[int, int], tuple[str, str]] = {}
    holders: dict[int, str] = {}
    votes: dict[str, tuple[int, str]] = {}
    stats = {"states": 0, "compared": 0, "votes": 0}
    for note in history.iter_notes("replica"):
        fields = note.fields
        if not fields["alive"]:
            continue
        stats["states"] += 1
        place = (fields["generation"], fields["applied_index"])
        digest, replica = digests.setdefault(place, (fields["state_digest"], fields["replica"]))
        stats["compared"] += replica != fields["replica"]
        problem = ""
        if digest != fields["state_digest"]:
            other = f"{fields['state_digest']} at {fields['replica']}"
            problem = f"position {place[1]} has digest {digest} at {replica}, {other}"
        elif fields["leads"] and holders.setdefault(fields["epoch"], fields["replica"]) != fields["replica"]:
            problem = f"epoch {fields['epoch']} is held by {holders[fields['epoch']]} and by {fields['replica']}"
        elif "vote_term" in fields:
            stats["votes"] += 1
            problem = _find_forgotten_vote(fields, votes)
        if problem:
            return CheckResult("replicas", Verdict.INVALID, (problem,), stats)
    return pass_if_exercised("replicas", "states", stats, "no replica was polled")


def _find_forgotten_vote(fields: Mapping[str, Any], votes: dict[str, tuple[int, str]]) -> str:
    """Compare a durable vote with the earlier ones of the same directory. Returns what is wrong, or nothing."""
    present = (int(fields["vote_term"]), str(fields["voted_for"]))
    term, voted_for = votes.get(fields["directory"], (0, NO_VOTE))
    votes[fields["directory"]] = present
    if present[0] < term or (present[0] == term and voted_for not in {NO_VOTE, present[1]}):
        earlier = f"term {term} and voted for {voted_for}"
        return f"{fields['replica']} was in {earlier}, but later in term {present[0]} and voted for {present[1]}"
    return ""


def check_logs(history: History) -> CheckResult:
    """Check that no process logged a traceback or a leak."""
    lines = [note for note in history.iter_notes("log") if LEAKS.search(note.fields["line"])]
    stats = {"lines_with_errors": sum(1 for _ in history.iter_notes("log")), "bad": len(lines)}
    if lines:
        shown = tuple(f"  {note.fields['process']}: {note.fields['line'][:300]}" for note in lines[:5])
        return CheckResult("logs", Verdict.INVALID, ("a process logged an internal error", *shown), stats)
    stats["logs"] = sum(len(note.fields["processes"]) for note in history.iter_notes("watched"))
    return pass_if_exercised("logs", "logs", stats, "no process was started")


def check_processes(history: History) -> CheckResult:
    """Check that no process exited unless a fault was meant to cause it."""
    watched = [name for note in history.iter_notes("watched") for name in note.fields["processes"]]
    ends = [note for note in history.iter_notes("process") if "code" in note.fields]
    unexpected = [note for note in ends if not note.fields["expected"]]
    stats = {"watched": len(watched), "ended_by_fault": len(ends) - len(unexpected), "unexpected": len(unexpected)}
    if unexpected:
        lines = [
            f"{note.fields['name']} exited unexpectedly at {note.at_ns / MS:.3f} ms, exit code {note.fields['code']}"
            for note in unexpected[:5]
        ]
        return CheckResult("processes", Verdict.INVALID, tuple(lines), stats)
    return pass_if_exercised("processes", "watched", stats, "no process was watched")
