"""The addresses at which hosts and routers dial replicas, and the cluster that they expect there.

Addresses are learned only if too few were given: a complete list may lead through proxies or a NAT, where advertised
addresses are useless.

A new cluster id is adopted only from a majority of at least three configured addresses. One address may have been
inherited by another cluster, and a cluster that was restored from ours may be a test copy. No majority is needed at
startup, so a process can start while it reaches only one replica.
"""

from collections.abc import Sequence

ADOPTION_ADDRESSES_MIN = 3
"""A process with fewer configured addresses never adopts another cluster. They may be load balancers, where one stale
backend can answer at all of them."""


def find_cluster_mismatch(reached: str, expected: str) -> str | None:
    """Return a one-line error if a connection has reached the wrong cluster. An empty `expected` matches any."""
    if expected in {"", reached}:
        return None
    return f"this address belongs to cluster {reached!r}, not {expected!r}"


class ReplicaAddresses:
    """Cycles through replica addresses, starting at index `first`.

    Hosts pass a hash of their name as `first`, and one bit of it sets the direction. This keeps the hosts of a failed
    replica from all moving to the same neighbor.

    A retired replica group redirects to its successor, whose addresses then take priority. The configured addresses
    remain as a fallback. If these are fewer than the replicas, the cluster lists the others: see `learn`.
    """

    def __init__(self, configured: Sequence[str], first: int, cluster_id: str = "") -> None:
        self.cluster_id = cluster_id
        """The cluster of this host or router; empty before the first response."""
        self._foreign: dict[str, str] = {}
        """The foreign cluster seen at each configured address since the expected cluster last responded."""
        self._configured = list(configured)
        self._may_adopt = len(set(configured)) >= ADOPTION_ADDRESSES_MIN
        self._given = tuple(configured)
        """The configured addresses, or those of the latest redirect."""
        self._first = first
        self.addresses = tuple(configured)
        """All known addresses, with the newest group's first."""
        self.former: frozenset[str] = frozenset()
        """The configured addresses outside the newest group. Hosts and routers pause only briefly after these."""
        self.unconfirmed: tuple[str, ...] = ()
        """The addresses that the cluster lists, but at which this process has yet to reach a replica."""
        self._advertised: tuple[str, ...] = ()
        self._next = first
        self._step = -1 if first >> 16 & 1 else 1

    def __len__(self) -> int:
        return len(self.addresses)

    @property
    def given_count(self) -> int:
        """How many addresses of the current group this client was given, rather than has learned."""
        return len(set(self._given))

    def learn(self, advertised: Sequence[str]) -> None:
        """Replace the addresses that the cluster listed earlier. New ones are dialed only after `confirm`.

        The replicas may be reachable only through a load balancer, and dialing them after a crash would then use up a
        host's lease. Learned addresses never count towards adopting another cluster.
        """
        self._advertised = tuple(each for each in advertised if each not in self.former)
        self.unconfirmed = tuple(each for each in self._advertised if each not in self.addresses)
        learned = (each for each in self._advertised if each in self.addresses)
        others = dict.fromkeys(each for each in (*learned, *self._configured) if each not in self._given)
        self.addresses = (*self._given, *others)

    def confirm(self, address: str) -> None:
        """Record that a replica has responded at an address that the cluster lists."""
        if address in self.unconfirmed:
            self.addresses += (address,)
            self.learn(self._advertised)

    def next(self, avoid: str = "") -> str:
        """Return the address to dial now. Skips `avoid` unless it is the only one."""
        if self.addresses[self._next % len(self.addresses)] == avoid:
            self._next += self._step
        address = self.addresses[self._next % len(self.addresses)]
        self._next += self._step
        return address

    def find_mismatch(self, cluster_id: str) -> str | None:
        """Return a one-line error if a response comes from another cluster."""
        mismatch = find_cluster_mismatch(cluster_id, self.cluster_id)
        if mismatch is None or self._may_adopt:
            return mismatch
        return f"{mismatch}; if the cluster was restored or replaced, restart this process"

    def record_cluster(self, address: str, cluster_id: str) -> bool:
        """Record which cluster responded at an address (rule C5).

        Returns:
            Whether that cluster replaces the former one, whose activations and tables the caller must then drop. This
            takes a majority of the configured addresses: a single one may have been reused after a replica's crash.
        """
        is_foreign = self.cluster_id not in {"", cluster_id}
        if is_foreign:
            if address in self._configured:
                self._foreign[address] = cluster_id
            votes = list(self._foreign.values()).count(cluster_id)
            if not self._may_adopt or 2 * votes <= len(set(self._configured)):
                return False
            self.addresses = self._given = tuple(self._configured)
            self.former, self.unconfirmed = frozenset(), ()
        self.cluster_id, self._foreign = cluster_id, {}
        return is_foreign

    def follow(self, moved: tuple[str, ...]) -> bool:
        """Follow a redirect, if `moved` has any addresses, and return whether they are new."""
        if not moved:
            return False
        if self._given[: len(moved)] == moved:
            # Finish the current pass over the new group first. A probe can lead to a retired replica at any point,
            # and restarting each time would dial only the first new replica, which may be unreachable.
            if self._next % len(self.addresses) >= len(moved):
                self._next = 0 if self._step > 0 else len(moved) - 1
            return False
        self._given, self.unconfirmed = moved, ()
        self.addresses = (*moved, *(each for each in self._configured if each not in moved))
        self.former = frozenset(self.addresses[len(moved) :])
        self._next = self._first % len(moved)
        return True
