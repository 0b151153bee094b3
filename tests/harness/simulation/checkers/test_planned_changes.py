"""Tests that the planned change checker allows only the errors listed in spec/README.md."""

import pytest

from harness.checkers.history import Outcome, Phase, Recorder
from harness.checkers.verdict import Verdict
from harness.simulation.checkers.history import RECOVERY_NS, check_planned

SECOND_NS = 1_000_000_000
ENDS_NS = 10 * SECOND_NS


def check_failed_call(condition: str, lasts_ns: int, outcome: Outcome, at_ns: int) -> Verdict:
    """Return the verdict for a call that fails at `at_ns`, if `condition` was false for `lasts_ns` until ENDS_NS."""
    moments = iter((0, ENDS_NS - lasts_ns, ENDS_NS, 1, at_ns))
    recorder = Recorder(lambda: next(moments), Phase.DURING)
    for holds in (True, False, True):
        recorder.note(condition, holds=holds)
    number = recorder.invoke(1, "append", "list/1", 1)
    recorder.complete(number, outcome, error="NotServedError: no host serves actor type Ledger")
    return check_planned(recorder.history(), {Phase.DURING}, serves_ms=1000, failure_timeout_ms=5000).verdict


@pytest.mark.parametrize(("condition", "serves_ns"), [("a_host_takes_slots", 0), ("most_replicas_run", SECOND_NS)])
def test_calls_may_fail_only_during_outage(condition: str, serves_ns: int) -> None:
    lasts_ns, begins_ns = 4 * SECOND_NS, ENDS_NS - 4 * SECOND_NS + serves_ns
    for at_ns in (begins_ns, ENDS_NS + RECOVERY_NS):
        assert check_failed_call(condition, lasts_ns, Outcome.FAIL, at_ns) is Verdict.VALID
    for at_ns in (begins_ns - 1, ENDS_NS + RECOVERY_NS + 1):
        assert check_failed_call(condition, lasts_ns, Outcome.FAIL, at_ns) is Verdict.INVALID
    assert check_failed_call(condition, lasts_ns, Outcome.INFO, ENDS_NS) is Verdict.INVALID, (
        "such calls definitely did not run"
    )


def test_brief_quorum_loss_does_not_excuse_failures() -> None:
    assert check_failed_call("most_replicas_run", SECOND_NS - 1, Outcome.FAIL, ENDS_NS) is Verdict.INVALID


@pytest.mark.parametrize(
    ("left_ns", "failed_ns", "verdict"),
    [
        (ENDS_NS, ENDS_NS + 5 * SECOND_NS + RECOVERY_NS, Verdict.VALID),
        (ENDS_NS, ENDS_NS + 5 * SECOND_NS + RECOVERY_NS + 1, Verdict.INVALID),
        (ENDS_NS, ENDS_NS - 1, Verdict.INVALID),
        (ENDS_NS - 3, ENDS_NS, Verdict.INVALID),
        (ENDS_NS + 1, ENDS_NS + 2, Verdict.INVALID),
    ],
)
def test_shutdown_without_quorum_counts_as_crash(left_ns: int, failed_ns: int, verdict: Verdict) -> None:
    moments = iter((ENDS_NS - 2, ENDS_NS, left_ns, 1, failed_ns))
    recorder = Recorder(lambda: next(moments), Phase.DURING)
    for holds in (False, True):
        recorder.note("most_replicas_run", holds=holds)
    recorder.note("left_unheard")
    number = recorder.invoke(1, "append", "list/1", 1)
    recorder.complete(number, Outcome.FAIL, error="NotServedError: host h1 at h1:7301 cannot be reached")
    assert check_planned(recorder.history(), {Phase.DURING}, serves_ms=1000, failure_timeout_ms=5000).verdict is verdict
