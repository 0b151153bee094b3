"""The checker of idempotent calls, on histories with one defect each."""

import pytest

from harness.checkers.history import Recorder
from harness.checkers.verdict import CheckResult, Verdict
from harness.workloads.idempotent_calls import IdempotentCalls


def check(stored: list[int], *answers: tuple[str, int], shown: int = 0, is_unanswered: bool = False) -> CheckResult:
    """Check the answers for token 7, which a reader has seen at the position `shown`."""
    recorder = Recorder()
    for what, position in answers:
        recorder.note("answer", logbook="a", token=7, what=what, position=position)
    recorder.note("shown", logbook="a", length=shown, last=[7] if shown else [])
    recorder.note("logbooks", stored={"a": stored}, unanswered=[7] if is_unanswered else [])
    return IdempotentCalls.judge(recorder.history())


def test_true_answers_are_valid() -> None:
    assert check([1, 7], ("unknown", 0), ("added", 2), ("added", 2), shown=2).verdict is Verdict.VALID
    assert check([1], ("declined", 2)).verdict is Verdict.NOT_EXERCISED


@pytest.mark.parametrize(
    ("result", "finding"),
    [
        (check([7, 7], ("unknown", 0)), "CallsApplyOnce: token 7 is doubled"),
        (check([1], ("added", 2)), "has lost it"),
        (check([7, 1], ("added", 2)), "was added at position 2, but logbook a has it at [1]"),
        (check([7], ("declined", 1)), "was declined"),
        (check([7], ("rejected", 0)), "was rejected"),
        (check([], ("declined", 1), ("declined", 3)), "and then declined at position 3"),
        (check([1, 2], ("abandoned", 0), shown=2), "SeenIsStored"),
        (check([7], ("unknown", 0), is_unanswered=True), "gets no answer"),
    ],
)
def test_defect_is_found(result: CheckResult, finding: str) -> None:
    assert result.verdict is Verdict.INVALID
    assert finding in result.explanation[0]
