"""Runs the reference model machines, and checks that they catch their seeded bugs.

A failure prints the steps that lead to it, and `@reproduce_failure(...)`; the seed of the run is at the top of pytest's
output (`--hypothesis-seed`).
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from harness.seeded_bugs import BUGS
from tests.properties.reference.actor_machine import TestActors
from tests.properties.reference.barrier_machine import TestBarrier
from tests.properties.reference.connection_machine import TestConnection
from tests.properties.reference.exclusive_machine import TestExclusive
from tests.properties.reference.membership_machine import TestMembership
from tests.properties.reference.recorded_examples import shows
from tests.properties.reference.store_machine import TestStores
from tests.properties.reference.table_machine import TestTables
from tests.seeded_bugs.detectors import REQUIRED_DETECTORS, Limits, machine_of, machines

__all__ = ["TestActors", "TestBarrier", "TestConnection", "TestExclusive", "TestMembership", "TestStores", "TestTables"]


def bugs() -> Iterator[object]:
    """Yield the bugs of machines as parameters. A bug is marked slow if the same machine shows each of its properties
    with an earlier bug."""
    broken = set[tuple[type, str]]()
    for name in REQUIRED_DETECTORS["machines"]:
        breaks = {(machine_of(BUGS[name]), each) for each in BUGS[name].properties}
        yield pytest.param(name, marks=[pytest.mark.slow] * (breaks <= broken))
        if len(breaks) == 1:  # of several properties, the machine may name any
            broken |= breaks


@pytest.mark.parametrize("name", list(bugs()))
def test_machines_find_seeded_bugs(name: str) -> None:
    assert shows(BUGS[name]) or machines(BUGS[name], Limits()).found
