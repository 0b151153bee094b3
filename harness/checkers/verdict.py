"""The verdicts of checkers."""

from collections.abc import Mapping
from enum import StrEnum

from attrs import Factory, frozen


class Verdict(StrEnum):
    """A checker's conclusion. `UNKNOWN` means that it timed out, `NOT_EXERCISED` that it had nothing to check."""

    VALID = "valid"
    INVALID = "invalid"
    UNKNOWN = "unknown"
    NOT_EXERCISED = "not exercised"


@frozen
class CheckResult:
    """The verdict on one property over one history.

    Attributes:
        explanation: Lines that show a violation, or say why there is no verdict.
        stats: Counts of what was checked, which expose a vacuous pass.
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
