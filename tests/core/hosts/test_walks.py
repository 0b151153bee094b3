"""Tests the coverage of random protocol walks, and behavior that has no reference model.

Walks for policy `exclusive` are in tests/properties/reference/exclusive_walk.py.
"""

from random import Random

import pytest
from attrs import evolve

from callboard.core.hosts.messages import NO_INCARNATION, Gone
from harness.checkers.violation import PropertyViolation
from harness.seeded_bugs import BUGS
from tests.properties.schedules.hosts import walk_eventual
from tests.support.protocol.checks import check_healed
from tests.support.protocol.network import ProtocolNetwork
from tests.support.protocol.walk import walk

WALK_STEPS = 120


@pytest.mark.slow
def test_walks_cover_grants_rejoins_and_retention() -> None:
    """The random walks must reach grants, rejoins and retained actors, or their safety checks would pass vacuously."""
    networks = [ProtocolNetwork(Random(seed)) for seed in range(20)]
    for seed, network in enumerate(networks):
        walk(network, seed, WALK_STEPS)
        check_healed(network)
    assert sum(network.grants_seen for network in networks) > 200
    assert sum(network.rejoins for network in networks) > 0
    assert sum(network.retentions for network in networks) > 10


@pytest.mark.slow
def test_eventual_policy_recovers_from_random_faults() -> None:
    for seed in range(80):
        walk_eventual(seed)


def test_checker_detects_false_removal_notice() -> None:
    network = ProtocolNetwork(Random(1))
    network.start("a", ("cart",))
    (process,) = network.processes
    gone, host = Gone(NO_INCARNATION, "it was removed"), process.protocol.record
    network.check_removal_notice(gone, host)
    network.advance(500, settle=True)
    network.check_removal_notice(gone, evolve(host, process="another"))
    with pytest.raises(PropertyViolation, match="Convergence: the leader sent GONE to member a: it was removed"):
        network.check_removal_notice(gone, host)


@pytest.mark.catches("lost_slots_are_kept")
def test_second_slot_owner_after_network_heals_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    # No calls are made, so only the final check after healing can detect the second owner.
    bug = BUGS["lost_slots_are_kept"]
    bug.prepare(monkeypatch)
    network = ProtocolNetwork(Random(1), bug.policy)
    network.start("a", ("cart",))
    network.advance(500, settle=True)
    network.start("b", ("cart",))
    with pytest.raises(PropertyViolation, match="is served by a and b") as caught:
        check_healed(network)
    assert caught.value.name == "ExactlyOneAfterHeal"
