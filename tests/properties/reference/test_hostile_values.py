"""Runs `HostileMachine`, and shows that it can fail."""

import pytest

from tests.properties.reference.hostile_machine import HostileMachine
from tests.support.machines import assert_finds

pytestmark = pytest.mark.slow

TestHostileValues = HostileMachine.TestCase


@pytest.mark.catches("claim_index_overflows_snapshot")
def test_number_that_a_snapshot_cannot_hold_is_detected() -> None:
    assert_finds(HostileMachine, "claim_index_overflows_snapshot", "cannot be encoded.*OverflowError")
