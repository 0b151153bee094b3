"""Records which host lost each slot, when and why, so that operators can ask for the owners of the past.

The record lists only former owners. The owner at any time follows from the current table, by undoing the later steps.
A step has the time at which the leader proposed it: the new owner starts to serve after the handoff. The oldest steps
are evicted, and a restore drops them all.
"""

from collections.abc import Iterator
from itertools import pairwise

from attrs import evolve

from callboard.core.state.commands import CommitHostBatch, SwapSlots, TakeStore, encoded_bytes
from callboard.core.state.slot_assignment import empty_table
from callboard.core.state.slot_records import (
    Cause,
    HostMark,
    HostNamespace,
    LostSlots,
    OwnerCause,
    OwnerHistory,
    OwnerStep,
)
from callboard.core.state.table_view import changed_slots

HISTORY_BYTES = 192 * 1024
"""The limit for the encoded steps of one namespace."""

type _Explanation = tuple[str, OwnerCause, str]
"""The former owner's name, the cause and its detail."""


def iter_owner_steps(namespace: HostNamespace, actor_type: str) -> Iterator[OwnerStep]:
    """Yield the recorded steps that moved slots of an actor type, newest first."""
    return (step for step in reversed(namespace.owner_history.steps) if actor_type in step.actor_types)


def record_owners(
    before: HostNamespace, after: HostNamespace, command: CommitHostBatch | SwapSlots | TakeStore
) -> HostNamespace:
    """Return `after` with the slots that `command` has moved added to its record."""
    if after.version == before.version:
        return after
    nothing = empty_table(after.slots)
    explainer = _Explainer(before, after, command)
    found: dict[object, tuple[LostSlots, ...]] = {}
    # Types are grouped by content. Which tables are one object depends on whether a replica has loaded a snapshot.
    kinds: dict[tuple[LostSlots, ...], list[str]] = {}
    for kind in sorted(before.tables.keys() | after.tables.keys()):
        old, new = before.tables.get(kind, nothing), after.tables.get(kind, nothing)
        key = kind if isinstance(command, SwapSlots) else (id(old), id(new), id(before.loans.get(kind)))
        if key not in found:
            found[key] = explainer.list_losses(kind, old.owners, new.owners)
        if found[key]:
            kinds.setdefault(found[key], []).append(kind)
    history = before.owner_history
    at_s = command.at_s or (history.steps[-1].at_s if history.steps else history.begins_s)
    fence = after.fence if after.grants else 0
    steps = tuple(OwnerStep(at_s, fence, tuple(types), losses) for losses, types in kinds.items())
    return evolve(after, owner_history=_append(history, steps)) if steps else after


def _append(history: OwnerHistory, added: tuple[OwnerStep, ...]) -> OwnerHistory:
    steps = history.steps + added
    size = history.size + sum(map(encoded_bytes, added))
    begins_s, evicted = history.begins_s or added[0].at_s, 0
    while size > HISTORY_BYTES and evicted < len(steps):
        size -= encoded_bytes(steps[evicted])
        begins_s = steps[evicted].at_s
        evicted += 1
    return OwnerHistory(begins_s, steps[evicted:], size)


class _Explainer:
    """Finds out why one command has moved each slot."""

    def __init__(
        self, before: HostNamespace, after: HostNamespace, command: CommitHostBatch | SwapSlots | TakeStore
    ) -> None:
        self._before, self._after = before, after
        self._names = {member.incarnation: name for name, member in before.members.items()}
        removals = command.removals if isinstance(command, CommitHostBatch) else ()
        self._removals = {each.incarnation: each.cause for each in removals}
        swaps = command.swaps if isinstance(command, SwapSlots) else ()
        self._swaps = {(swap.actor_type, slot): swap for swap in swaps for slot in (swap.slot, swap.other)}

    def list_losses(self, kind: str, old: tuple[int, ...], new: tuple[int, ...]) -> tuple[LostSlots, ...]:
        """Group the moved slots of one actor type by their former owner and the cause."""
        if not (moved := changed_slots(old, new)):
            return ()
        members = self._after.members
        lent = {
            (slot, members[loan.name].incarnation)
            for loan in self._before.loans.get(kind, ())
            if loan.name in members
            for slot in loan.slots
        }
        by_owner = {owner: self._explain(owner) for owner in dict.fromkeys(old[slot] for slot in moved)}
        groups: dict[_Explanation, list[int]] = {}
        for slot in moved:
            name, cause, detail = by_owner[old[slot]]
            if swap := self._swaps.get((kind, slot)):
                cause, detail = OwnerCause(swap.cause.value), swap.reason
            elif cause in {OwnerCause.EVENED_OUT, OwnerCause.UNOWNED} and (slot, new[slot]) in lent:
                cause = OwnerCause.RETURNED
            groups.setdefault((name, cause, detail), []).append(slot)
        return tuple(
            LostSlots(*explanation, tuple(slot - earlier for earlier, slot in pairwise((0, *slots))))
            for explanation, slots in groups.items()
        )

    def _explain(self, owner: int) -> _Explanation:
        if owner not in self._names:  # nobody, or in an imported state any number
            return "", OwnerCause.UNOWNED, ""
        name, after = self._names[owner], self._after
        member = after.members.get(name)
        if member is None or member.incarnation != owner:
            cause = self._removals.get(owner, Cause.REMOVED if member is None else Cause.REPLACED)
            return name, OwnerCause(cause.value), ""
        if member.host.leaving:
            return name, OwnerCause.SHUTTING_DOWN, ""
        if after.marks.get(name, HostMark(name)).draining:
            return name, OwnerCause.DRAINED, ""
        if fault := after.get_drain_fault(name):
            return name, OwnerCause.FAULT, fault.value
        return name, OwnerCause.EVENED_OUT, ""
