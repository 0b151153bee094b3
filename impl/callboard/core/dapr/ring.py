"""The consistent hash ring with which Dapr 1.13 and later map actors to hosts.

Each host has `replication_factor` virtual nodes. Node i is at the hash of the host name directly followed by i in
decimal. An actor belongs to the first node at or after the hash of its ID, wrapping around at the end. The actor type
selects the ring and is not hashed. The hash is the first eight bytes of BLAKE2b-512, little-endian, which differs from
BLAKE2b with an 8-byte digest.

Nodes can collide if one host name is a prefix of another: `10.0.0.1:5000` + `21` equals `10.0.0.1:50002` + `1`. In Dapr
the host inserted last wins, in Go's random map order, so two sidecars may disagree about such a node. Here the smallest
name by code point always wins.
"""

import hashlib
from bisect import bisect_left
from collections.abc import Iterable
from functools import lru_cache

DEFAULT_REPLICATION_FACTOR = 100


def ring_hash(text: str) -> int:
    """Return the ring position of a string, from 0 to 2^64 - 1."""
    return int.from_bytes(hashlib.blake2b(text.encode("utf-8", "surrogatepass")).digest()[:8], "little")


@lru_cache(maxsize=4096)  # most rings differ from the one before by one host
def virtual_nodes(host: str, replication_factor: int = DEFAULT_REPLICATION_FACTOR) -> tuple[int, ...]:
    """Return the ring positions of a host's virtual nodes."""
    return tuple(ring_hash(f"{host}{number}") for number in range(replication_factor))


class Ring:
    """The immutable ring of one actor type. `hosts` holds the sorted host names."""

    __slots__ = ("_owners", "_places", "hosts")

    def __init__(self, hosts: Iterable[str], replication_factor: int = DEFAULT_REPLICATION_FACTOR) -> None:
        """Build the ring.

        Raises:
            ValueError: The replication factor is negative.
        """
        if replication_factor < 0:
            raise ValueError(f"replication factor {replication_factor} is negative")
        self.hosts = tuple(sorted(set(hosts)))
        owner_at: dict[int, str] = {}
        for host in reversed(self.hosts):
            owner_at.update(dict.fromkeys(virtual_nodes(host, replication_factor), host))
        self._places = sorted(owner_at)
        self._owners = [owner_at[place] for place in self._places]

    def lookup(self, actor_id: str) -> str | None:
        """Return the actor's owner, or None if there are no hosts or the replication factor is 0."""
        if not self._places:
            return None
        index = bisect_left(self._places, ring_hash(actor_id))
        return self._owners[index if index < len(self._places) else 0]
