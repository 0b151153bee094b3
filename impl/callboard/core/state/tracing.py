"""Trace events for conformance checking, named after the actions in the TLA+ specification.

At the end of `handle`, a protocol calls its sink once per action, with the fields that identify the step: who acted,
the arguments and the resulting state. Most actions are derived from effects; `_trace_step` records the rest.
`harness.traces` projects the events onto single slots and checks them with TLC. Its README lists all events.

Fields are JSON-serializable. Host events include `incarnation`, and leader events include `namespace` and `epoch`.
Where time matters, `now_ms` is the emitter's own clock reading.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence

from callboard.core.state.commands import CommitBatch, ConfirmEpoch, Request
from callboard.core.state.records import CommandResult, ReplicatedState
from callboard.core.state.sidecar_records import SidecarNamespace
from callboard.core.state.slot_records import HostNamespace, SlotGrants, SlotTable
from callboard.core.state.table_view import build_view

Fields = dict[str, object]


TraceSink = Callable[[str, Fields], None]
"""Receives an action's name and fields. It must not raise or call back into the protocol."""

Step = tuple[str, Fields]


def iter_steps[Effect](
    noted: Sequence[tuple[int, Step]], effects: Sequence[Effect], step_of: Callable[[Effect], Step | None]
) -> Iterator[Step]:
    """Yield the specification steps of one `handle` call, in order.

    Args:
        noted: Explicitly recorded steps, each with the number of effects that preceded it. Iterator fields are expanded
            here, so large fields cost nothing when tracing is off.
        effects: The effects of the call.
        step_of: Maps an effect to its step, or to None.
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
    """Yield the tables as runs of [actor type, first slot, count, owner, since]."""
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
    """Emit the trace events for one applied log entry. Every replica emits the same events.

    Host namespace events come from comparing the states, whatever the command was: `Commit` (Upsert, Remove and
    Rebalance in ExclusiveHandoff), `ApplyConfirm`, `RaiseFence` and `RemoveTombstone`. `StartEpoch` and `ConfirmRound`
    trace epochs. The Membership specification uses `Apply` for a new sidecar batch, `Expire` for an expired session,
    and `Restore` for a new generation.
    """
    common: Fields = {"index": after.applied_index, "epoch": after.epoch}
    _trace_sessions(sink, common, before, after)
    _trace_batch(sink, {**common, "code": result.code.name}, request, before, after)
    if isinstance(request.command, ConfirmEpoch) and result.succeeded:
        sink("ConfirmRound", {**common, "of_epoch": request.command.epoch})
    if after.epoch != before.epoch:
        sink("StartEpoch", {**common, "holder": after.epoch_holder})
    for name, namespace in after.host_namespaces.items():
        old = before.host_namespaces.get(name)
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
        return  # a duplicate request or an expired session
    asked: Fields = {
        "of_epoch": command.epoch,
        "joins": [host.name for host in command.upserts],
        "leaves": [[each.name, each.incarnation] for each in command.removals],
    }
    has = {"namespace": command.namespace, **describe_sidecar_table(after.namespaces[command.namespace])}
    sink("Apply", {**common, "session": identity.session, "sequence": identity.sequence, **asked, **has})


def describe_sidecar_table(namespace: SidecarNamespace) -> Fields:
    """Return a sidecar namespace's version and members as trace fields."""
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
    """Return [actor type, slot, owner, since, fence, pending incarnations] for each changed slot."""
    found: list[list[object]] = []
    for kind, table in after.tables.items():
        grants = after.grants.get(kind)
        old = before.tables.get(kind)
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
