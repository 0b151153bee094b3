"""Compares leaders and hosts of policy `exclusive` with `spec.model.exclusive` in random walks."""

from __future__ import annotations

from random import Random

from spec.model.exclusive import EventuallyServed
from tests.properties.reference.exclusive_network import ShadowedNetwork
from tests.support.models import agree
from tests.support.protocol.checks import check_healed
from tests.support.protocol.walk import drop_renewals, walk

WALK_STEPS = 120


def walk_exclusive(seed: int) -> None:
    """Run one walk, after which every slot must be served. In half of the walks, hosts also stall."""
    network = ShadowedNetwork(Random(seed))
    walk(network, seed, WALK_STEPS, stalls=(0, 0, 4, 8)[seed % 4])
    drop_renewals(network, Random(seed))  # last, so that no later event makes the leader request what it missed
    check_healed(network)
    shadows = [(network.shadow_of(process).host, process.clock.read(network.true_ms)) for process in network.alive()]
    agree("EventuallyServed", "unserved slots", EventuallyServed(network.server, shadows), [])
