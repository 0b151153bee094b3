"""Shows that a Hypothesis state machine can fail."""

from collections.abc import Callable
from functools import partial

import pytest
from hypothesis import Phase, seed, settings
from hypothesis.stateful import RuleBasedStateMachine, run_state_machine_as_test

from harness.seeded_bugs import BUGS, inject_bug


def assert_finds(machine: Callable[[], RuleBasedStateMachine], bug: str, message: str) -> None:
    """Seed a bug, and require a failure that matches `message`. The counterexample is not shrunk."""
    # Hypothesis also draws the source's constants, so any edit can change the examples. The limit leaves room for that.
    search = settings(max_examples=2000, stateful_step_count=10, phases=[Phase.generate], report_multiple_bugs=False)
    with inject_bug(BUGS[bug]), pytest.raises(AssertionError, match=message):
        run_state_machine_as_test(seed(1)(partial(machine)), settings=search)  # type: ignore[arg-type]
