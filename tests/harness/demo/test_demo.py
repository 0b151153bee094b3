"""Tests the demo's checks with results that must fail. tests/harness/traces/test_traces.py runs the demo."""

from collections.abc import Mapping, Sequence
from typing import Any

import pytest

from harness.checkers.history import Outcome
from harness.demo.load import Call, Event, check_results, pauses_ms
from tests.support import histories

CALLS = (
    Call("a", Outcome.OK, 1, "t1", begun_ns=0, ended_ns=10),
    Call("a", Outcome.FAIL, 0, "t2", "NotServedError: nobody", begun_ns=20, ended_ns=30),
    Call("a", Outcome.INFO, 0, "t3", "OutcomeUnknownError: reset", begun_ns=40, ended_ns=50),
    Call("b", Outcome.OK, 1, "t4", begun_ns=60, ended_ns=70),
)
TOKENS = {"a": ["t1", "t3"], "b": ["t4"]}


def turn(host: str, fence: int, begun_ms: int, ended_ms: int) -> dict[str, Any]:
    """Return the trace record that a host writes for one turn."""
    return {"kind": "turn", **histories.turn(host, begun_ms, ended_ms, fence=fence).fields}


REJECTED = {"kind": "refused", "actor": "a", "fence": 1}
TRACES = (turn("h1", 1, 0, 9), turn("h2", 2, 40, 49), REJECTED)


def test_correct_demo_run_passes_its_checks() -> None:
    stats, failures = check_results(CALLS, TOKENS, TRACES)
    assert failures == []
    assert stats == {
        "calls made": 4,
        "calls rejected (not executed)": 1,
        "calls failed (outcome unknown)": 1,
        "acknowledged writes lost": 0,
        "calls applied twice": 0,
        "overlapping activations": 0,
        "turns checked for overlap": 2,
        "stale writes rejected by fencing": 1,
    }


@pytest.mark.parametrize(
    ("tokens", "traces", "words"),
    [
        ({**TOKENS, "b": []}, TRACES, "lacks the acknowledged call t4"),
        ({**TOKENS, "a": ["t1", "t2", "t3"]}, TRACES, "holds the rejected call t2"),
        ({**TOKENS, "a": ["t1", "t1", "t3"]}, TRACES, "holds call t1 2 times"),
        (TOKENS, (turn("h1", 1, 0, 41), turn("h2", 2, 40, 49), REJECTED), "run one actor concurrently"),
        (TOKENS, (turn("h1", 3, 0, 9), turn("h2", 2, 40, 49), REJECTED), "fence"),
        (TOKENS, TRACES[:2], "rejected no write"),
    ],
)
def test_demo_checks_detect_each_kind_of_violation(
    tokens: Mapping[str, Sequence[str]], traces: Sequence[Mapping[str, Any]], words: str
) -> None:
    _, failures = check_results(CALLS, tokens, traces)
    assert any(words in failure for failure in failures)


def test_a_pause_is_attributed_to_the_event_it_overlaps_most() -> None:
    spans = (("h2 leaves", 0, 100), ("h3 is killed", 200, 900))
    leaves, killed = events = [Event(what, a * 10**6, b * 10**6, 0, 0, frozenset()) for what, a, b in spans]
    calls = [Call("a", Outcome.OK, begun_ns=0, ended_ns=at * 10**6) for at in (870, 60, 90, 10)]
    assert [pauses_ms(calls, event, events, moved=False) for event in (leaves, killed)] == [50, 780]
