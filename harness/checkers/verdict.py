"""The verdicts of checkers: valid, invalid, or unknown. Unknown is not a pass."""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum

from attrs import Factory, frozen


class Verdict(StrEnum):
    """Tri-state, so that a checker that ran out of time cannot look like one that found nothing."""

    VALID = "valid"
    INVALID = "invalid"
    UNKNOWN = "unknown"


@frozen
class CheckResult:
    """The verdict on one property over one history.

    `explanation`: for a failure the shortest excerpt that shows it, one line each. `stats`: what was looked at, so
    that a check of nothing is seen to be one.
    """

    checker: str
    verdict: Verdict
    explanation: tuple[str, ...] = ()
    stats: Mapping[str, int] = Factory(dict)


def pass_if_exercised(checker: str, count: str, stats: Mapping[str, int], nothing: str) -> CheckResult:
    """The verdict of a checker that found nothing: valid, but unknown (because of `nothing`) if the figure `count` says
    that there was nothing to look at."""
    if stats[count]:
        return CheckResult(checker, Verdict.VALID, (), stats)
    return CheckResult(checker, Verdict.UNKNOWN, (nothing,), stats)
