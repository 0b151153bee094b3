"""Moves a cluster to a new replica group, whose log starts from the old group's final state.

To hosts, a move looks like a leader change. It is safe for the same reason: only one log is authoritative at a time.

1. The new group picks a random name and waits for a state (`AwaitState`). It creates no namespaces meanwhile.
2. The old group retires permanently and names its successor (`EndGroup`). Its members, tables and fencing tokens are
   then frozen, and its leaders renew no leases.
3. The new group imports the final state (`TakeState`). Only the named successor can do so, and only once. Any other
   group must restore it as a backup, in a new generation.
"""

from attrs import evolve

from callboard.core.state.commands import (
    AnnounceService,
    AwaitState,
    Command,
    ConfirmEpoch,
    CreateHostNamespace,
    CreateNamespace,
    EndGroup,
    OpenSession,
    RaiseFeatureLevel,
    StartEpoch,
    TakeState,
)
from callboard.core.state.records import CommandResult, ReplicatedState, ResultCode, Successor
from callboard.core.state.snapshot import SnapshotError, decode_state
from callboard.util.addresses import format_redirect

SUCCESSOR_ADDRESSES_MAX = 20
ADDRESS_LENGTH_MAX = 300

ALLOWED_WHEN_RETIRED = OpenSession, StartEpoch, ConfirmEpoch, AnnounceService, RaiseFeatureLevel, EndGroup
"""The commands that a retired group still applies, so that it can elect a leader to redirect hosts."""


def reject_during_move(state: ReplicatedState, command: Command) -> CommandResult | None:
    """Return a rejection if the command is not allowed in a retired or waiting group, otherwise None."""
    if state.successor is not None and not isinstance(command, ALLOWED_WHEN_RETIRED):
        return CommandResult(ResultCode.CONFLICT, detail=format_redirect(state.successor.addresses))
    if state.awaiting and isinstance(command, CreateNamespace | CreateHostNamespace):
        # A replica without --await-restore may have proposed this. `TakeState` would overwrite the namespace.
        return CommandResult(ResultCode.CONFLICT, detail="this group is waiting to import another group's state")
    return None


def move(state: ReplicatedState, command: AwaitState | EndGroup | TakeState) -> tuple[ReplicatedState, CommandResult]:
    """Apply one step of a move, and return the new state and the result."""
    match command:
        case AwaitState():
            return _await_state(state, command)
        case EndGroup():
            return _end_group(state, command)
        case TakeState():
            return _take_state(state, command)


def _await_state(state: ReplicatedState, command: AwaitState) -> tuple[ReplicatedState, CommandResult]:
    if state.awaiting:
        return state, CommandResult(ResultCode.UNCHANGED)
    if not command.group or not state.is_new:
        return state, CommandResult(ResultCode.CONFLICT, detail="only a new group can wait for a state import")
    return evolve(state, awaiting=command.group), CommandResult(ResultCode.OK)


def _end_group(state: ReplicatedState, command: EndGroup) -> tuple[ReplicatedState, CommandResult]:
    successor = Successor(command.successor, command.addresses)
    if state.successor is not None:
        if state.successor.group == successor.group:
            return state, CommandResult(ResultCode.UNCHANGED)
        return state, CommandResult(ResultCode.CONFLICT, detail=format_redirect(state.successor.addresses))
    if state.is_new or state.restoring:
        return state, CommandResult(ResultCode.CONFLICT, detail="this group has no state to hand over")
    lengths = [len(address) for address in successor.addresses]
    if not successor.group or not 0 < len(lengths) <= SUCCESSOR_ADDRESSES_MAX or max(lengths) > ADDRESS_LENGTH_MAX:
        limits = f"1 to {SUCCESSOR_ADDRESSES_MAX} addresses of up to {ADDRESS_LENGTH_MAX} characters"
        found = f"{successor.group[:20]!r} with {len(lengths)} of up to {max(lengths, default=0)}"
        detail = f"a successor must have a name and {limits}, not {found}"
        return state, CommandResult(ResultCode.INVALID, detail=detail)
    state = evolve(state, successor=successor, epoch=state.epoch + 1, epoch_holder="")
    return state, CommandResult(ResultCode.OK)


def _take_state(state: ReplicatedState, command: TakeState) -> tuple[ReplicatedState, CommandResult]:
    if command.source == state.restored_from:
        return state, CommandResult(ResultCode.UNCHANGED)
    if not state.awaiting:
        return state, CommandResult(ResultCode.CONFLICT, detail="this group is not waiting for a state import")
    arrived = () if command.number == 0 else state.arrived
    if command.number != len(arrived):
        return state, CommandResult(
            ResultCode.CONFLICT, detail=f"part {command.number} arrived out of order, after {len(arrived)} parts"
        )
    arrived = (*arrived, command.content)
    if len(arrived) < command.count:
        return evolve(state, arrived=arrived), CommandResult(ResultCode.OK)
    try:
        taken = decode_state(b"".join(arrived))
    except SnapshotError as error:
        return evolve(state, arrived=()), CommandResult(ResultCode.INVALID, detail=str(error))
    if taken.successor is None or taken.successor.group != state.awaiting:
        detail = "the imported state does not name this group as its successor"
        return evolve(state, arrived=()), CommandResult(ResultCode.CONFLICT, detail=detail)
    # Keep this log's positions, sessions and leader, and import everything else. That also clears `awaiting`, which is
    # never set in a retired group.
    taken = evolve(
        taken,
        feature_level=max(taken.feature_level, state.feature_level),
        applied_index=state.applied_index,
        entries_applied=state.entries_applied,
        generation=max(taken.generation, state.generation),
        epoch=max(taken.epoch, state.epoch) + 1,
        epoch_holder="",
        sessions=state.sessions,
        next_session=state.next_session,
        leader_service=state.leader_service,
        restored_from=command.source,
        successor=None,
    )
    return taken, CommandResult(ResultCode.OK)
