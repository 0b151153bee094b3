"""Tests the checker of lost and repeated writes against a model of a counter."""

import pytest
from attrs import evolve
from hypothesis import given
from hypothesis import strategies as st

from harness.checkers.history import Outcome
from harness.checkers.writes import Anomaly, Write, check_writes


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from("ab"), st.sampled_from([*Outcome, "a call in doubt runs"]))))
def test_correct_counter_passes(steps: list[tuple[str, str]]) -> None:
    stored: dict[str, list[str]] = {"a": [], "b": []}
    in_doubt: dict[str, list[str]] = {"a": [], "b": []}
    writes = []
    for number, (actor, step) in enumerate(steps):
        if not isinstance(step, Outcome):
            if in_doubt[actor]:
                stored[actor].append(in_doubt[actor].pop())
            continue
        if step is Outcome.OK:
            stored[actor].append(str(number))
        elif step is Outcome.INFO:
            in_doubt[actor].append(str(number))
        writes.append(Write(actor, step, len(stored[actor]) if step is Outcome.OK else 0, str(number)))
    assert check_writes(writes) == check_writes(writes, stored) == []


def make_writes(*outcomes: int | Outcome) -> list[Write]:
    """Return the calls of one actor. A number is an acknowledged count."""
    writes = (Write("a", it) if isinstance(it, Outcome) else Write("a", Outcome.OK, it) for it in outcomes)
    return [evolve(each, token=f"t{number}") for number, each in enumerate(writes)]


@pytest.mark.parametrize(
    ("outcomes", "anomaly"),
    [
        ((1, 1, 2), Anomaly.LOST),
        ((0,), Anomaly.LOST),
        ((1, 2, Outcome.INFO, 2), Anomaly.LOST),
        ((2, 3), Anomaly.REPEATED),
        ((1, Outcome.FAIL, 3), Anomaly.REPEATED),
        ((1, Outcome.INFO, 4), Anomaly.REPEATED),
        ((Outcome.INFO, 2, 4), Anomaly.REPEATED),  # a call in doubt explains only one jump
        ((1, 3, Outcome.INFO, 4), Anomaly.REPEATED),  # and no earlier one
    ],
)
def test_counts_reveal_an_anomaly_once(outcomes: tuple[int | Outcome, ...], anomaly: Anomaly) -> None:
    assert [each.anomaly for each in check_writes(make_writes(*outcomes))] == [anomaly]


@pytest.mark.parametrize(
    ("stored", "anomaly"), [(["t0", "t2"], Anomaly.LOST), (["t1", "t1", "t2"], Anomaly.REPEATED)], ids=["lost", "twice"]
)
def test_tokens_reveal_what_a_call_in_doubt_hides(stored: list[str], anomaly: Anomaly) -> None:
    writes = make_writes(Outcome.INFO, 1, len(stored))
    assert check_writes(writes) == []
    assert [(each.anomaly, each.write.token) for each in check_writes(writes, {"a": stored})] == [(anomaly, "t1")]


def test_a_counted_call_in_doubt_must_stay_stored() -> None:
    (finding,) = check_writes(make_writes(Outcome.INFO, 2, 3), {"a": ["t1", "t2"]})
    assert finding.anomaly is Anomaly.LOST


def test_counts_are_checked_even_if_the_tokens_are_right() -> None:
    assert check_writes(make_writes(1, 1), {"a": ["t0", "t1"]})
