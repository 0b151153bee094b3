"""Model of Dapr's consistent hashing, which maps actors to hosts by host name alone.

Each host has 100 virtual nodes on a ring of 2^64 positions, at the hashes of its name followed by 0, 1, ... 99. An
actor belongs to the first virtual node at or after the hash of its id, wrapping around.
"""

import hashlib
from collections.abc import Collection

CIRCLE = 2**64


def place(text: str) -> int:
    """Return a string's ring position: the first eight bytes of its BLAKE2b-512 hash, little-endian."""
    return int.from_bytes(hashlib.blake2b(text.encode()).digest()[:8], "little")


def distance(start: int, end: int) -> int:
    """Return the clockwise distance between two ring positions."""
    return (end - start) % CIRCLE


def owner(actor_id: str, hosts: Collection[str], virtual_nodes: int = 100) -> str | None:
    """Return the actor's owner, or None if there are no hosts. The smallest name wins a shared virtual node."""
    nodes = [(place(f"{host}{number}"), host) for host in hosts for number in range(virtual_nodes)]
    start = place(actor_id)
    return min(((distance(start, at), host) for at, host in nodes), default=(0, None))[1]


def OwnerAgreement(actor_id: str, hosts: Collection[str], lookups: Collection[str | None]) -> bool:
    """Check that every lookup returned the model's owner for these hosts."""
    return all(found == owner(actor_id, hosts) for found in lookups)


def MinimalMovement(actor_ids: Collection[str], before: Collection[str], after: Collection[str]) -> bool:
    """Check that actors moved only to a host that joined or from one that left."""
    moves = [(owner(actor, before), owner(actor, after)) for actor in actor_ids]
    return all(old == new or old not in after or new not in before for old, new in moves)
