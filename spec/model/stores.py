"""Model of state store ownership: a store serves only the cluster that claimed it last (StoreHasOneCluster)."""

from dataclasses import dataclass, field


@dataclass(eq=False)
class Store:
    """A state store.

    Attributes:
        owner: The cluster that claimed the store last.
        life: The owner's generation. The store accepts fencing tokens from this generation only.
        failed_over: Whether the database has failed over. If so, it may have lost tokens and accepts none.
        unfenced: Whether the owner had policy `eventual` when it claimed the store.
    """

    owner: Cluster | None = None
    life: int = 0
    failed_over: bool = False
    unfenced: bool = False


@dataclass(eq=False)
class Cluster:
    """A placement cluster.

    Attributes:
        life: The generation. It increments when the cluster claims a store that already has an owner, after which its
            hosts wait for that owner's leases to expire.
        taken: The stores that the cluster has claimed.
        may_take: Whether an operator has allowed one takeover from another cluster.
        eventual: Whether its namespace has policy `eventual`, so that its hosts have no fencing tokens.
    """

    life: int = 0
    taken: set[Store] = field(default_factory=set)
    may_take: bool = False
    eventual: bool = False

    def join(self, store: Store) -> bool:
        """Try to admit a host that uses `store`, assuming that no member uses a different store.

        The first host claims the store, and it is claimed again after a failover. A cluster may switch stores and
        return, but needs an operator's permission to take one from another cluster. A join is atomic here; for late
        hellos and lost records, see StoreOwners in tla/.

        Returns:
            Whether the host may join.
        """
        if self.eventual and store.unfenced:
            self.may_take = False
            return True
        if store.owner not in {None, self} and not self.may_take:
            return False
        if store not in self.taken or store.failed_over:
            store.failed_over = self.may_take = False
            self.life += store.owner is not None
            store.owner, store.unfenced = self, self.eventual
            self.taken.add(store)
        store.life = self.life
        return True

    def change_policy(self) -> None:
        """Delete the namespace, and create it with the other policy."""
        self.eventual, self.may_take = not self.eventual, False
        self.taken.clear()

    def allow_takeover(self) -> None:
        """Allow the cluster to claim one store, regardless of its current owner."""
        self.may_take = True
        self.taken.clear()


def StoreHasOneCluster(store: Store, cluster: Cluster, life: int) -> bool:
    """Return whether the store accepts fencing tokens that `cluster` issued in generation `life`."""
    return store.owner is cluster and store.life == life and not store.failed_over


def FencingHasNoBypass(store: Store) -> bool:
    """Return whether the store accepts writes without a fencing token."""
    return store.owner is None or store.unfenced
