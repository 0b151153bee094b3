"""A cluster moves into another group of replicas: the last state of one log is the first state of another.

To hosts such a move is a change of leader, and safe for the same reasons: one log after the other decides, never both.

1. The new group awaits a state, under a random name (`AwaitState`). Its log creates no namespace before.
2. The former group ends, for good (`EndGroup`). It names its successor. No later command of its log changes members,
   tables or fences, so no leader there can renew a lease.
3. The new group takes the state that the former one ended with (`TakeState`). Only the group that this state names as
   its successor can take it, and only once. Any other group can restore it, in a new generation.
"""

from __future__ import annotations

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

ALLOWED_AFTER_THE_END = OpenSession, StartEpoch, ConfirmEpoch, AnnounceService, RaiseFeatureLevel, EndGroup
"""Commands that a group applies after its end: they elect a leader, who tells hosts where the cluster is."""


def reject_during_move(state: ReplicatedState, command: Command) -> CommandResult | None:
    """Refuse a command that a group must not apply after its end, or while it awaits a state; None if it may."""
    if state.successor is not None and not isinstance(command, ALLOWED_AFTER_THE_END):
        return CommandResult(ResultCode.CONFLICT, detail=format_redirect(state.successor.addresses))
    if state.awaiting and isinstance(command, CreateNamespace | CreateHostNamespace):
        # A replica without --await-restore can have proposed it. `TakeState` would replace what it brought.
        return CommandResult(ResultCode.CONFLICT, detail="this group awaits the state of another one")
    return None


def move(state: ReplicatedState, command: AwaitState | EndGroup | TakeState) -> tuple[ReplicatedState, CommandResult]:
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
        return state, CommandResult(ResultCode.CONFLICT, detail="only a new group can await a state")
    return evolve(state, awaiting=command.group), CommandResult(ResultCode.OK)


def _end_group(state: ReplicatedState, command: EndGroup) -> tuple[ReplicatedState, CommandResult]:
    successor = Successor(command.successor, command.addresses)
    if state.successor is not None:
        if state.successor.group == successor.group:
            return state, CommandResult(ResultCode.UNCHANGED)
        return state, CommandResult(ResultCode.CONFLICT, detail=format_redirect(state.successor.addresses))
    if state.is_new or state.restoring:
        return state, CommandResult(ResultCode.CONFLICT, detail="this group has no state that another one could take")
    lengths = [len(address) for address in successor.addresses]
    if not successor.group or not 0 < len(lengths) <= SUCCESSOR_ADDRESSES_MAX or max(lengths) > ADDRESS_LENGTH_MAX:
        limits = f"1 to {SUCCESSOR_ADDRESSES_MAX} addresses of up to {ADDRESS_LENGTH_MAX} characters"
        found = f"{successor.group[:20]!r} with {len(lengths)} of up to {max(lengths, default=0)}"
        detail = f"a successor has a name and {limits}, not {found}"
        return state, CommandResult(ResultCode.INVALID, detail=detail)
    state = evolve(state, successor=successor, epoch=state.epoch + 1, epoch_holder="")
    return state, CommandResult(ResultCode.OK)


def _take_state(state: ReplicatedState, command: TakeState) -> tuple[ReplicatedState, CommandResult]:
    if command.source == state.restored_from:
        return state, CommandResult(ResultCode.UNCHANGED)
    if not state.awaiting:
        return state, CommandResult(ResultCode.CONFLICT, detail="this group awaits no state")
    arrived = () if command.number == 0 else state.arrived
    if command.number != len(arrived):
        return state, CommandResult(
            ResultCode.CONFLICT, detail=f"part {command.number} came after {len(arrived)} parts"
        )
    arrived = (*arrived, command.content)
    if len(arrived) < command.count:
        return evolve(state, arrived=arrived), CommandResult(ResultCode.OK)
    try:
        taken = decode_state(b"".join(arrived))
    except SnapshotError as error:
        return evolve(state, arrived=()), CommandResult(ResultCode.INVALID, detail=str(error))
    if taken.successor is None or taken.successor.group != state.awaiting:
        detail = "the state is not that of a group that ended for this one"
        return evolve(state, arrived=()), CommandResult(ResultCode.CONFLICT, detail=detail)
    # Positions, sessions and leaders belong to this log; all else goes on as the former one left it. The former
    # one awaited no state when it ended (only a new group does, and no new group ends), nor does this one now.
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
