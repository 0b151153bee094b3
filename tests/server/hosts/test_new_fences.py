"""Tests that hosts get new fencing tokens after all leases expire together, even with scattered slots or a restore."""

import pytest

from callboard.core.state.slot_records import slot_of
from callboard.core.state.snapshot import encode_state
from callboard.host.actor.definition import get_type_name
from callboard.protos.generated import admin_pb2
from callboard.testing import ActorTestCluster
from callboard.testing.cluster import NAMESPACE
from tests.support.backups import REPLICA, restore
from tests.support.cart import Cart

pytestmark = pytest.mark.virtual_time

KINDS: list[type[Cart]] = [type(f"Cart{number}", (Cart,), {}) for number in range(6)]
SLOT_BITS = 8


async def restore_and_scatter(cluster: ActorTestCluster) -> None:
    """Restore the cluster to get large versions and fencing tokens, then replace hosts to scatter their slots."""
    replica, (first,) = cluster.replicas[REPLICA], cluster.hosts
    backup = encode_state(replica.state)
    await cluster.stop(first)
    await cluster.until(lambda: not replica.state.host_namespaces[NAMESPACE].members)
    await cluster.operate("DeleteNamespace", admin_pb2.DeleteNamespaceRequest(name=NAMESPACE))
    await restore(cluster, backup)
    for name in [await cluster.add_host() for _ in range(9)]:
        await cluster.stop(name)
        await cluster.add_host()
    await cluster.until(cluster.settled, "every actor is served")


async def expire_all_leases(cluster: ActorTestCluster) -> None:
    """Pause the only replica for longer than a lease."""
    cluster.processes[REPLICA].freeze()
    await cluster.advance(10_000)
    cluster.processes[REPLICA].thaw()


@pytest.mark.slow
async def test_all_slots_recover_after_restore_and_lease_expiry() -> None:
    async with ActorTestCluster(KINDS, slot_bits=SLOT_BITS) as cluster:
        await restore_and_scatter(cluster)
        cluster.log.slow_down(REPLICA, 700)
        await expire_all_leases(cluster)
        await cluster.until(cluster.settled, "every actor is served")
        for kind in KINDS:
            ids = {slot_of(get_type_name(kind), str(number), SLOT_BITS): str(number) for number in range(3000)}
            assert len(ids) == 1 << SLOT_BITS
            for actor_id in ids.values():
                assert await cluster.client.actor(kind, actor_id).add() == 1
