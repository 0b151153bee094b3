"""Before it joins, a host reads the floor of its state store; before it serves, it sets the one that its welcome names.

So the log decides which placement cluster a store belongs to (`callboard.core.state.store_owners`), and the store
refuses hosts of all others (`StoreHasOneCluster`).
"""

from __future__ import annotations

from attrs import evolve

from callboard.core.hosts.host import HostProtocol
from callboard.core.hosts.messages import Welcome
from callboard.core.state.slot_records import LEASE_MS_MAX, StoreOwnership
from callboard.core.state.store_owners import FAILOVER, FENCE_MAX, OWNER_LENGTH_MAX, find_ownership_problem
from callboard.core.state.versions import COUNTER_BITS, Policy, latest_generation
from callboard.host.common.logs import get_logger
from callboard.host.stores.base import StateStore

log = get_logger(__name__)


async def find_ownership(store: StateStore, host: HostProtocol, wall_ms: int) -> StoreOwnership | None:
    """Return the store's floor, for the hello of a joining host; None if its policy has none. Raises StoreError.

    Numbers that no cluster can have written are replaced by the highest possible ones, so that the host's cluster can
    take the store all the same. `wall_ms`: now, in milliseconds since 1970."""
    if host.policy is not Policy.EXCLUSIVE:
        return None
    found = await store.get_ownership(host.namespace)
    if len(found.owner) > OWNER_LENGTH_MAX:  # no cluster wrote it: shortened, a cluster can replace it
        shorter = evolve(found, owner=found.owner[:OWNER_LENGTH_MAX])
        await store.set_ownership(host.namespace, shorter, replaces=found.owner)
        found = await store.get_ownership(host.namespace)
    fence = found.fence if _find_fence_problem(found.fence, wall_ms) is None else FENCE_MAX
    lease_ms = found.lease_ms if 0 <= found.lease_ms <= LEASE_MS_MAX else LEASE_MS_MAX
    known = evolve(found, fence=fence, lease_ms=lease_ms)
    if known != found:
        log.warning("the floor of the state store has impossible numbers", namespace=host.namespace, found=found)
    return known


def check_ownership(welcome: Welcome, wall_ms: int) -> None:
    """Raises ValueError if no placement cluster has such a floor: the host must not write it into its store."""
    ownership = welcome.store_floor
    if ownership is not None and (
        problem := find_ownership_problem(ownership) or _find_fence_problem(ownership.fence, wall_ms)
    ):
        raise ValueError(problem)


def _find_fence_problem(fence: int, wall_ms: int) -> str | None:
    generation = fence >> COUNTER_BITS
    if fence >= 0 and generation <= latest_generation(wall_ms):
        return None
    return (
        f"fence {fence} in a store's floor is of generation {generation}, which lies more than ten years after "
        f"{wall_ms // 1000}, the time of this host in seconds since 1970: compare the clocks of hosts and replicas"
    )


async def set_ownership(store: StateStore, host: HostProtocol, welcome: Welcome) -> bool:
    """Set the floor that a host's first welcome names. Returns False if another cluster took the store at the same
    time: then the host has to join anew. Raises StoreError."""
    found, wanted = host.record.store_floor, welcome.store_floor
    if found is None or wanted is None or found == wanted:
        return True
    is_ours = await store.set_ownership(host.namespace, wanted, replaces=found.owner)
    if is_ours and found.owner not in {"", wanted.owner}:
        wait_s = max(found.lease_ms, wanted.lease_ms) / 1000
        text = (
            f"actors wait up to {wait_s:g} s for former leases, because the state store comes from before a restore, "
            "from a deleted namespace, or from another cluster (as between `callboard serve` and `callboard dev`); "
            "the wait ends by itself, and the former cluster can no longer use the store"
        )
        if FAILOVER in found.owner:
            text = f"the database has failed over: actors wait up to {wait_s:g} s, and then load what it has kept"
        log.warning(text, host=host.record.name, namespace=host.namespace)
    return is_ours
