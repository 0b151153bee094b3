"""Checks `CallsApplyOnce` and `AnswersAreTrue`: compares each answer of `harness.cluster.appends` with the store."""

from collections import Counter, defaultdict
from collections.abc import Iterator

from harness.checkers.history import History
from harness.checkers.verdict import CheckResult, Verdict, pass_if_exercised
from harness.checkers.violation import PropertyViolation

CHECKER = "idempotent_calls"
ANSWERS = ("added", "declined", "rejected")
"""How a call can end with a claim about the store."""
SHOWN_MAX = 10


def count_calls(history: History) -> dict[str, int]:
    """Count the calls by how they ended, those that repeated an earlier one, and what readers were shown."""
    calls = [note.fields for note in history.iter_notes("answer")]
    endings = Counter(call["what"] for call in calls)
    return {
        **{what: endings[what] for what in (*ANSWERS, "unknown", "abandoned")},
        "repeated": len(calls) - len({call["token"] for call in calls}),
        "shown": sum(1 for _ in history.iter_notes("shown")),
    }


def _compare(history: History, stored: dict[str, list[int]], unanswered: list[int]) -> Iterator[PropertyViolation]:
    """Yield a violation for each call that was doubled, lost or misreported."""
    positions = defaultdict[tuple[str, int], list[int]](list)
    for name, tokens in stored.items():
        for position, token in enumerate(tokens, 1):
            positions[name, token].append(position)
    for (name, token), found in positions.items():
        if len(found) > 1:
            yield PropertyViolation("CallsApplyOnce", f"token {token} is doubled: logbook {name} has it at {found}")
    first: dict[int, str] = {}
    for call in (note.fields for note in history.iter_notes("answer") if note.fields["what"] in ANSWERS):
        token, answer = call["token"], "{what} at position {position}".format_map(call)
        found = positions[call["logbook"], token]
        if found != ([call["position"]] if call["what"] == "added" else []):
            text = f"logbook {call['logbook']} {f'has it at {found}' if found else 'has lost it'}"
            yield PropertyViolation("AnswersAreTrue", f"token {token} was {answer}, but {text}")
        elif first.setdefault(token, answer) != answer:
            yield PropertyViolation("AnswersAreTrue", f"token {token} was {first[token]}, and then {answer}")
    for shown in (note.fields for note in history.iter_notes("shown")):
        if any(shown["length"] not in positions[shown["logbook"], token] for token in shown["last"]):
            text = "logbook {logbook} has shown {last} at position {length}, which is not stored"
            yield PropertyViolation("SeenIsStored", text.format_map(shown))
    for token in unanswered:
        yield PropertyViolation("EventuallyServed", f"token {token} gets no answer, although the faults have ended")


def list_violations(history: History) -> list[PropertyViolation]:
    """Return the violations of a run, or none if it ended before the store was read."""
    return [each for note in history.iter_notes("logbooks") for each in _compare(history, **note.fields)]


def check_appends(history: History) -> CheckResult:
    """Check that each call took effect at most once, as its answer says, and that each key gets one answer."""
    stats = count_calls(history)
    if found := list_violations(history):
        return CheckResult(CHECKER, Verdict.INVALID, tuple(f"{it.name}: {it.text}" for it in found[:SHOWN_MAX]), stats)
    if not any(history.iter_notes("logbooks")):
        return CheckResult(CHECKER, Verdict.NOT_EXERCISED, ("the store was not read",), stats)
    return pass_if_exercised(CHECKER, "added", stats, "no append succeeded")
