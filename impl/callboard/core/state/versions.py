"""Table versions and namespace policies.

Stores compare generations for equality, so that an impostor, a wrong clock or a manual edit cannot disable a store by
setting the maximum. Lowering stored tokens instead would let a frozen host return with a higher token than its
successors.

From 2030, generations that come from the clock advance every ten seconds. Seconds would overflow SQL's signed 64-bit
tokens in 2038, and this lasts until 2108. With a later epoch, tokens would fall below those in existing stores.
"""

from enum import StrEnum

from attrs import field, frozen
from attrs.validators import ge, le

COUNTER_BITS = 32
"""Bits of a wire version that hold the counter; the bits above hold the generation."""

MAX_COUNTER = (1 << COUNTER_BITS) - 1
MAX_GENERATION = (1 << COUNTER_BITS) - 1
MAX_NEW_GENERATION = (1 << (COUNTER_BITS - 1)) - 1
"""The highest generation that may be started. Later fencing tokens would overflow a signed 64-bit SQL integer."""

SLOWDOWN_AT_S = 1_900_000_000
"""March 2030. Until then a generation is the time in seconds, which would pass `MAX_NEW_GENERATION` in 2038."""
SLOW_GENERATION_MS = 10_000
"""The length of later generations. They last until 2108."""

_AHEAD_MS = 10 * 365 * 24 * 3600 * 1000


def generation_at(wall_ms: int) -> int:
    """Return the generation of a cluster that starts at Unix time `wall_ms`."""
    return min(wall_ms // 1000, SLOWDOWN_AT_S + (wall_ms - SLOWDOWN_AT_S * 1000) // SLOW_GENERATION_MS)


def generation_remaining_ms(wall_ms: int) -> int:
    """Return the time until `generation_at` increases. A new cluster waits this long so that none reuses its value."""
    length_ms = 1000 if wall_ms < SLOWDOWN_AT_S * 1000 else SLOW_GENERATION_MS
    return length_ms - wall_ms % length_ms


def latest_generation(wall_ms: int) -> int:
    """Return the highest plausible generation at Unix time `wall_ms`.

    Generations count up from 0 or from a cluster's start time. One that is ten years ahead indicates a wrong clock,
    corruption or an attack, and adopting it could exhaust the generations.
    """
    return min(generation_at(wall_ms + _AHEAD_MS), MAX_NEW_GENERATION)


@frozen(order=True)
class Version:
    """The version of a namespace's tables: (generation, counter), compared in that order.

    The counter rises by one with every change of a table (`GenerationExact`). The generation rises when a
    backup is restored or the memory engine starts, so that no version is ever used twice. On the wire a version
    is one unsigned 64-bit number, which keeps the order.
    """

    generation: int = field(default=0, validator=[ge(0), le(MAX_GENERATION)])
    counter: int = field(default=0, validator=[ge(0), le(MAX_COUNTER)])

    @property
    def wire(self) -> int:
        """The version as one integer, with the generation in the high 32 bits and the counter in the low 32."""
        return (self.generation << COUNTER_BITS) | self.counter

    @classmethod
    def from_wire(cls, number: int) -> Version:
        """Return the version encoded by `wire`.

        Raises:
            ValueError: `number` is not an unsigned 64-bit integer.
        """
        return cls(number >> COUNTER_BITS, number & MAX_COUNTER)

    def next(self) -> Version:
        """Return the version after this one, in the same generation."""
        return Version(self.generation, self.counter + 1)

    def __str__(self) -> str:
        return f"{self.counter} of generation {self.generation}" if self.generation else str(self.counter)


class Policy(StrEnum):
    """How a namespace hands off actors between hosts.

    Attributes:
        BARRIER: Dapr's lock, update and unlock protocol, for sidecars.
        EVENTUAL: Hosts keep serving while they cannot reach a replica, so an actor may be active on two hosts.
        EXCLUSIVE: An actor is never served by two hosts at the same time.
    """

    BARRIER = "barrier"
    EVENTUAL = "eventual"
    EXCLUSIVE = "exclusive"
