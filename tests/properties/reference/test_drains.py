"""Runs `DrainMachine`, and shows that it can fail."""

import pytest

from tests.properties.reference.drain_machine import DrainMachine
from tests.support.machines import assert_finds

TestDrains = pytest.mark.slow(DrainMachine.TestCase)


@pytest.mark.catches("recovery_keeps_fault_history")
def test_premature_drain_of_a_recovered_host_is_detected() -> None:
    assert_finds(DrainMachine, "recovery_keeps_fault_history", "drained for a brief fault")
