"""Runs `DrainMachine`, and shows that it can fail."""

from __future__ import annotations

import pytest

from tests.properties.reference.drain_machine import DrainMachine
from tests.support.machines import assert_finds

TestDrains = DrainMachine.TestCase


@pytest.mark.catches("recovery_keeps_the_evidence")
def test_finds_recovery_keeps_the_evidence() -> None:
    assert_finds(DrainMachine, "recovery_keeps_the_evidence", "drained for a brief fault")
