"""Bugs of slot swaps and of the balancer."""

import pytest
from attrs import evolve

from callboard.core.hosts import balancer
from callboard.core.state import slot_assignment, slot_membership
from callboard.core.state.commands import SwapSlots
from callboard.core.state.records import CommandResult
from callboard.core.state.slot_records import HostNamespace, SlotTable
from harness.seeded_bugs.registry import Bug, Registrar, Scope

BUGS: list[Bug] = []
bug = Registrar(BUGS)


@bug("SingleActivation", needs=Scope.CLUSTER)
def swaps_skip_the_handoff(patched: pytest.MonkeyPatch) -> None:
    """Swapped slots are granted without waiting for their previous owners."""
    swap_slots = slot_membership.swap_slots

    def swap_without_waiting(namespace: HostNamespace, command: SwapSlots) -> tuple[HostNamespace, CommandResult]:
        after, result = swap_slots(namespace, command)
        grants = {kind: evolve(each, pending=namespace.grants[kind].pending) for kind, each in after.grants.items()}
        return evolve(after, grants=grants), result

    patched.setattr(slot_membership, "swap_slots", swap_without_waiting)


@bug("SwapsKeepShares", needs=Scope.CLUSTER)
def swap_moves_only_one_slot(patched: pytest.MonkeyPatch) -> None:
    """The taker gets a slot and keeps its own."""
    exchange = slot_assignment.exchange

    def give(before: SlotTable, pairs: list[tuple[int, int]], version: int) -> SlotTable:
        after, kept = exchange(before, pairs, version), {other for _, other in pairs}
        owners = tuple((before if slot in kept else after).owners[slot] for slot in range(len(after.owners)))
        return evolve(after, owners=owners)

    patched.setattr(slot_membership, "exchange", give)


@bug("BalancingEnds", needs=Scope.CLUSTER)
def any_swap_is_accepted(patched: pytest.MonkeyPatch) -> None:
    """A host above its share gives keys away even if that overloads the taker as much."""
    patched.setattr(balancer._Keys, "accepts", lambda *_: True)
