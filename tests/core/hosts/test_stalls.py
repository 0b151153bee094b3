"""Tests that a host stall, such as CPU throttling in a container, is not mistaken for another failure."""

import pytest

from callboard.core.state.versions import Policy
from harness.checkers.violation import PropertyViolation
from harness.seeded_bugs import BUGS
from tests.properties.schedules.hosts import stall_at_any_step


@pytest.mark.slow
@pytest.mark.parametrize("policy", [Policy.EXCLUSIVE, Policy.EVENTUAL])
def test_stall_preserves_drain_time_and_membership(policy: Policy) -> None:
    assert sum(stall_at_any_step(seed, policy) for seed in range(4)) > 0


@pytest.mark.slow
@pytest.mark.catches("stalls_consume_drain_time")
def test_counting_a_host_stall_as_drain_time_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    BUGS["stalls_consume_drain_time"].prepare(monkeypatch)
    with pytest.raises(PropertyViolation, match="DrainIsGiven"):
        sum(stall_at_any_step(seed, Policy.EXCLUSIVE) for seed in range(50))
