"""Model of state store ownership: a store serves only the cluster that claimed it last (StoreHasOneCluster)."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(eq=False)
class Store:
    """A state store.

    Attributes:
        owner: The cluster that claimed the store last.
        life: The owner's generation. The store accepts fencing tokens from this generation only.
        failed_over: Whether the database has failed over. If so, it may have lost tokens and accepts none.
    """

    owner: Cluster | None = None
    life: int = 0
    failed_over: bool = False


@dataclass(eq=False)
class Cluster:
    """A placement cluster.

    Attributes:
        life: The generation. It increments when the cluster claims a store that already has an owner, after which its
            hosts wait for that owner's leases to expire.
        taken: The stores that the cluster has claimed.
        may_take: Whether an operator has allowed one takeover from another cluster.
    """

    life: int = 0
    taken: set[Store] = field(default_factory=set)
    may_take: bool = False

    def join(self, store: Store) -> bool:
        """Try to admit a host that uses `store`, assuming that no member uses a different store.

        The first host claims the store, and it is claimed again after a failover. A cluster may switch stores and
        return, but needs an operator's permission to take one from another cluster.

        Returns:
            Whether the host may join.
        """
        if store.owner not in {None, self} and not self.may_take:
            return False
        if store not in self.taken or store.failed_over:
            store.failed_over = self.may_take = False
            self.life += store.owner is not None
            store.owner = self
            self.taken.add(store)
        store.life = self.life
        return True

    def allow_takeover(self) -> None:
        """Allow the cluster to claim one store, regardless of its current owner."""
        self.may_take = True
        self.taken.clear()


def StoreHasOneCluster(store: Store, cluster: Cluster, life: int) -> bool:
    """Return whether the store accepts fencing tokens that `cluster` issued in generation `life`."""
    return store.owner is cluster and store.life == life and not store.failed_over
