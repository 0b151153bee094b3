"""Runs the reference model machines and walks, and checks that they catch their seeded bugs.

A failure prints the steps that lead to it, and `@reproduce_failure(...)`; the seed of the run is at the top of pytest's
output (`--hypothesis-seed`).
"""

import pytest
from hypothesis import settings

from harness.checkers.violation import PropertyViolation
from harness.seeded_bugs import BUGS, inject_bug
from tests.properties.cluster.lemmas import LEMMAS
from tests.properties.reference.actor_machine import TestActors
from tests.properties.reference.connection_machine import TestConnection
from tests.properties.reference.exclusive_walk import walk_without_model
from tests.properties.reference.machines import WALKS, find_machine, find_walk
from tests.properties.reference.membership_machine import TestMembership
from tests.properties.reference.recorded_examples import require_example, require_walk
from tests.properties.reference.store_machine import TestStores
from tests.properties.reference.table_machine import TestTables
from tests.support.claims import catching

__all__ = ["TestActors", "TestConnection", "TestMembership", "TestStores", "TestTables"]

FAST_WALKS = 8


@pytest.mark.parametrize("name", WALKS)
@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(FAST_WALKS), id="short"),
        pytest.param(range(FAST_WALKS, settings().max_examples), id="long", marks=pytest.mark.slow),
    ],
)
def test_random_protocol_runs_match_the_reference_model(name: str, seeds: range) -> None:
    for seed in seeds:
        try:
            WALKS[name](seed)
        except Exception as failure:
            failure.add_note(f"Reproduce with {WALKS[name].__name__}({seed})")
            raise


@pytest.mark.slow
@pytest.mark.parametrize("name", [catching(name) for name, bug in BUGS.items() if find_machine(bug)])
def test_machine_finds_seeded_bug(name: str) -> None:
    require_example(BUGS[name])


@pytest.mark.slow
@pytest.mark.parametrize("name", [catching(name) for name, bug in BUGS.items() if find_walk(bug)])
def test_walk_finds_seeded_bug(name: str) -> None:
    require_walk(BUGS[name])


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        catching("late_renewal_joins_running_check"),
        catching("no_wait_for_host_that_holds_nothing"),
        catching("version_counts_without_its_base"),
    ],
)
def test_handoff_walk_finds_an_unsafe_optimization_without_the_model(name: str) -> None:
    """Whoever makes such a change also makes it in `spec.model`, so only a lemma or guard can object."""

    def search() -> None:
        for seed in range(500):
            walk_without_model(seed)

    with inject_bug(BUGS[name]), pytest.raises(PropertyViolation) as caught:
        search()
    assert caught.value.name in LEMMAS
