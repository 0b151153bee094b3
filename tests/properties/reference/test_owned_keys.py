"""Runs `OwnedMachine`, and shows that it can fail."""

import pytest

from tests.properties.reference.owned_machine import OwnedMachine
from tests.support.machines import assert_finds

pytestmark = pytest.mark.slow

TestOwnedKeys = OwnedMachine.TestCase


@pytest.mark.catches("key_lists_are_compared_by_length")
def test_host_that_overlooks_a_replaced_owned_key_is_detected() -> None:
    assert_finds(OwnedMachine, "key_lists_are_compared_by_length", "EventuallyServed")
