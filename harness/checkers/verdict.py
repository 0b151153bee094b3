"""The verdicts of checkers."""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum

from attrs import Factory, frozen


class Verdict(StrEnum):
    """A checker that ran out of time (unknown) or saw nothing relevant (not exercised) never says valid."""

    VALID = "valid"
    INVALID = "invalid"
    UNKNOWN = "unknown"
    NOT_EXERCISED = "not exercised"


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
    """Return valid if `stats[count]` is positive; otherwise not exercised, with `nothing` as the reason."""
    if stats[count]:
        return CheckResult(checker, Verdict.VALID, (), stats)
    return CheckResult(checker, Verdict.NOT_EXERCISED, (nothing,), stats)
