"""Tests the linearizability checker against brute force, and on simulated services with seeded bugs."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from harness.checkers.history import Operation, Outcome
from harness.checkers.linearizability import Search, check
from harness.checkers.models import AppendList, Register
from harness.checkers.verdict import Verdict
from tests.support.histories import generate_register_history, linearizable_by_brute_force, operation

LIMIT_S = 60.0


@st.composite
def small_histories(draw: st.DrawFn) -> list[Operation]:
    """Generate up to six register operations with arbitrary overlaps and possibly incorrect results."""
    history = []
    for process in range(draw(st.integers(1, 6))):
        called = draw(st.integers(0, 12))
        returned, value = draw(st.none() | st.integers(called, called + 8)), draw(st.integers(0, 2))
        if draw(st.booleans()):
            history.append(operation("write", called, returned, value, process=process))
        else:
            history.append(operation("read", called, returned, result=value or None, process=process))
    return sorted(history, key=lambda entry: entry.called_ns)


@pytest.mark.slow
@given(small_histories())
@settings(max_examples=200, deadline=None)
def test_the_checker_agrees_with_brute_force(history: list[Operation]) -> None:
    verdict = check({"k": history}, Register(), time_limit_s=LIMIT_S).verdict
    assert (verdict is not Verdict.INVALID) is linearizable_by_brute_force(history, Register())


@pytest.mark.slow
def test_stale_reads_are_found_and_valid_registers_pass() -> None:
    valid = {str(seed): generate_register_history(seed, count=60) for seed in range(40)}
    assert check(valid, Register(), time_limit_s=LIMIT_S).verdict is Verdict.VALID
    stale = [generate_register_history(seed, count=60, stale_reads=True) for seed in range(20)]
    found = [check({"k": history}, Register(), time_limit_s=LIMIT_S).verdict for history in stale]
    assert found.count(Verdict.INVALID) >= 10


def test_one_nonlinearizable_key_is_found_among_many_valid_ones() -> None:
    keys = {str(seed): generate_register_history(seed, count=40) for seed in range(30)}
    keys["broken"] = [operation("write", 0, 1, 5), operation("read", 2, 3, result=6)]
    result = check(keys, Register(), time_limit_s=LIMIT_S)
    assert result.verdict is Verdict.INVALID
    assert result.explanation[0] == "key broken is not linearizable"
    assert any("read() on k -> ok 6" in line for line in result.explanation)


def test_a_timeout_is_inconclusive() -> None:
    # Many concurrent writes and one impossible read: every order of the writes must be tried.
    history = [operation("write", 0, 1000, number, process=number) for number in range(25)]
    history.append(operation("read", 10, 20, result="never written", process=99))
    result = check({"k": history}, Register(), time_limit_s=0.0)
    assert result.verdict is Verdict.UNKNOWN
    assert "not decided within 0.0 s" in result.explanation[0]


def test_a_failed_operation_must_not_have_happened() -> None:
    history = [operation("write", 0, 1, 1, outcome=Outcome.FAIL), operation("read", 2, 3, result=1)]
    assert check({"k": history}, Register(), time_limit_s=LIMIT_S).verdict is Verdict.INVALID


def test_list_model_detects_a_lost_append() -> None:
    appended = [operation("append", 0, 1, 1, [1]), operation("append", 0, 2, 2), operation("read", 3, 4, result=[1, 2])]
    assert Search(appended, AppendList()).run(1000) is Verdict.VALID
    lost = [*appended, operation("read", 5, 6, result=[2])]
    assert Search(lost, AppendList()).run(1000) is Verdict.INVALID
