"""Seeded bugs in the replicated state: sessions, members, versions, epochs and snapshots."""

import sys
import time
from pathlib import Path
from typing import Any

import pytest
from attrs import evolve

from callboard.core.state import membership, sidecar_membership, slot_membership, snapshot
from callboard.core.state.commands import CommitBatch, Removal
from callboard.core.state.records import CommandResult, ReplicatedState, ResultCode, Session
from harness.seeded_bugs.registry import Bug, Registrar, Scope

REPLAYED_S = 4.0
"""Upper bound on journal replay time at startup."""
BUGS: list[Bug] = []
bug = Registrar(BUGS)


@bug("ApplyOnce", origin="Akka.NET #3455: a replayed allocation is applied twice")
def replies_are_not_cached(patch: pytest.MonkeyPatch) -> None:
    """A retried command is applied twice."""
    patch.setattr(membership, "_check_duplicate", lambda _state, _identity: None)


@bug("ApplyOnce")
def evicted_requests_run_again(patch: pytest.MonkeyPatch) -> None:
    """A retry whose cached reply was evicted is treated as a new request."""
    original = membership._check_duplicate

    def repetition(state: ReplicatedState, identity: Any) -> CommandResult | None:
        result = original(state, identity)
        return None if result is not None and result.code is ResultCode.STALE_REQUEST else result

    patch.setattr(membership, "_check_duplicate", repetition)


@bug("ApplyOnce")
def expired_sessions_reopen(patch: pytest.MonkeyPatch) -> None:
    """A command reopens its expired session instead of being rejected."""
    original = membership.apply

    def apply(state: ReplicatedState, index: int, request: Any) -> tuple[ReplicatedState, CommandResult]:
        number = request.request_id.session
        if 0 < number < state.next_session and number not in state.sessions:
            state = evolve(state, sessions={**state.sessions, number: Session(state.entries_applied)})
        return original(state, index, request)

    patch.setattr(membership, "apply", apply)


@bug("ApplyOnce")
def operator_retry_applies_twice(patch: pytest.MonkeyPatch) -> None:
    """An operator request that is retried on a new leader is applied twice."""
    patch.setattr(membership, "find_operator_result", lambda _state, _request_id: None)


@bug("ApplyOnce")
def reused_id_gets_cached_reply(patch: pytest.MonkeyPatch) -> None:
    """A different request that reuses an id gets the earlier reply without being executed."""
    original = membership._execute_deduplicated

    def execute_asked(state: ReplicatedState, request: Any) -> tuple[ReplicatedState, CommandResult]:
        known = (
            None if request.operator is None else membership.find_operator_result(state, request.operator.request_id)
        )
        return original(state, request) if known is None else (state, known.answer)

    patch.setattr(membership, "_execute_deduplicated", execute_asked)


@bug("GenerationExact")
def version_always_rises(patch: pytest.MonkeyPatch) -> None:
    """The version rises although no table changed."""
    for module in (sidecar_membership, slot_membership):
        patch.setattr(module, "_tables_differ", lambda _before, _after: True)


@bug("GenerationExact", "TableAgreement")
def version_never_rises(patch: pytest.MonkeyPatch) -> None:
    """The version stays although a table changed."""
    for module in (sidecar_membership, slot_membership):
        patch.setattr(module, "_tables_differ", lambda _before, _after: False)


@bug("GenerationExact")
def high_water_mark_is_lost(patch: pytest.MonkeyPatch) -> None:
    """A namespace that is deleted and created again starts with versions that were used before."""
    original = membership._delete_namespace

    def mutant(state: ReplicatedState, command: Any) -> tuple[ReplicatedState, CommandResult]:
        state, result = original(state, command)
        return evolve(state, deleted={}), result

    patch.setattr(membership, "_delete_namespace", mutant)


@bug("GenerationExact")
def generation_keeps_counters(patch: pytest.MonkeyPatch) -> None:
    """Versions stay in the old generation after a restore."""

    def mutant(state: ReplicatedState, command: Any) -> tuple[ReplicatedState, CommandResult]:
        return evolve(state, generation=command.generation), CommandResult(ResultCode.OK, command.generation)

    patch.setattr(membership, "_raise_generation", mutant)


