"""Runs the reference model machines and walks, and checks that they catch their seeded bugs.

A failure prints the steps that lead to it, and `@reproduce_failure(...)`; the seed of the run is at the top of pytest's
output (`--hypothesis-seed`).
"""

from __future__ import annotations

import pytest
from hypothesis import settings

from harness.seeded_bugs import BUGS
from tests.properties.reference.actor_machine import TestActors
from tests.properties.reference.connection_machine import TestConnection
from tests.properties.reference.machines import WALKS, find_machine, find_walk
from tests.properties.reference.membership_machine import TestMembership
from tests.properties.reference.recorded_examples import find_example, reproduces
from tests.properties.reference.store_machine import TestStores
from tests.properties.reference.table_machine import TestTables
from tests.support.claims import catching

__all__ = ["TestActors", "TestConnection", "TestMembership", "TestStores", "TestTables"]


@pytest.mark.parametrize("name", WALKS)
def test_random_protocol_runs_match_the_reference_model(name: str) -> None:
    for seed in range(settings().max_examples):
        try:
            WALKS[name](seed)
        except Exception as failure:
            failure.add_note(f"Reproduce with {WALKS[name].__name__}({seed})")
            raise


@pytest.mark.slow
@pytest.mark.parametrize("name", [catching(name) for name, bug in BUGS.items() if find_machine(bug) or find_walk(bug)])
def test_seeded_bug_is_found(name: str) -> None:
    assert reproduces(BUGS[name]) or find_example(BUGS[name]) is not None
