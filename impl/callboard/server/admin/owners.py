"""Answers who owned a slot at which time, and why, from a namespace's table and its record of former owners."""

from collections import Counter
from collections.abc import Collection, Iterator
from itertools import chain

from callboard.core.state.owner_history import iter_owner_steps
from callboard.core.state.shards import SHARD_TYPE, find_slot
from callboard.core.state.slot_records import HostNamespace, LostSlots, OwnerCause, OwnerStep
from callboard.protos.generated import admin_pb2
from callboard.server.hosts.views import NAMES_SHOWN_MAX, find_type_problem

PAGE_ROWS = 5000
"""A page ends with the slot that reaches this number of rows, so that no request holds up the leader's event loop."""
IDS_MAX = 10_000
REASONS = {
    OwnerCause.UNOWNED: "had no owner",
    OwnerCause.LEFT: "{former} left",
    OwnerCause.REMOVED: "an operator removed {former}",
    OwnerCause.SILENT: "{former} went silent",
    OwnerCause.OVERDUE: "{former} missed a deadline",
    OwnerCause.CRASHED: "{former} crashed",
    OwnerCause.REPLACED: "{former} restarted",
    OwnerCause.SHUTTING_DOWN: "{former} shut down",
    OwnerCause.DRAINED: "an operator drained {former}",
    OwnerCause.FAULT: "{former} had a fault: {detail}",
    OwnerCause.RETURNED: "returned from {former}",
    OwnerCause.EVENED_OUT: "evened out from {former}",
    OwnerCause.KEYS: "balancing keys with {former}",
    OwnerCause.CPU: "balancing CPU time with {former}",
    OwnerCause.OPERATOR: "{detail}",
}


def describe_cause(cause: OwnerCause, former: str, detail: str) -> str:
    """Say in a few words why slots were taken from `former`, which may list several names."""
    return REASONS[cause].format(former=former or "nobody", detail=detail)


def list_current_owners(namespace: HostNamespace, actor_type: str) -> list[str]:
    """Return the name of each slot's owner, or "" where it has none."""
    if (table := namespace.tables.get(actor_type)) is None:
        return [""] * namespace.slots
    names = {member.incarnation: member.name for member in namespace.members.values()}
    return [names.get(owner, "") for owner in table.owners]


def list_owners(name: str, namespace: HostNamespace, request: admin_pb2.ListOwnersRequest) -> admin_pb2.ListOwnersReply:
    """Return one page of owners.

    Args:
        name: The namespace's name.
        namespace: Its replicated state.
        request: What to list, and from where.

    Raises:
        LookupError: There is no such type or shard.
        ValueError: The request has too many ids.
    """
    if len(request.actor_ids) > IDS_MAX:
        raise ValueError(f"{len(request.actor_ids)} ids are given; the limit is {IDS_MAX}")
    kind = _choose_type(name, namespace, request.actor_type)
    count = len(request.actor_ids) or namespace.slots
    asked = [
        (request.actor_ids[at], find_slot(namespace, kind, request.actor_ids[at]))
        if request.actor_ids
        else (str(at), at)
        for at in range(request.first, min(count, request.first + PAGE_ROWS))
    ]
    if request.history:
        asked = list(_fit_page(namespace, kind, asked))
    begins_s, end = namespace.owner_history.begins_s, request.first + len(asked)
    reply = admin_pb2.ListOwnersReply(
        actor_type=kind, has_shards=bool(namespace.shards), begins_s=begins_s, next=end if end < count else 0
    )
    slots = {slot for _, slot in asked}
    if request.at_s and not 0 < begins_s <= request.at_s:
        found = {slot: [admin_pb2.SlotOwner(slot=slot)] for slot in slots}
    else:
        found = _rewind(namespace, kind, slots, request)
    for actor_id, slot in asked:
        for owner in found[slot]:
            owner.id = actor_id
            reply.owners.append(owner)
    return reply


def _choose_type(name: str, namespace: HostNamespace, actor_type: str) -> str:
    """Return the type that a request means. One that names none means the namespace's only type."""
    if actor_type and (problem := find_type_problem(name, namespace, actor_type)):
        raise LookupError(problem)
    if namespace.shards:
        return SHARD_TYPE
    known = sorted(
        {*namespace.tables, *chain.from_iterable(step.actor_types for step in namespace.owner_history.steps)}
    )
    if actor_type in known or (not actor_type and len(known) == 1):
        return actor_type or known[0]
    shown = ", ".join(known[:NAMES_SHOWN_MAX]) + (" and others" if len(known) > NAMES_SHOWN_MAX else "")
    problem = f"has no type {actor_type}" if actor_type else "needs a TYPE"
    raise LookupError(f"namespace {name} {problem}; its types are: {shown or 'none yet'}")


def _fit_page(namespace: HostNamespace, actor_type: str, asked: list[tuple[str, int]]) -> Iterator[tuple[str, int]]:
    """Yield the first of the ids and slots whose histories fill a page."""
    losses = (lost for step in iter_owner_steps(namespace, actor_type) for lost in step.losses)
    moves, rows = Counter(chain.from_iterable(lost.slots for lost in losses)), 0
    for actor_id, slot in asked:
        yield actor_id, slot
        if (rows := rows + 1 + moves[slot]) >= PAGE_ROWS:
            return


def _rewind(
    namespace: HostNamespace, actor_type: str, slots: Collection[int], request: admin_pb2.ListOwnersRequest
) -> dict[int, list[admin_pb2.SlotOwner]]:
    """Return each slot's owner at the requested time and, for a history, its earlier owners, newest first."""
    owners, until_s = list_current_owners(namespace, actor_type), dict[int, int]()
    found: dict[int, list[admin_pb2.SlotOwner]] = {slot: [] for slot in slots}
    open_slots, is_reached = set(slots), not request.at_s

    def add(slot: int, step: OwnerStep | None = None, lost: LostSlots | None = None) -> None:
        owner = admin_pb2.SlotOwner(slot=slot, host=owners[slot], until_s=until_s.get(slot, 0))
        if step is not None and lost is not None:
            owner.since_s, owner.fence = step.at_s, step.fence if owner.host else 0
            owner.former_host, owner.cause = lost.name, lost.cause.value
            owner.reason = describe_cause(lost.cause, lost.name, lost.detail)
        if slot not in until_s and owner.host:
            _add_current_facts(owner, namespace, actor_type, has_current_fence=not request.at_s)
        found[slot].append(owner)

    for step in iter_owner_steps(namespace, actor_type):
        is_reached = is_reached or step.at_s <= request.at_s  # times can fall where the leader has changed
        for lost in step.losses:
            for slot in open_slots.intersection(lost.slots):
                if is_reached:
                    add(slot, step, lost)
                    if not request.history:
                        open_slots.remove(slot)
                owners[slot], until_s[slot] = lost.name, step.at_s
        if not open_slots:
            break
    for slot in open_slots:  # these owners began before the record
        if owners[slot] or not found[slot]:
            add(slot)
    return found


def _add_current_facts(
    owner: admin_pb2.SlotOwner, namespace: HostNamespace, actor_type: str, *, has_current_fence: bool
) -> None:
    grants = namespace.grants.get(actor_type)
    owner.address = namespace.members[owner.host].host.address
    owner.granted = grants is None or owner.slot not in grants.pending
    if grants is not None and has_current_fence:  # a lapsed lease raises the token without a move
        owner.fence = grants.fences[owner.slot]
