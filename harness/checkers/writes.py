"""Checks for lost and repeated writes: an acknowledged call took effect once, and a rejected one did not.

It needs only what callers see, so it also works where the hosts cannot be instrumented. Each actor is a counter that
starts at zero, and has one caller, which makes one call at a time. A call adds one and returns the new count.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import StrEnum

from attrs import frozen

from harness.checkers.history import Outcome


@frozen
class Write:
    """One call, as its caller saw it.

    Attributes:
        count: The result, if the call was acknowledged.
        token: Identifies the call, if the actor stores one for each write.
    """

    actor: str
    outcome: Outcome
    count: int = 0
    token: str = ""


class Anomaly(StrEnum):
    """What can go wrong with a write."""

    LOST = "a write was lost"
    REPEATED = "a call ran twice, or although it was rejected"


@frozen
class Finding:
    """An anomaly, with the write that shows it."""

    anomaly: Anomaly
    write: Write
    evidence: str

    def __str__(self) -> str:
        return f"{self.anomaly}: actor {self.write.actor} {self.evidence}"


def check_writes(writes: Iterable[Write], stored: Mapping[str, Sequence[str]] | None = None) -> list[Finding]:
    """Find the lost and repeated writes.

    Args:
        writes: All calls. Those of one actor are in the order in which they were made.
        stored: The tokens that each actor holds at the end, if known. They name the affected calls exactly. With counts
            alone, each call of unknown outcome can hide one anomaly.

    Returns:
        The findings, grouped by actor.
    """
    by_actor = defaultdict[str, list[Write]](list)
    for write in writes:
        by_actor[write.actor].append(write)
    findings: list[Finding] = []
    for actor, own in by_actor.items():
        found = list(_check_counts(own))
        if stored is not None:  # report one anomaly once, by the check that describes it best
            found = list(_check_tokens(own, stored[actor])) or found or list(_check_positions(own, stored[actor]))
        findings += found
    return findings


def _check_tokens(writes: Sequence[Write], stored: Sequence[str]) -> Iterator[Finding]:
    runs = Counter(stored)
    for write in writes:
        if write.outcome is Outcome.OK and not runs[write.token]:
            yield Finding(Anomaly.LOST, write, f"lacks the acknowledged call {write.token}")
        elif write.outcome is Outcome.FAIL and runs[write.token]:
            yield Finding(Anomaly.REPEATED, write, f"holds the rejected call {write.token}")
        elif runs[write.token] > 1:
            yield Finding(Anomaly.REPEATED, write, f"holds call {write.token} {runs[write.token]} times")


def _check_positions(writes: Sequence[Write], stored: Sequence[str]) -> Iterator[Finding]:
    """Yield the first acknowledged write that is not where its count said. Later ones would share its cause."""
    positions = {token: position for position, token in enumerate(stored, 1)}
    for write in writes:
        if write.outcome is Outcome.OK and (position := positions[write.token]) != write.count:
            anomaly = Anomaly.LOST if position < write.count else Anomaly.REPEATED
            yield Finding(anomaly, write, f"counted {write.count}, but holds call {write.token} at {position}")
            return


def _check_counts(writes: Sequence[Write]) -> Iterator[Finding]:
    count = 0
    in_doubt = 0  # calls of unknown outcome that no count has included yet: each may still run, once
    for write in writes:
        if write.outcome is Outcome.INFO:
            in_doubt += 1
        elif write.outcome is Outcome.OK:
            others = write.count - count - 1
            if 0 <= others <= in_doubt:
                in_doubt -= others
            else:
                anomaly = Anomaly.LOST if others < 0 else Anomaly.REPEATED
                yield Finding(anomaly, write, f"counted {write.count} after {count}, with {in_doubt} calls in doubt")
            count = write.count
