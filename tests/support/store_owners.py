"""Builds the hosts and clusters that compete for a state store."""

from collections.abc import Sequence

from attrs import evolve

from callboard.core.state.commands import RaiseGeneration
from callboard.core.state.slot_records import HandoffSettings, HostRecord, StoreOwnership
from callboard.core.state.store_owners import FAILOVER
from callboard.host import StateStore
from callboard.protos.generated import admin_pb2
from callboard.testing import ActorTestCluster
from callboard.testing.cluster import NAMESPACE
from tests.support.cart import Cart
from tests.support.leader_driver import record


def host(name: str, found: StoreOwnership | None, store_id: str = "db", process: str = "p1") -> HostRecord:
    return evolve(record(name, process=process), store_id=store_id, store_floor=found)


def fail_over(stored: StoreOwnership, number: int) -> StoreOwnership:
    return evolve(stored, owner=f"{stored.owner.partition(FAILOVER)[0]}{FAILOVER}{number}")


class LaterGenerationCluster(ActorTestCluster):
    """A cluster that starts in a later generation, as after a restore or with the memory engine."""

    generation = 0

    async def _create_namespace_after(self, former: StoreOwnership) -> None:
        """Take over the store, so that hosts wait for the former cluster's leases as in production."""
        await self._create_namespace()
        await self.operate("TakeStore", admin_pb2.TakeStoreRequest(namespace=NAMESPACE))

    async def _start_hosts(self, names: Sequence[str]) -> None:
        leader_epoch = self.replicas["replica-1"].leader_epoch
        if self.generation and not self.hosts and leader_epoch is not None:
            await leader_epoch.proposer.propose(RaiseGeneration(self.generation))
        await super()._start_hosts(names)


async def run_cluster_once(
    store: StateStore, handoff: HandoffSettings | None = None, generation: int = 0
) -> tuple[int, int]:
    """Start a cluster on the store, call and move a cart, and stop the cluster.

    Return the first call's result and the startup time in milliseconds.
    """
    cluster = LaterGenerationCluster(actors=[Cart], hosts=2, store=store, handoff=handoff)
    cluster.generation = generation
    began_ms = cluster.clock.now_ms()
    async with cluster:
        took_ms = cluster.clock.now_ms() - began_ms
        first = await cluster.client.actor(Cart, "a").add()
        await cluster.move(Cart, "a")
        assert await cluster.client.actor(Cart, "a").add() == first + 1
    return first, took_ms
