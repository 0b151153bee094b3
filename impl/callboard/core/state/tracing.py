"""Trace events: what the protocols and the replicated state do, named after the actions of the specification in tla/.

A protocol that was given a sink calls it once for each action that it takes, with the action's name and the fields that
make the step of the specification a definite one: who acts, arguments, and what is so afterwards. It does so at the end
of `handle`. Most actions are effects, and are translated from these; the protocol notes the others (`_trace_step`).
The package `harness.conformance` collects the events, projects them to single slots and has TLC decide whether the
specification allows them. Its README.md has the table of events.

Fields are numbers, strings and lists, so that an event is a line of JSON. Events of hosts have `incarnation`, those of
leaders `namespace` and `epoch`; where time matters, `now_ms` is the reading of its own clock on which it acted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TypeVar

from callboard.core.state.commands import CommitBatch, ConfirmEpoch, Request
from callboard.core.state.records import CommandResult, ReplicatedState
from callboard.core.state.sidecar_records import SidecarNamespace
from callboard.core.state.slot_records import HostNamespace, SlotGrants, SlotTable
from callboard.core.state.table_view import build_view

Fields = dict[str, object]


TraceSink = Callable[[str, Fields], None]
"""Takes the name of an action and its fields. It must not raise, and must not call the protocol."""

Step = tuple[str, Fields]
Effect = TypeVar("Effect")


def iter_steps(
    noted: Sequence[tuple[int, Step]], effects: Sequence[Effect], step_of: Callable[[Effect], Step | None]
) -> Iterator[Step]:
    """Yield the steps of a protocol in one `handle`, in order: the steps that it noted, each after so many effects, and
    the steps that its effects are.

    Fields that are iterators become lists: a protocol can note large ones at no cost if nobody traces it.
    """
    after = 0
    for count, effect in enumerate([*effects, None]):
        while after < len(noted) and noted[after][0] <= count:
            action, fields = noted[after][1]
            yield action, {key: list(each) if isinstance(each, Iterator) else each for key, each in fields.items()}
            after += 1
        step = None if effect is None else step_of(effect)
        if step is not None:
            yield step


def table_fields(tables: Mapping[str, SlotTable]) -> Iterator[list[object]]:
    """Whole tables as [actor type, first slot, count, owner, since]."""
    for kind, table in tables.items():
        first = 0
        for slot in range(1, len(table.owners) + 1):
            ends = slot == len(table.owners)
            if ends or (table.owners[slot], table.since[slot]) != (table.owners[first], table.since[first]):
                yield [kind, first, slot - first, table.owners[first], table.since[first]]
                first = slot


def trace_applied(
    sink: TraceSink, request: Request, before: ReplicatedState, after: ReplicatedState, result: CommandResult
) -> None:
    """Tell the sink what one entry of the log did: called by whoever applies, on every replica alike.

    Native namespaces are compared, so their events do not depend on which command it was: `Commit` (new version;
    Upsert, Remove and Rebalance of ExclusiveHandoff), `ApplyConfirm`, `RaiseFence` and `RemoveTombstone` with the slots
    that changed. `StartEpoch` is a new epoch, `ConfirmRound` the confirmation of one. Of Membership are `Apply` for a
    batch of sidecars that has not been applied before, `Expire` for a session that ended, and `Restore` for a new
    generation.
    """
    common: Fields = {"index": after.applied_index, "epoch": after.epoch}
    _trace_sessions(sink, common, before, after)
    _trace_batch(sink, {**common, "code": result.code.name}, request, before, after)
    if isinstance(request.command, ConfirmEpoch) and result.succeeded:
        sink("ConfirmRound", {**common, "of_epoch": request.command.epoch})
    if after.epoch != before.epoch:
        sink("StartEpoch", {**common, "holder": after.epoch_holder})
    for name, namespace in after.native.items():
        old = before.native.get(name)
        if old is None:
            sink("CreateNamespace", {**common, "namespace": name, **_describe_created(namespace)})
        elif old is not namespace:
            _trace_host_namespace(sink, {**common, "namespace": name}, old, namespace)


def _trace_sessions(sink: TraceSink, common: Fields, before: ReplicatedState, after: ReplicatedState) -> None:
    for session in sorted(before.sessions.keys() - after.sessions.keys()):
        sink("Expire", {**common, "session": session})
    if after.generation != before.generation:
        sink("Restore", {**common, "generation": after.generation})


def _trace_batch(
    sink: TraceSink, common: Fields, request: Request, before: ReplicatedState, after: ReplicatedState
) -> None:
    identity, command = request.request_id, request.command
    if not isinstance(command, CommitBatch) or command.namespace not in after.namespaces:
        return
    if after.sessions.get(identity.session) is before.sessions.get(identity.session):
        return  # a repetition, or of a session that has expired
    asked: Fields = {
        "of_epoch": command.epoch,
        "joins": [host.name for host in command.upserts],
        "leaves": [[each.name, each.incarnation] for each in command.removals],
    }
    has = {"namespace": command.namespace, **describe_sidecar_table(after.namespaces[command.namespace])}
    sink("Apply", {**common, "session": identity.session, "sequence": identity.sequence, **asked, **has})


def describe_sidecar_table(namespace: SidecarNamespace) -> Fields:
    """Version and members of a namespace of policy `barrier`."""
    members = [[member.name, member.incarnation] for member in namespace.members.values()]
    return {"version": namespace.version.wire, "members": members}


def _describe_created(namespace: HostNamespace) -> Fields:
    settings = namespace.settings
    return {
        "policy": namespace.policy.value,
        "slots": namespace.slots,
        "version": namespace.version.wire,
        "tombstones": sorted(namespace.tombstones),
        "lease_ms": settings.lease_ms,
        "drain_ms": settings.drain_ms,
        "margin_ms": settings.margin_ms,
        "rate_error_ppm": settings.rate_error_ppm,
        "max_isolation_ms": settings.max_isolation_ms,
    }


def _trace_host_namespace(sink: TraceSink, common: Fields, before: HostNamespace, after: HostNamespace) -> None:
    changes: Fields = {**common, "version": after.version.wire, "slots": _changed_slots(before, after)}
    if after.version != before.version or after.members != before.members:
        was = {member.incarnation for member in before.members.values()}
        members = sorted(after.members.values(), key=lambda member: member.incarnation)
        now = {member.incarnation for member in members}
        joined = [[each.incarnation, each.name] for each in members if each.incarnation not in was]
        hosting = [[each.incarnation, *each.host.actor_types] for each in members]
        tombstones = sorted(after.tombstones)
        changes = {**changes, "joined": joined, "left": sorted(was - now), "tombstones": tombstones}
        sink("Commit", {**changes, "hosting": hosting, "digest": build_view(after).digest.hex()})
    elif after.tombstones != before.tombstones:
        gone = sorted(before.tombstones.keys() - after.tombstones.keys())
        sink("RemoveTombstone", {**changes, "incarnations": gone, "tombstones": sorted(after.tombstones)})
    elif after.fence != before.fence:
        sink("RaiseFence", changes)
    elif after.grants is not before.grants:
        sink("ApplyConfirm", changes)


def _changed_slots(before: HostNamespace, after: HostNamespace) -> list[list[object]]:
    """As [actor type, slot, owner, since, fence, pending incarnations], for slots of which anything changed."""
    found: list[list[object]] = []
    for kind, table in after.tables.items():
        grants, old = after.grants.get(kind), before.tables.get(kind)
        old_grants = before.grants.get(kind)
        if table is old and grants is old_grants:
            continue
        for slot in range(len(table.owners)):
            now = _describe_slot(table, grants, slot)
            if old is None or now != _describe_slot(old, old_grants, slot):
                found.append([kind, slot, *now])
    return found


def _describe_slot(table: SlotTable, grants: SlotGrants | None, slot: int) -> list[object]:
    fence, pending = (0, ()) if grants is None else (grants.fences[slot], grants.pending.get(slot, ()))
    return [table.owners[slot], table.since[slot], fence, list(pending)]
