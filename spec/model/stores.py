"""State stores, and the placement clusters that use them one after the other, or at once.

StoreHasOneCluster  a store serves the hosts of the cluster that took it last
"""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(eq=False)
class Store:
    """`owner`: the cluster that took the store last. The store accepts fences of one `life` of this cluster, and
    none after its database has `failed_over`: it may have forgotten which of them are old."""

    owner: Cluster | None = None
    life: int = 0
    failed_over: bool = False


@dataclass(eq=False)
class Cluster:
    """`life`: a number. A cluster begins a new life whenever it takes a store that another one had; all its hosts then
    wait until the leases of that cluster's hosts are over. `taken`: the stores that it has taken.
    `may_take`: whether an operator has allowed it to take its next store from another cluster."""

    life: int = 0
    taken: set[Store] = field(default_factory=set)
    may_take: bool = False

    def join(self, store: Store) -> bool:
        """Whether a host with this store may join, while no host with another store is there. The first one takes the
        store. A cluster may use another store and come back, but only an operator lets it take the store of
        another cluster. After a failover the owner takes its store again."""
        if store.owner not in {None, self} and not self.may_take:
            return False
        if store not in self.taken or store.failed_over:
            store.failed_over = self.may_take = False
            self.life += store.owner is not None
            store.owner = self
            self.taken.add(store)
        store.life = self.life
        return True

    def give_back(self) -> None:
        """An operator lets the cluster take one store, whoever owns it."""
        self.may_take = True
        self.taken.clear()


def StoreHasOneCluster(store: Store, cluster: Cluster, life: int) -> bool:
    """Whether the store accepts what a host does that was granted its fence in this life of a cluster."""
    return store.owner is cluster and store.life == life and not store.failed_over
