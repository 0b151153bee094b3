"""Runs `JournalMachine`, and shows that it can fail."""

import pytest

from tests.properties.reference.journal_machine import JournalMachine
from tests.support.machines import assert_finds

TestJournal = pytest.mark.slow(JournalMachine.TestCase)


@pytest.mark.slow
@pytest.mark.catches("sync_starts_at_first_change")
def test_lost_journal_truncation_is_detected() -> None:
    assert_finds(JournalMachine, "sync_starts_at_first_change", "DurableMembership")