@bug("LinearizableMembership", origin="Akka #28093: a deposed coordinator's late write takes effect")
def any_epoch_may_write(patch: pytest.MonkeyPatch) -> None:
    """A deposed leader's batch takes effect."""
    patch.setattr(membership, "_reject_epoch", lambda _state, _epoch: None)


@bug("LinearizableMembership")
def removal_ignores_incarnation(patch: pytest.MonkeyPatch) -> None:
    """A late removal hits a newer incarnation."""
    original = sidecar_membership.commit_batch

    def mutant(state: ReplicatedState, command: CommitBatch) -> tuple[ReplicatedState, CommandResult]:
        namespace = state.namespaces.get(command.namespace)
        present = namespace.members if namespace else {}
        removals = tuple(
            Removal(removal.name, present[removal.name].incarnation)
            for removal in command.removals
            if removal.name in present
        )
        return original(state, evolve(command, removals=removals))

    patch.setattr(sidecar_membership, "commit_batch", mutant)


@bug("LinearizableMembership")
def incarnation_is_issued_twice(patch: pytest.MonkeyPatch) -> None:
    """An incarnation is issued twice."""
    original = sidecar_membership.commit_batch

    def mutant(state: ReplicatedState, command: CommitBatch) -> tuple[ReplicatedState, CommandResult]:
        return original(evolve(state, next_incarnation=1), command)

    patch.setattr(sidecar_membership, "commit_batch", mutant)


@bug("LinearizableMembership")
def restore_reuses_epochs(patch: pytest.MonkeyPatch) -> None:
    """Epoch numbers are reused after a restore."""
    original = membership._begin_restore

    def mutant(state: ReplicatedState, command: Any) -> tuple[ReplicatedState, CommandResult]:
        after, result = original(state, command)
        return (evolve(after, epoch=state.epoch) if after is not state else after), result

    patch.setattr(membership, "_begin_restore", mutant)


@bug("LinearizableMembership")
def old_group_accepts_changes(patch: pytest.MonkeyPatch) -> None:
    """A replica group accepts membership changes after the cluster has moved to another group."""
    patch.setattr(membership, "reject_during_move", lambda _state, _command: None)


@bug("DurableMembership", "ReplicaAgreement", "ApplyOnce")
def snapshot_loses_sessions(patch: pytest.MonkeyPatch) -> None:
    """Snapshots omit client sessions."""
    original = snapshot.encode_state
    patch.setattr(snapshot, "encode_state", lambda state: original(evolve(state, sessions={})))


@bug("ReplicaAgreement")
def state_depends_on_the_replica(patch: pytest.MonkeyPatch) -> None:
    """What a command does depends on when the replica last started from a snapshot."""
    started: list[int] = []
    decode, original = snapshot.decode_state, membership._start_epoch

    def decode_state(data: bytes) -> ReplicatedState:
        started.append(1)
        return decode(data)

    def start_epoch(state: ReplicatedState, command: Any) -> tuple[ReplicatedState, CommandResult]:
        after, result = original(state, command)
        return (evolve(after, epoch_holder=f"{after.epoch_holder}#{len(started)}") if started else after), result

    patch.setattr(snapshot, "decode_state", decode_state)
    patch.setattr(membership, "_start_epoch", start_epoch)


@bug("ReplicaAgreement", "ApplyOnce", needs=Scope.PROCESSES)
def restarted_replicas_forget_replies(patch: pytest.MonkeyPatch) -> None:
    """A restarted replica does not cache session replies while replaying its log."""
    original, begun = membership._remember, time.monotonic()
    again = any((Path(argument) / "journal").exists() for argument in sys.argv)

    def remember(state: Any, identity: Any, reply: Any) -> Any:
        if again and time.monotonic() - begun < REPLAYED_S:
            return state
        return original(state, identity, reply)

    patch.setattr(membership, "_remember", remember)
