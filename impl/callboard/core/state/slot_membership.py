"""Apply for native namespaces: members, marks, slots, rights, tombstones (rules S1 to S6 of ExclusiveHandoff).

Every function takes a namespace, or a state, and returns the next one with an answer, like `membership.apply`, which
calls them. A command that is refused changes nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import TypeVar

from attrs import evolve

from callboard.core.state.commands import (
    CommitNativeBatch,
    ConfirmClear,
    CreateNativeNamespace,
    FenceSpan,
    RaiseFences,
    Removal,
    RemoveTombstones,
    SlotSpan,
    TakeStore,
    encoded_bytes,
)
from callboard.core.state.host_history import noted
from callboard.core.state.records import (
    ACTOR_TYPES_PER_HOST_MAX,
    HOST_RECORD_BYTES_MAX,
    NAME_LENGTH_MAX,
    Answer,
    AnswerCode,
    ReplicatedState,
)
from callboard.core.state.slot_assignment import Candidate, assign, empty_table
from callboard.core.state.slot_records import (
    FORMER_LIFE,
    NOBODY,
    SLOT_BITS_MAX,
    SLOT_BITS_MIN,
    WEIGHT_MAX,
    HostMark,
    NativeFloor,
    NativeHostRecord,
    NativeMember,
    NativeNamespace,
    SlotRights,
    SlotTable,
    Tombstone,
)
from callboard.core.state.store_owners import floor_problem, store_problem, with_stores
from callboard.core.state.table_view import changed_slots
from callboard.core.state.versions import Policy, Version

_Span = TypeVar("_Span", SlotSpan, FenceSpan)


NATIVE_MEMBERS_MAX = 5_000
TOMBSTONES_MAX = 5_000
ACTOR_TYPES_PER_NAMESPACE_MAX = 1_000
MARKS_MAX = 5_000
SPANS_MAX = 20_000
"""The spans in one command."""
LABELS_MAX = 32
REASON_LENGTH_MAX = 200


def create(state: ReplicatedState, command: CreateNativeNamespace) -> tuple[ReplicatedState, Answer]:
    """A native namespace under a name that no namespace has. Limits of names and numbers were checked before."""
    problem = command.settings.problem(command.policy)
    if problem is None and not SLOT_BITS_MIN <= command.slot_bits <= SLOT_BITS_MAX:
        problem = f"slot bits {command.slot_bits} are not between {SLOT_BITS_MIN} and {SLOT_BITS_MAX}"
    if problem is not None:
        return state, Answer(AnswerCode.INVALID, detail=f"namespace {command.namespace}: {problem}")
    first = Version(state.generation, 0)
    floors = dict(state.deleted_native)
    floor = floors.pop(command.namespace, NativeFloor(first, first.wire))
    of_sidecars = state.deleted_namespaces.get(command.namespace, first)
    namespace = NativeNamespace(
        policy=command.policy,
        version=max(floor.version, first, of_sidecars),
        slot_bits=command.slot_bits,
        settings=command.settings,
        fence=max(floor.fence, first.wire),
        restored_store_id=command.restored_store_id,
    )
    incarnation = state.next_incarnation
    # Hosts of a former life may have longer leases. Then the first host of this one finds them in its store's floor.
    if state.generation > 0 and command.policy is Policy.EXCLUSIVE:
        namespace = evolve(namespace, tombstones={incarnation: Tombstone(FORMER_LIFE)})
        incarnation += 1
    native = dict(sorted({**state.native, command.namespace: namespace}.items()))
    state = evolve(state, native=native, deleted_native=floors, next_incarnation=incarnation)
    return state, Answer(AnswerCode.OK, namespace.version.wire)


def delete(state: ReplicatedState, name: str) -> tuple[ReplicatedState, Answer]:
    """Delete a native namespace that nobody is in any more; version and fence floors are kept."""
    namespace = state.native[name]
    if namespace.members:
        return state, Answer(AnswerCode.CONFLICT, detail=f"namespace {name} still has {len(namespace.members)} members")
    if namespace.tombstones:
        text = f"namespace {name} waits for the leases of hosts that have left: try again in a few minutes"
        return state, Answer(AnswerCode.CONFLICT, detail=text)
    native = {key: kept for key, kept in state.native.items() if key != name}
    floor = NativeFloor(namespace.version, namespace.fence)
    floors = dict(sorted({**state.deleted_native, name: floor}.items()))
    return evolve(state, native=native, deleted_native=floors), Answer(AnswerCode.OK, namespace.version.wire)


# -- batches ---------------------------------------------------------------------------------------------


def commit_batch(state: ReplicatedState, command: CommitNativeBatch) -> tuple[ReplicatedState, Answer]:
    """Marks, removals, upserts; then every table that is concerned (rules S2 and S3)."""
    namespace = state.native[command.namespace]
    problem = _batch_problem(command)
    if problem is not None:
        return state, Answer(AnswerCode.INVALID, detail=problem)
    marks = _marked(namespace.marks, command.marks)
    members = dict(namespace.members)
    left: dict[int, NativeMember] = {}
    for removal in command.removals:
        member = members.get(removal.name)
        if member is not None and member.incarnation == removal.incarnation:
            left[member.incarnation] = member
            del members[removal.name]
    replaced: dict[int, NativeMember] = {}
    incarnation = state.next_incarnation
    before = with_stores(state, command, members)
    if isinstance(before, Answer):
        return state, before
    reason = command.reason
    if incarnation in before.tombstones:  # the namespace begins anew
        reason = reason or before.tombstones[incarnation].reason
        left |= {member.incarnation: member for member in members.values()}
        members.clear()
        incarnation += 1
    for host in command.upserts:
        problem = store_problem(namespace.policy, members, host)
        if problem is not None:
            return state, Answer(AnswerCode.CONFLICT, detail=problem)
        present = members.get(host.name)
        if present is not None and present.host.process == host.process:
            members[host.name] = evolve(present, host=host)
            continue
        if present is not None:
            replaced[present.incarnation] = present
        members[host.name] = NativeMember(host, incarnation)
        incarnation += 1
    removed = left | replaced
    successors = {key: members[gone.name].incarnation for key, gone in removed.items() if gone.name in members}
    next_version = namespace.version.next()
    tombstones = _with_tombstones(before, removed, reason)
    after = evolve(before, members=dict(sorted(members.items())), marks=marks, tombstones=tombstones)
    after = _with_room_for_types(before, after)
    after = noted(namespace, after, command)
    problem = _limit(after)
    if problem is not None:
        return state, Answer(AnswerCode.LIMIT, detail=problem)
    if after == namespace:
        return state, Answer(AnswerCode.UNCHANGED, namespace.version.wire)
    after = _with_tables(before, after, next_version.wire, successors)
    changed = after.members != namespace.members or _tables_differ(namespace.tables, after.tables)
    if changed:
        after = evolve(after, version=next_version)
    native = {**state.native, command.namespace: after}
    state = evolve(state, native=native, next_incarnation=incarnation)
    return state, Answer(AnswerCode.OK if changed else AnswerCode.UNCHANGED, after.version.wire)


def take_store(state: ReplicatedState, command: TakeStore) -> tuple[ReplicatedState, Answer]:
    """An operator gives the namespace its store back: it forgets that it took any, and its members come again."""
    name = command.namespace
    namespace = evolve(state.native[name], stores=(), restored_store_id="")
    if namespace.policy is not Policy.EXCLUSIVE:
        return state, Answer(
            AnswerCode.INVALID, detail=f"namespace {name} has policy {namespace.policy}: it owns no store"
        )
    removals = tuple(Removal(member.name, member.incarnation) for member in namespace.members.values())
    batch = CommitNativeBatch(state.epoch, name, removals=removals, reason="an operator takes the store back")
    after, answer = commit_batch(evolve(state, native={**state.native, name: namespace}), batch)
    return (after, evolve(answer, code=AnswerCode.OK)) if answer.succeeded else (state, answer)


def _with_room_for_types(before: NativeNamespace, after: NativeNamespace) -> NativeNamespace:
    """`after` without its unused actor types, if it would have too many types with them.

    A type is unused if no member hosts it, before or after the batch, and no earlier owner may still serve one of its
    slots. If a host brings the type again, its slots get fences above all earlier ones, as each change of owner does.
    """
    if len(_hosted(after) | after.tables.keys()) <= ACTOR_TYPES_PER_NAMESPACE_MAX:
        return after
    used = _hosted(before) | _hosted(after) | {kind for kind, rights in after.rights.items() if rights.pending}
    # `_with_tables` drops the rights of types that have no table.
    return evolve(after, tables={kind: table for kind, table in after.tables.items() if kind in used})


def _hosted(namespace: NativeNamespace) -> set[str]:
    return {kind for member in namespace.members.values() for kind in member.host.actor_types}


def _with_tombstones(
    namespace: NativeNamespace, removed: Mapping[int, NativeMember], reason: str
) -> dict[int, Tombstone]:
    """Add tombstones for removed incarnations, which only policy `exclusive` has to wait for."""
    if namespace.policy is not Policy.EXCLUSIVE or not removed:
        return namespace.tombstones
    added = {key: Tombstone(gone.name, reason, process=gone.host.process) for key, gone in removed.items()}
    return dict(sorted({**namespace.tombstones, **added}.items()))


def _marked(marks: Mapping[str, HostMark], changes: Iterable[HostMark]) -> dict[str, HostMark]:
    merged = {**marks, **{mark.name: mark for mark in changes}}
    return {name: mark for name, mark in sorted(merged.items()) if not mark.is_default}


def _tables_differ(before: Mapping[str, SlotTable], after: Mapping[str, SlotTable]) -> bool:
    return before.keys() != after.keys() or any(after[kind] is not before[kind] for kind in after)


def _with_tables(
    before: NativeNamespace, after: NativeNamespace, version: int, successors: Mapping[int, int]
) -> NativeNamespace:
    """`after` with the tables that its members and marks call for.

    Types that share a table, and are hosted alike before and after, are worked out once and go on sharing it; also if
    their rights differ, as they do when a handoff takes several commands. Types are never joined because they became
    equal by chance.
    """
    candidates, earlier = _candidates(after), _candidates(before)
    nothing = empty_table(after.slots)
    no_rights = SlotRights((0,) * after.slots)
    fence = _next_fence(after)
    # Equal candidates of one side are one object, so that identities do for comparing them.
    alike: dict[tuple[int, int], bool] = {}
    assigned: dict[tuple[int, ...], SlotTable] = {}
    moved: dict[tuple[int, ...], SlotRights] = {}
    tables: dict[str, SlotTable] = {}
    rights: dict[str, SlotRights] = {}
    for kind in sorted(after.tables.keys() | candidates.keys()):
        old_table = before.tables.get(kind, nothing)
        old_rights = before.rights.get(kind, no_rights)
        now, then = candidates.get(kind, ()), earlier.get(kind, ())
        hosts = (id(now), id(then))
        if hosts not in alike:
            alike[hosts] = now == then
        if alike[hosts] and kind in before.tables:
            tables[kind], rights[kind] = old_table, old_rights
            continue
        of_table, of_rights = (id(old_table), *hosts), (id(old_table), id(old_rights), *hosts)
        if of_table not in assigned:
            assigned[of_table] = assign(old_table, now, version, successors, joined=_grew(then, now))
        if of_rights not in moved:
            moved[of_rights] = _moved(after, old_table, assigned[of_table], old_rights, fence)
        tables[kind], rights[kind] = assigned[of_table], moved[of_rights]
    if after.policy is not Policy.EXCLUSIVE:
        return evolve(after, tables=tables)
    raised = any(rights[kind] is not before.rights.get(kind) for kind in rights)
    return evolve(after, tables=tables, rights=rights, fence=fence if raised else after.fence)


def _candidates(namespace: NativeNamespace) -> dict[str, tuple[Candidate, ...]]:
    """Hosts of each actor type, ascending by incarnation."""
    found: dict[str, list[Candidate]] = {}
    for member in sorted(namespace.members.values(), key=lambda member: member.incarnation):
        mark = namespace.marks.get(member.name, HostMark(member.name))
        weight = member.host.weight if mark.weight is None else mark.weight
        draining = mark.draining or member.host.leaving
        candidate = Candidate(member.incarnation, weight, mark.cordoned, draining)
        for kind in member.host.actor_types:
            found.setdefault(kind, []).append(candidate)
    shared: dict[tuple[Candidate, ...], tuple[Candidate, ...]] = {}
    return {kind: shared.setdefault(tuple(hosts), tuple(hosts)) for kind, hosts in found.items()}


def _grew(then: Iterable[Candidate], now: Iterable[Candidate]) -> bool:
    """Whether a host joined, may receive slots again, or has another weight, which makes some host relatively
    stronger."""
    earlier = {candidate.incarnation: candidate for candidate in then}
    for candidate in now:
        old = earlier.get(candidate.incarnation)
        if old is None or old.weight != candidate.weight or (candidate.receives and not old.receives):
            return True
    return False


def _moved(
    namespace: NativeNamespace, before: SlotTable, after: SlotTable, rights: SlotRights, fence: int
) -> SlotRights:
    """Rule S2: where the owner changes, the old one is added to `pending` and the fence rises."""
    if namespace.policy is not Policy.EXCLUSIVE or after is before:
        return rights
    former_lives = tuple(key for key, tombstone in namespace.tombstones.items() if tombstone.name == FORMER_LIFE)
    fences, pending = list(rights.fences), dict(rights.pending)
    for slot in changed_slots(before.owners, after.owners):
        old = before.owners[slot]
        fences[slot] = fence
        waits_for = set(pending.get(slot, ()))
        waits_for |= {old} if old != NOBODY else set()
        if before.since[slot] == 0:
            waits_for |= set(former_lives)
        if waits_for:
            pending[slot] = tuple(sorted(waits_for))
    return SlotRights(tuple(fences), dict(sorted(pending.items())))


def _next_fence(namespace: NativeNamespace) -> int:
    return namespace.fence + 1


# -- handoff ---------------------------------------------------------------------------------------------


def confirm_clear(namespace: NativeNamespace, command: ConfirmClear) -> tuple[NativeNamespace, Answer]:
    """Rule S4: `pending` of these slots becomes empty where `since` is still the one that was meant."""

    def cleared(table: SlotTable, rights: SlotRights, spans: tuple[SlotSpan, ...]) -> SlotRights:
        slots = {
            slot
            for span in spans
            for slot in range(span.first, span.first + span.count)
            if table.since[slot] == span.since
        }
        if slots.isdisjoint(rights.pending):
            return rights
        return evolve(rights, pending={slot: kept for slot, kept in rights.pending.items() if slot not in slots})

    problem = _spans_problem(namespace, command.spans)
    if problem is not None:
        return namespace, Answer(AnswerCode.INVALID, detail=problem)
    return _answered(namespace, _each_type(namespace, command.spans, cleared))


def remove_tombstones(namespace: NativeNamespace, command: RemoveTombstones) -> tuple[NativeNamespace, Answer]:
    """Rule S5: these tombstones go, and no slot waits for them any more. Members and strangers are left alone."""
    gone = namespace.tombstones.keys() & set(command.incarnations)
    if not gone:
        return _answered(namespace, namespace)
    tombstones = {key: kept for key, kept in namespace.tombstones.items() if key not in gone}
    changed: dict[int, SlotRights] = {}
    rights: dict[str, SlotRights] = {}
    for kind, old in namespace.rights.items():
        if id(old) not in changed:
            pending: dict[int, tuple[int, ...]] = {}
            for slot, waits_for in old.pending.items():
                kept = tuple(incarnation for incarnation in waits_for if incarnation not in gone)
                if kept:
                    pending[slot] = kept
            changed[id(old)] = old if pending == old.pending else evolve(old, pending=pending)
        rights[kind] = changed[id(old)]
    return _answered(namespace, evolve(namespace, tombstones=tombstones, rights=rights))


def raise_fences(namespace: NativeNamespace, command: RaiseFences) -> tuple[NativeNamespace, Answer]:
    """Rule S6: a new fence for slots whose `since` and fence are still the ones that were named."""
    fence = _next_fence(namespace)

    def raised(table: SlotTable, rights: SlotRights, spans: tuple[FenceSpan, ...]) -> SlotRights:
        fences = list(rights.fences)
        for span in spans:
            for slot in range(span.first, span.first + span.count):
                if table.since[slot] == span.since and rights.fences[slot] == span.fence:
                    fences[slot] = fence
        return rights if tuple(fences) == rights.fences else evolve(rights, fences=tuple(fences))

    problem = _spans_problem(namespace, command.spans)
    if problem is not None:
        return namespace, Answer(AnswerCode.INVALID, detail=problem)
    after = _each_type(namespace, command.spans, raised)
    if after is not namespace:
        after = evolve(after, fence=fence)
    return _answered(namespace, after)


def _each_type(
    namespace: NativeNamespace,
    spans: Iterable[_Span],
    change: Callable[[SlotTable, SlotRights, tuple[_Span, ...]], SlotRights],
) -> NativeNamespace:
    """Apply `change` to the rights of each type that `spans` name; types that shared and change alike go on sharing."""
    by_type: dict[str, list[_Span]] = {}
    for span in spans:
        by_type.setdefault(span.actor_type, []).append(span)
    done: dict[tuple[object, ...], SlotRights] = {}
    rights = dict(namespace.rights)
    for kind, named in by_type.items():
        table, old = namespace.tables[kind], namespace.rights[kind]
        key = (id(table), id(old), tuple(evolve(span, actor_type="") for span in named))
        if key not in done:
            done[key] = change(table, old, tuple(named))
        rights[kind] = done[key]
    if all(rights[kind] is namespace.rights[kind] for kind in by_type):
        return namespace
    return evolve(namespace, rights=rights)


def _answered(before: NativeNamespace, after: NativeNamespace) -> tuple[NativeNamespace, Answer]:
    code = AnswerCode.UNCHANGED if after == before else AnswerCode.OK
    return (before if code is AnswerCode.UNCHANGED else after), Answer(code, after.version.wire)


# -- limits ----------------------------------------------------------------------------------------------


def _spans_problem(namespace: NativeNamespace, spans: tuple[SlotSpan, ...] | tuple[FenceSpan, ...]) -> str | None:
    if namespace.policy is not Policy.EXCLUSIVE:
        return f"a namespace of policy {namespace.policy.value} has no handoff"
    if len(spans) > SPANS_MAX:
        return f"{len(spans)} spans; the limit is {SPANS_MAX}"
    for span in spans:
        if span.actor_type not in namespace.rights:
            return f"no actor type {span.actor_type[:NAME_LENGTH_MAX]}"
        if span.first < 0 or span.count < 1 or span.first + span.count > namespace.slots:
            return f"slots {span.first} to {span.first + span.count - 1} are not within 0 to {namespace.slots - 1}"
    return None


def _batch_problem(command: CommitNativeBatch) -> str | None:
    if len(command.reason) > REASON_LENGTH_MAX:
        return f"reason has {len(command.reason)} characters; the limit is {REASON_LENGTH_MAX}"
    for mark in command.marks:
        if not 0 < len(mark.name) <= NAME_LENGTH_MAX:
            return f"host name of a mark must have 1 to {NAME_LENGTH_MAX} characters, not {len(mark.name)}"
        if mark.weight is not None and not 1 <= mark.weight <= WEIGHT_MAX:
            return f"weight {mark.weight} of host {mark.name} is not between 1 and {WEIGHT_MAX}"
    for host in command.upserts:
        problem = native_host_problem(host) or floor_problem(host.store_floor)
        if problem is not None:
            return problem
    return None


def native_host_problem(host: NativeHostRecord) -> str | None:
    """Return why `host` cannot be a member, as one line naming field and value, or None if it can."""
    for what, text in (("name", host.name), ("address", host.address), ("process token", host.process)):
        if not 0 < len(text) <= NAME_LENGTH_MAX:
            return f"host {what} must have 1 to {NAME_LENGTH_MAX} characters, not {len(text)}"
    if len(host.store_id) > NAME_LENGTH_MAX:
        return f"store id of host {host.name} has {len(host.store_id)} characters; the limit is {NAME_LENGTH_MAX}"
    if host.name == FORMER_LIFE:
        return f"host name {host.name} is reserved"
    if not host.actor_types:
        return f"host {host.name} has no actor types; a program that hosts nothing is no member"
    if len(host.actor_types) > ACTOR_TYPES_PER_HOST_MAX:
        return f"host {host.name} has {len(host.actor_types)} actor types; the limit is {ACTOR_TYPES_PER_HOST_MAX}"
    for kind in host.actor_types:
        if not 0 < len(kind) <= NAME_LENGTH_MAX:
            return f"an actor type of host {host.name} has {len(kind)} characters; the limit is {NAME_LENGTH_MAX}"
    if list(host.actor_types) != sorted(set(host.actor_types)):
        return f"actor types of host {host.name} are not sorted and distinct"
    if len(host.labels) > LABELS_MAX or list(host.labels) != sorted(dict(host.labels).items()):
        return f"labels of host {host.name} must be sorted, distinct, and at most {LABELS_MAX}"
    if not 1 <= host.weight <= WEIGHT_MAX:
        return f"weight {host.weight} of host {host.name} is not between 1 and {WEIGHT_MAX}"
    size = encoded_bytes(host)
    if size > HOST_RECORD_BYTES_MAX:
        return f"host {host.name}, its actor types and labels take {size} bytes; the limit is {HOST_RECORD_BYTES_MAX}"
    return None


def _limit(namespace: NativeNamespace) -> str | None:
    for what, count, limit in (
        ("members", len(namespace.members), NATIVE_MEMBERS_MAX),
        ("tombstones", len(namespace.tombstones), TOMBSTONES_MAX),
        ("marks", len(namespace.marks), MARKS_MAX),
        ("actor types", len(_hosted(namespace) | namespace.tables.keys()), ACTOR_TYPES_PER_NAMESPACE_MAX),
    ):
        if count > limit:
            return f"more than {limit} {what}"
    return None
