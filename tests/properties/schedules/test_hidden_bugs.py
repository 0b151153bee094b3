"""Checks that the walks of placement find the bugs that hide behind a limit."""

import pytest

from harness.checkers.violation import PropertyViolation
from harness.seeded_bugs import BUGS, inject_bug
from tests.properties.cluster.lemmas import LEMMAS
from tests.properties.limits import draw_limits, use_limits
from tests.properties.reference.machines import WALKS
from tests.support.claims import catching

SEEDS_MAX = 300


def run_walks(search: str) -> None:
    for seed in range(SEEDS_MAX):
        with use_limits(draw_limits(search, seed)):
            WALKS[search](seed)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bug", "search"),
    [
        catching("forgotten_renewal_takes_a_later_time", "operations"),
        catching("waiting_types_are_pruned", "commands"),
        catching("evicted_result_allows_a_retry", "commands"),
        catching("evicted_owners_seem_recorded", "commands"),
        catching("batch_ignores_the_limit_on_tombstones", "commands"),
        catching("brief_load_causes_swaps", "balancing"),
    ],
)
def test_walk_finds_the_bug(bug: str, search: str) -> None:
    with inject_bug(BUGS[bug]), pytest.raises(PropertyViolation) as caught:
        run_walks(search)
    rule = caught.value.name
    assert (LEMMAS[rule].proof.theorem if rule in LEMMAS else rule) in BUGS[bug].properties
