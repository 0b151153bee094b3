"""Namespaces of agents, which have a fixed number of shards instead of actors.

Such a namespace has the single actor type `SHARD_TYPE`, whose slot N is shard N. Its members are agents: hosts whose
record repeats the namespace's count. Everything else, from the assignment to the handoff, is the same as for actors.
"""

from callboard.core.state.feature_levels import SHARDS_LEVEL, explain_low_level
from callboard.core.state.slot_records import SLOT_BITS_MIN, HostNamespace, HostRecord, slot_of
from callboard.core.state.versions import Policy
from callboard.util.text import format_command

SHARD_TYPE = "shard"
SHARDS_MAX = 16_384


def compute_slot_bits(shards: int) -> int:
    """Return the fewest slot bits that can number so many shards."""
    return max(SLOT_BITS_MIN, (shards - 1).bit_length())


def find_count_problem(shards: int, policy: Policy) -> str | None:
    """Return a one-line error if no namespace can have this shard count and policy, otherwise None."""
    if not 1 <= shards <= SHARDS_MAX:
        return f"the shard count {shards} is not between 1 and {SHARDS_MAX}"
    if policy is not Policy.EXCLUSIVE:
        return f"shards need policy {Policy.EXCLUSIVE}, not {policy}"
    return None


def find_level_problem(feature_level: int) -> str | None:
    """Return a one-line error with the remedy if a cluster at this level cannot have shards, otherwise None."""
    return explain_low_level("shards", SHARDS_LEVEL, feature_level) if feature_level < SHARDS_LEVEL else None


def find_agent_problem(host: HostRecord, policy: Policy) -> str | None:
    """Return a one-line error if the host declares shards but is not a valid agent, otherwise None."""
    if not host.shards:
        return None
    if host.actor_types != (SHARD_TYPE,):
        return f"agent {host.name} must have the single actor type {SHARD_TYPE}"
    if host.store_id or host.store_floor is not None:
        return f"agent {host.name} cannot have a state store"
    return find_count_problem(host.shards, policy)


def find_shards_problem(name: str, namespace: HostNamespace, host: HostRecord) -> str | None:
    """Return a one-line error with the remedy if the host's shard count is not the namespace's, otherwise None."""
    if (host.shards or 0) == namespace.shards:
        return find_agent_problem(host, namespace.policy)
    if not host.shards:
        return f"namespace {name} is for agents, with {namespace.shards} shards: give this host another `namespace=`"
    return find_count_mismatch(name, namespace.shards, host.shards)


def find_count_mismatch(name: str, shards: int, declared: int) -> str | None:
    """Return a one-line error with the remedy if an agent cannot use a namespace, otherwise None.

    Args:
        name: The namespace's name.
        shards: Its count, which is 0 for actors.
        declared: The agent's count. One that only routes may give 0, which fits any.
    """
    delete = format_command("callboard namespace delete", name)
    if not shards:
        return (
            f"namespace {name} is for Python hosts: give this agent another --namespace. If the namespace is unused, "
            f"you can instead run: {delete}"
        )
    if declared in {0, shards}:
        return None
    return (
        f"this agent has --shards {declared}, but namespace {name} has {shards}, which cannot change. "
        f"Use --shards {shards} or another --namespace, or stop all of its agents and run: {delete}"
    )


def find_slot(namespace: HostNamespace, actor_type: str, actor_id: str) -> int:
    """Return an actor's slot. In a namespace of agents, `actor_id` is a shard's number.

    Raises:
        LookupError: There is no such shard.
    """
    if not namespace.shards:
        return slot_of(actor_type, actor_id, namespace.slot_bits)
    if not (actor_id.isascii() and actor_id.isdecimal() and len(actor_id) < 10 and int(actor_id) < namespace.shards):
        raise LookupError(f"no shard {actor_id!r:.100}: the shards are numbered from 0 to {namespace.shards - 1}")
    return int(actor_id)
