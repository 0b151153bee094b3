"""The handoff walk: checks policy `exclusive` against the proofs' lemmas and guards, and `spec.model.exclusive`.

It is a plain seeded test. Hypothesis could shrink neither a seed nor the thousands of messages of one walk.
"""

from random import Random

from spec.model.exclusive import EventuallyServed
from tests.properties.reference.exclusive_network import ShadowedNetwork
from tests.properties.reference.lemma_network import LemmaNetwork
from tests.support.models import agree
from tests.support.protocol.checks import check_healed
from tests.support.protocol.walk import drop_renewals, walk

WALK_STEPS = 120


def walk_exclusive(seed: int) -> None:
    """Run one walk with all checks."""
    network = ShadowedNetwork(Random(seed))
    _walk_and_heal(network, seed)
    shadows = [(network.shadow_of(process).host, process.clock.read(network.true_ms)) for process in network.alive()]
    agree("EventuallyServed", "unserved slots", EventuallyServed(network.server, shadows), [])


def walk_without_model(seed: int) -> None:
    """Run the same walk without `spec.model`, to show what it finds if the model has the same mistake as the code."""
    _walk_and_heal(LemmaNetwork(Random(seed)), seed)


def _walk_and_heal(network: LemmaNetwork, seed: int) -> None:
    """Take random steps, after which every slot must be served. In half of the walks, hosts also stall."""
    walk(network, seed, WALK_STEPS, stalls=(0, 0, 4, 8)[seed % 4])
    drop_renewals(network, Random(seed))  # last, so that no later event makes the leader request what it missed
    check_healed(network)
