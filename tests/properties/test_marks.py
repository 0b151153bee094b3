"""A short run of `make properties ONLY=marks`, and the seeded bugs that it must find."""

import pytest

from harness.seeded_bugs import BUGS, inject_bug
from tests.properties.marks import walk_marks


def check_round_trips(seeds):
    """Return how many of the values had marks."""
    return sum(walk_marks(seed)["values with marks"] for seed in seeds)


def test_generated_values_come_back_the_same():
    assert check_round_trips(range(4)) >= 2


@pytest.mark.slow
def test_many_generated_values_come_back_the_same():
    assert check_round_trips(range(4, 60)) >= 40


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.catches(name))
        for name in ("empty_collections_are_not_linked", "unset_fields_are_not_noted", "foreign_notes_are_dropped")
    ],
)
def test_seeded_bug_is_detected(name):
    with inject_bug(BUGS[name]), pytest.raises(AssertionError, match="the value differs"):
        check_round_trips(range(150))
