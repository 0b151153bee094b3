"""Applies commands to sidecar namespaces.

`membership.apply` calls these handlers. Each returns the new state and a result. A rejected command changes nothing.
"""

from attrs import evolve

from callboard.core.state.commands import CommitBatch, CreateNamespace, encoded_bytes
from callboard.core.state.deleted_namespaces import find_start, record_deletion
from callboard.core.state.records import (
    ACTOR_TYPES_PER_HOST_MAX,
    HOST_RECORD_BYTES_MAX,
    NAME_LENGTH_MAX,
    CommandResult,
    ReplicatedState,
    ResultCode,
)
from callboard.core.state.sidecar_records import SidecarMember, SidecarNamespace, SidecarRecord
from callboard.core.state.slot_records import HighWaterMark

MEMBERS_MAX = 20_000


def create(state: ReplicatedState, command: CreateNamespace) -> tuple[ReplicatedState, CommandResult]:
    """Create a namespace. The caller has checked its name and the limits."""
    version = find_start(state, command.namespace).version
    namespaces = {**state.namespaces, command.namespace: SidecarNamespace(version)}
    state = evolve(state, namespaces=namespaces)
    return state, CommandResult(ResultCode.OK, version.wire)


def delete(state: ReplicatedState, name: str) -> tuple[ReplicatedState, CommandResult]:
    """Delete a namespace that has no members, keeping its high-water mark."""
    namespace = state.namespaces[name]
    if namespace.members:
        return state, CommandResult(
            ResultCode.CONFLICT, detail=f"namespace {name} still has {len(namespace.members)} members"
        )
    namespaces = {key: kept for key, kept in state.namespaces.items() if key != name}
    state = record_deletion(evolve(state, namespaces=namespaces), name, HighWaterMark(namespace.version))
    return state, CommandResult(ResultCode.OK, namespace.version.wire)


def commit_batch(state: ReplicatedState, command: CommitBatch) -> tuple[ReplicatedState, CommandResult]:
    """Apply the removals of a batch, then its upserts."""
    namespace = state.namespaces[command.namespace]
    for host in command.upserts:
        problem = find_sidecar_problem(host)
        if problem is not None:
            return state, CommandResult(ResultCode.INVALID, detail=problem)
    members = dict(namespace.members)
    for removal in command.removals:
        member = members.get(removal.name)
        if member is not None and member.incarnation == removal.incarnation:
            del members[removal.name]
    incarnation = state.next_incarnation
    for host in command.upserts:
        present = members.get(host.name)
        if present is None or present.host != host:
            members[host.name] = SidecarMember(host, incarnation)
            incarnation += 1
    if len(members) > MEMBERS_MAX:
        return state, CommandResult(ResultCode.LIMIT, detail=f"more than {MEMBERS_MAX} members")
    if members == namespace.members:
        return state, CommandResult(ResultCode.UNCHANGED, namespace.version.wire)
    changed = _tables_differ(namespace.members, members)
    version = namespace.version.next() if changed else namespace.version
    namespace = evolve(namespace, version=version, members=dict(sorted(members.items())))
    state = evolve(state, next_incarnation=incarnation, namespaces={**state.namespaces, command.namespace: namespace})
    return state, CommandResult(ResultCode.OK if changed else ResultCode.UNCHANGED, version.wire)


def _tables_differ(before: dict[str, SidecarMember], after: dict[str, SidecarMember]) -> bool:
    """Return whether sidecars would compute different rings. Incarnations are ignored."""
    return {name: member.host for name, member in before.items()} != {
        name: member.host for name, member in after.items()
    }


def find_sidecar_problem(host: SidecarRecord) -> str | None:
    """Return a one-line error if `host` is not a valid member record, otherwise None."""
    if not 0 < len(host.name) <= NAME_LENGTH_MAX:
        return f"host name must have 1 to {NAME_LENGTH_MAX} characters, not {len(host.name)}"
    if len(host.app_id) > NAME_LENGTH_MAX:
        return f"application id of host {host.name} has {len(host.app_id)} characters; the limit is {NAME_LENGTH_MAX}"
    if not host.actor_types:
        return f"host {host.name} has no actor types; only hosts with actor types are members"
    if len(host.actor_types) > ACTOR_TYPES_PER_HOST_MAX:
        return f"host {host.name} has {len(host.actor_types)} actor types; the limit is {ACTOR_TYPES_PER_HOST_MAX}"
    for actor_type in host.actor_types:
        if not 0 < len(actor_type) <= NAME_LENGTH_MAX:
            text = f"an actor type of host {host.name} has {len(actor_type)} characters"
            return f"{text}; it must have 1 to {NAME_LENGTH_MAX}"
    size = encoded_bytes(host)
    if size > HOST_RECORD_BYTES_MAX:
        return f"host {host.name} and its actor types take {size} bytes; the limit is {HOST_RECORD_BYTES_MAX}"
    if list(host.actor_types) != sorted(set(host.actor_types)):
        return f"actor types of host {host.name} are not sorted and distinct"
    return None
