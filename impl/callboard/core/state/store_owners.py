"""The log decides which placement cluster a state store belongs to (`StoreHasOneCluster`).

A new or restored cluster does not know which fences a store has seen, nor which hosts still hold leases.
So a host that joins says which floor it found in its store, and a namespace takes each store once: it begins above all
fences of the other cluster, and grants nothing before the leases of that cluster's hosts are over. Its hosts raise the
floor of the store before they serve. A namespace may use another store and come back: nobody waits then, unless another
cluster has taken the store. Only an operator lets a cluster take the store of another one, which may still be running.
A cluster takes its own store again by itself: after a failover of the database, in which the store may have forgotten
fences, and when a namespace is recreated.

No number in a store keeps it from being taken: fences have no last generation (`generation_after`), and leases have a
longest one.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping

from attrs import evolve

from callboard.core.state.commands import CommitHostBatch
from callboard.core.state.records import CommandResult, ReplicatedState, ResultCode
from callboard.core.state.slot_records import (
    FORMER_LIFE,
    LEASE_MS_MAX,
    HostMember,
    HostNamespace,
    HostRecord,
    OwnedStore,
    StoreOwnership,
    Tombstone,
)
from callboard.core.state.versions import COUNTER_BITS, MAX_NEW_GENERATION, Policy

STORES_KEPT = 16
"""Stores that a namespace remembers to have taken, the newest."""
OWNER_LENGTH_MAX = 255
FENCE_MAX = (1 << 63) - 1
"""The highest fence that a store can keep."""
RANDOM_GENERATIONS = range(1 << 29, 1 << 30)
"""No generation that is counted from 0, or is a time in seconds since 1970, lies here."""
FAILOVER_STEPS = range(1 << 10, 1 << 14)
"""After a failover of the database, a namespace raises its generation by one of these numbers."""
FAILOVER = " before failover "
"""A store whose database has failed over adds this, and a name of the failover, to the owner in its floors. It accepts
no fence until a host sets another floor."""
IN_MEMORY = "memory-"
"""The ids of stores that end with their process begin so."""


def find_store_problem(policy: Policy, members: Mapping[str, HostMember], host: HostRecord) -> str | None:
    """Return why the store of `host` keeps it from joining these members, or None. Fences protect state only if all
    hosts keep it in one store: the first that a member committed counts, as long as somebody with it is a member."""
    if policy is not Policy.EXCLUSIVE or not host.store_id:
        return None
    others = (each.host for each in members.values() if each.host.store_id and each.name != host.name)
    other = next(others, None)  # all have the same
    if other is None or other.store_id == host.store_id:
        return None
    return (
        f"host {host.name} keeps state in store {host.store_id}, but host {other.name} in store {other.store_id}: "
        "hosts of one namespace need the same store (by default a file in their directory). Give this one the store of "
        "the others, or a namespace of its own"
    )


def find_changed_store_problem(name: str, namespace: HostNamespace, host: HostRecord) -> str | None:
    """One line if the namespace has left its state in another store than the host's, else None. Also when no host runs:
    actors would silently begin anew."""
    last = namespace.store_id
    if not last or last.startswith(IN_MEMORY) or host.store_id in {"", last}:
        return None
    return (
        f"host {host.name} keeps state in store {host.store_id}, but namespace {name} has its state in store {last}. "
        "Check the host's database address (by default a file in its directory). If the change is meant, stop all "
        f"hosts with the former store, and run: callboard namespace take-store {name}"
    )


def find_ownership_problem(ownership: StoreOwnership | None) -> str | None:
    """Return why no store can have such a floor, as one line naming field and value, or None."""
    if ownership is None:
        return None
    if len(ownership.owner) > OWNER_LENGTH_MAX:
        return f"the owner in a store's floor has {len(ownership.owner)} characters; the limit is {OWNER_LENGTH_MAX}"
    for what, number, limit in (("fence", ownership.fence, FENCE_MAX), ("lease_ms", ownership.lease_ms, LEASE_MS_MAX)):
        if not 0 <= number <= limit:
            return f"{what} {number} in a store's floor is not between 0 and {limit}"
    return None


def generation_after(found: int, own: int, owner: str, *, has_failed_over: bool = False) -> int:
    """The generation in which a namespace takes a store that it found in generation `found`, so that the store refuses
    all hosts of before. `own`: the generation of the namespace's fences; `owner`: the token that the store gets.

    A database that has failed over may have forgotten that another cluster took the store in the next generation.
    So the namespace then skips generations. A hash of `owner` decides how many, because the other cluster may have
    skipped some too. The two clusters can still reach the same generation by chance.

    Nothing follows the last generation. So a namespace then draws one from its token, and so does each later owner of
    the store: nobody knows any more which generations the store has seen. Only if somebody then writes one of them into
    the store by hand, its hosts may get in again."""
    generated = int.from_bytes(hashlib.blake2b(owner.encode(), digest_size=8).digest())
    following = max(found, own) + (FAILOVER_STEPS[generated % len(FAILOVER_STEPS)] if has_failed_over else 1)
    if following <= MAX_NEW_GENERATION and found not in RANDOM_GENERATIONS and own not in RANDOM_GENERATIONS:
        return following
    return RANDOM_GENERATIONS[generated % len(RANDOM_GENERATIONS)]


def find_ownership(namespace: HostNamespace, host: HostRecord) -> StoreOwnership | None:
    """The floor that a member has to find in its store, or to set there, before it serves; None if there is none.

    `lease_ms` is the longest lease that anybody may still hold, also hosts of the cluster before.
    """
    owned = _find_owned_store(namespace, host)
    if owned is None or host.store_floor is None:
        return None
    leases_ms = [each.lease_ms for each in namespace.tombstones.values()]
    return evolve(owned.floor, lease_ms=max([namespace.settings.lease_ms, *leases_ms]))


def parse_owner_cluster(ownership: StoreOwnership) -> str:
    """Return the id of the cluster that owns a store; empty if none does."""
    return _parse_token(ownership.owner).partition("/")[0]


def find_store_owner_problem(name: str, namespace: HostNamespace, host: HostRecord) -> str | None:
    """Return why the namespace needs an operator's command to use the host's store, as one line, or None."""
    owned, found = _find_owned_store(namespace, host), host.store_floor
    if found is None or not host.store_id:
        return None
    cluster_id = parse_owner_cluster(found)
    is_foreign = cluster_id not in {"", namespace.cluster_id}
    if owned is None:
        if namespace.may_take_store or not is_foreign:
            return None
    elif _parse_token(found.owner) in {owned.floor.owner, _parse_token(owned.former_owner)}:
        return None
    store, command = f"store {host.store_id} of host {host.name}", f"callboard namespace take-store {name}"
    if not is_foreign:
        return f"{store} lacks this cluster's latest claim, as an old dump does. To use it as it is, run: {command}"
    return (
        f"{store} belongs to another placement cluster ({cluster_id!r}; this is {namespace.cluster_id!r}). Check the "
        "host's database and replica addresses. To move the store to this cluster, stop the other cluster's hosts, "
        f"and restore with --take-store or run: {command}"
    )


def claim_stores(
    state: ReplicatedState, command: CommitHostBatch, members: Mapping[str, HostMember]
) -> HostNamespace | CommandResult:
    """The namespace of a batch after it has taken the stores of the hosts that come, or why it may not.

    If the namespace has to begin anew, it has no tables, and a tombstone `state.next_incarnation` that stands for the
    hosts of the other cluster: the caller removes all members. `members`: those that stay, by the batch.
    """
    namespace = state.native[command.namespace]
    if namespace.policy is not Policy.EXCLUSIVE:
        return namespace
    for host in command.upserts:
        if host.store_floor is None or not host.store_id:
            continue
        problem = find_store_problem(namespace.policy, members, host)
        problem = problem or find_store_owner_problem(command.namespace, namespace, host)
        if problem is not None:
            return CommandResult(ResultCode.CONFLICT, detail=problem)
        last, found = namespace.stores[-1] if namespace.stores else None, host.store_floor.owner
        if (
            last is not None
            and last.store_id == host.store_id
            and (FAILOVER not in found or found == last.former_owner)
        ):
            continue
        owner = f"{namespace.cluster_id}/{state.epoch_holder}/{state.applied_index}"
        namespace = _claim_store(namespace, host.store_id, host.store_floor, owner, state.next_incarnation)
    return namespace


def _claim_store(
    namespace: HostNamespace, store_id: str, found: StoreOwnership, owner: str, incarnation: int
) -> HostNamespace:
    """The namespace as the owner of a store. It begins anew if the store was another cluster's, or has seen higher
    fences than the namespace gave."""
    settings, present = namespace.settings, (store_id, found.owner)
    owned = next((each for each in namespace.stores if (each.store_id, each.floor.owner) == present), None)
    if owned is None and (found.owner or found.fence > namespace.fence):
        has_failed_over = FAILOVER in found.owner
        cause = "has failed over" if has_failed_over else "was another cluster's"
        reason, lease_ms = f"store {store_id} {cause}", max(found.lease_ms, settings.lease_ms)
        generation = generation_after(
            found.fence >> COUNTER_BITS, namespace.fence >> COUNTER_BITS, owner, has_failed_over=has_failed_over
        )
        tombstone = Tombstone(FORMER_LIFE, reason, lease_ms)
        namespace = evolve(
            namespace,
            fence=generation << COUNTER_BITS,
            tables={},
            grants={},
            tombstones={**namespace.tombstones, incarnation: tombstone},
        )
    least_fence = namespace.fence >> COUNTER_BITS << COUNTER_BITS
    if owned is None or owned.floor.fence != least_fence:
        owned = OwnedStore(store_id, StoreOwnership(owner, least_fence, settings.lease_ms), found.owner)
    others = tuple(each for each in namespace.stores if each.store_id != store_id)
    return evolve(namespace, stores=(*others, owned)[-STORES_KEPT:], may_take_store=False)


def _parse_token(owner: str) -> str:
    """The cluster's token in the owner of a floor."""
    return owner.partition(FAILOVER)[0]


def _find_owned_store(namespace: HostNamespace, host: HostRecord) -> OwnedStore | None:
    return next((owned for owned in namespace.stores if owned.store_id == host.store_id), None)
