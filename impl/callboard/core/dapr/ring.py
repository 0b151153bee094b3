"""Computes the owner of an actor as sidecars of Dapr 1.13 and later do, on a consistent hash ring of host names.

A host has `replication_factor` virtual nodes; number i sits at the hash of the host name with the decimal i appended,
without anything in between. An actor belongs to the host of the first virtual node at or after the hash of its id; past
the last one it is the first one again. The actor type selects the ring and is not hashed. The hash is the first eight
bytes of BLAKE2b-512, little-endian (the 64-byte digest cut short, not BLAKE2b with a digest of 8 bytes).

Host names of which one continues the other share virtual nodes: `10.0.0.1:5000` + `21` and `10.0.0.1:50002` + `1` are
one string. A sidecar lets the host that it inserted last win, in the random order of Go's maps, so two
sidecars may disagree about ids that fall on a shared node. In this ring the host with the smallest name wins (by
code points), whatever the order of insertion.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_left
from collections.abc import Iterable
from functools import lru_cache

DEFAULT_REPLICATION_FACTOR = 100


def ring_hash(text: str) -> int:
    """The place of a string on the ring, 0 .. 2^64 - 1."""
    return int.from_bytes(hashlib.blake2b(text.encode("utf-8", "surrogatepass")).digest()[:8], "little")


@lru_cache(maxsize=4096)  # most rings differ from the one before by one host
def virtual_nodes(host: str, replication_factor: int = DEFAULT_REPLICATION_FACTOR) -> tuple[int, ...]:
    """The places of a host on the ring, by number of the virtual node."""
    return tuple(ring_hash(f"{host}{number}") for number in range(replication_factor))


class Ring:
    """The ring of one actor type. Immutable; `hosts` are its hosts' names, sorted."""

    __slots__ = ("_owners", "_places", "hosts")

    def __init__(self, hosts: Iterable[str], replication_factor: int = DEFAULT_REPLICATION_FACTOR) -> None:
        """Build the ring. Raises ValueError for a negative replication factor."""
        if replication_factor < 0:
            raise ValueError(f"replication factor {replication_factor} is negative")
        self.hosts = tuple(sorted(set(hosts)))
        owner_at: dict[int, str] = {}
        for host in reversed(self.hosts):
            owner_at.update(dict.fromkeys(virtual_nodes(host, replication_factor), host))
        self._places = sorted(owner_at)
        self._owners = [owner_at[place] for place in self._places]

    def lookup(self, actor_id: str) -> str | None:
        """The host that owns the actor, or None if the ring is empty (no hosts, or a replication factor of 0)."""
        if not self._places:
            return None
        index = bisect_left(self._places, ring_hash(actor_id))
        return self._owners[index if index < len(self._places) else 0]
