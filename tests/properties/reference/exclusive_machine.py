"""Compares leaders and hosts of policy `exclusive` with `spec.model.exclusive` in random walks."""

from __future__ import annotations

from random import Random

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import rule

from spec.model.exclusive import EventuallyServed
from tests.core.protocol_checks import check_healed
from tests.core.protocol_walk import lose_renewals, walk
from tests.properties.reference.exclusive_network import ShadowedNetwork
from tests.properties.reference.support import SideBySide, agree

WALK_STEPS = 120


class ExclusiveMachine(SideBySide):
    """Each example is one walk, at whose end everything has to come right."""

    @rule(seed=st.integers(0, 1 << 30), stalls=st.sampled_from((0, 0, 4, 8)))
    def walk(self, seed: int, stalls: int) -> None:
        """`stalls`: how often hosts freeze."""
        network = ShadowedNetwork(Random(seed))
        walk(network, seed, WALK_STEPS, stalls=stalls)
        lose_renewals(network, Random(seed))  # last, when nothing else makes a leader ask for what it did not hear
        check_healed(network)
        shadows = [
            (network.shadow_of(process).host, process.clock.read(network.true_ms)) for process in network.alive()
        ]
        agree("EventuallyServed", EventuallyServed(network.server, shadows), [])


TestExclusive = ExclusiveMachine.TestCase
TestExclusive.settings = settings(stateful_step_count=1)
