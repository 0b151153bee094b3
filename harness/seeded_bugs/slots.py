"""Seeded bugs in replicated slot state: owners, versions, fencing tokens and pending releases."""

from collections.abc import Callable, Mapping, Sequence
from itertools import count
from typing import Any

import pytest
from attrs import evolve

from callboard.core.state import handoff, slot_assignment, slot_membership, snapshot, store_owners
from callboard.core.state.commands import ConfirmClear, RaiseFences, RemoveTombstones
from callboard.core.state.records import CommandResult, ResultCode
from callboard.core.state.slot_assignment import Candidate
from callboard.core.state.slot_records import HostNamespace, SlotGrants, SlotTable
from harness.seeded_bugs.registry import Bug, Registrar, Scope

BUGS: list[Bug] = []
bug = Registrar(BUGS)


def _assign_with(patched: pytest.MonkeyPatch, **changed: Any) -> None:
    original = slot_assignment.assign

    def assign(
        before: SlotTable, candidates: Sequence[Candidate], version: int, successors: Mapping[int, int], *, joined: bool
    ) -> SlotTable:
        found = {"before": before, "candidates": candidates, "version": version, "successors": successors}
        return original(**{**found, "joined": joined, **changed})

    patched.setattr(slot_membership, "assign", assign)


@bug("MinimalMovement")
def leaves_reshuffle(patched: pytest.MonkeyPatch) -> None:
    """When a host leaves, slots also move between the remaining hosts."""
    original = slot_assignment.assign

    def assign(
        before: SlotTable, candidates: Sequence[Candidate], version: int, successors: Mapping[int, int], *, joined: bool
    ) -> SlotTable:
        gone = set(before.owners) - {host.incarnation for host in candidates if not host.draining} - {0}
        if gone and candidates and not joined:
            before = SlotTable((0,) * len(before.owners), before.since)
        return original(before, candidates, version, successors, joined=joined)

    patched.setattr(slot_membership, "assign", assign)


@bug("Balance")
def new_hosts_get_only_free_slots(patched: pytest.MonkeyPatch) -> None:
    """A new host takes no slots from existing hosts."""
    _assign_with(patched, joined=False)


@bug("OwnerAgreement", origin="Akka.NET #6973: members are ordered differently at a handover")
def tie_break_is_reversed(patched: pytest.MonkeyPatch) -> None:
    """Hosts that are equally loaded are ordered the wrong way round."""
    original = slot_assignment._assign_free_slots

    def hand_out(owners: Any, free: Any, receivers: Sequence[Candidate], caps: Any, keeps: Any) -> None:
        """Negate every incarnation, so that of equally loaded hosts the younger one comes first."""
        turned = [evolve(host, incarnation=-host.incarnation) for host in receivers]
        found = list(owners)
        original(found, free, turned, {-k: v for k, v in caps.items()}, {-k: v for k, v in keeps.items()})
        owners[:] = [abs(owner) for owner in found]

    patched.setattr(slot_assignment, "_assign_free_slots", hand_out)


@bug("MinimalMovement", "OwnerAgreement")
def restarts_reshuffle(patched: pytest.MonkeyPatch) -> None:
    """A host that restarts under its name does not get its slots back."""
    _assign_with(patched, successors={})


@bug("MinimalMovement", "OwnerAgreement")
def rejoin_in_one_batch_loses_slots(patched: pytest.MonkeyPatch) -> None:
    """A host whose removal and return are in one batch does not get its slots back."""
    commit, assign_slots = slot_membership.commit_batch, slot_assignment.assign
    removed: set[int] = set()

    def commit_batch(state: Any, command: Any) -> Any:
        removed.clear()
        removed.update(removal.incarnation for removal in command.removals)
        return commit(state, command)

    def assign(before: SlotTable, candidates: Any, version: int, successors: Any, *, joined: bool) -> SlotTable:
        found = {former: heir for former, heir in successors.items() if former not in removed}
        return assign_slots(before, candidates, version, found, joined=joined)

    patched.setattr(slot_membership, "commit_batch", commit_batch)
    patched.setattr(slot_membership, "assign", assign)


@bug("Balance")
def draining_hosts_keep_everything(patched: pytest.MonkeyPatch) -> None:
    """A draining host keeps its slots."""
    original = slot_assignment._compute_caps

    def caps(candidates: Any, receivers: Any, counts: Mapping[int, int], slots: int) -> dict[int, int]:
        kept = {host.incarnation: counts[host.incarnation] for host in candidates if host.draining}
        return {**original(candidates, receivers, counts, slots), **kept}

    patched.setattr(slot_assignment, "_compute_caps", caps)


@bug("TableAgreement", "SingleActivation")
def moved_slot_keeps_its_version(patched: pytest.MonkeyPatch) -> None:
    """A slot's `since` version is not updated when its owner changes."""
    original = slot_assignment._build_table

    def table(before: SlotTable, owners: list[int], version: int) -> SlotTable:
        after = original(before, owners, version)
        since = tuple(old or new for old, new in zip(before.since, after.since, strict=True))
        return after if after is before else SlotTable(after.owners, since)

    patched.setattr(slot_assignment, "_build_table", table)


@bug("GenerationExact", "TableAgreement")
def new_addresses_keep_the_version(patched: pytest.MonkeyPatch) -> None:
    """Changing a member's record does not raise the table version."""
    original = slot_membership.commit_batch

    def commit_batch(state: Any, command: Any) -> Any:
        before = state.host_namespaces[command.namespace]
        after, result = original(state, command)
        namespace = after.host_namespaces[command.namespace]
        same = {k: m.incarnation for k, m in before.members.items()} == {
            k: m.incarnation for k, m in namespace.members.items()
        }
        if same and namespace.tables == before.tables and namespace.version != before.version:
            kept = evolve(namespace, version=before.version)
            after = evolve(after, host_namespaces={**after.host_namespaces, command.namespace: kept})
            result = evolve(result, number=before.version.wire)
        return after, result

    patched.setattr(slot_membership, "commit_batch", commit_batch)


@bug("OneStore")
def any_store_may_join(patched: pytest.MonkeyPatch) -> None:
    """A host with a different state store is allowed to join."""
    patched.setattr(slot_membership, "find_store_problem", lambda *_: None)


@bug("OneStore")
def store_check_counts_removed_hosts(patched: pytest.MonkeyPatch) -> None:
    """A batch is rejected for a store mismatch with a member that it removes."""
    original = slot_membership.commit_batch

    def commit_batch(state: Any, command: Any) -> Any:
        namespace = state.host_namespaces[command.namespace]
        for host in command.upserts:
            problem = store_owners.find_store_problem(namespace.policy, namespace.members, host)
            if problem is not None:
                return state, CommandResult(ResultCode.CONFLICT, detail=problem)
        return original(state, command)

    patched.setattr(slot_membership, "commit_batch", commit_batch)


@bug("Balance")
def weights_are_ignored(patched: pytest.MonkeyPatch) -> None:
    """Slot assignment ignores host weights."""
    original = slot_assignment.assign

    def assign(before: SlotTable, candidates: Sequence[Candidate], *rest: Any, **named: Any) -> SlotTable:
        return original(before, [evolve(each, weight=100) for each in candidates], *rest, **named)

    patched.setattr(slot_membership, "assign", assign)


@bug("Balance")
def shares_are_rounded_down(patched: pytest.MonkeyPatch) -> None:
    """Shares are rounded down, leaving some slots unassigned."""
    original = slot_assignment._compute_caps

    def caps(candidates: Any, receivers: Sequence[Candidate], counts: Any, slots: int) -> dict[int, int]:
        found = original(candidates, receivers, counts, slots)
        return {key: cap - 1 if len(receivers) > 2 and cap else cap for key, cap in found.items()}

    patched.setattr(slot_assignment, "_compute_caps", caps)


@bug("OwnerAgreement", "GenerationExact", "Balance")
def cordoned_hosts_get_slots(patched: pytest.MonkeyPatch) -> None:
    """Cordoned hosts receive new slots."""
    patched.setattr(Candidate, "receives", property(lambda self: not self.draining))


@bug("ReplicaAgreement", needs=Scope.CLUSTER)
def replicas_assign_slots_differently(patched: pytest.MonkeyPatch) -> None:
    """Each replica assigns free slots in a different order."""
    calls = count(hash("callboard"))  # another number in each process
    original = slot_assignment._assign_free_slots

    def hand_out(owners: list[int], free: list[int], *rest: Any) -> None:
        start = next(calls) % 7919 % max(1, len(free))
        original(owners, [*free[start:], *free[:start]], *rest)

    patched.setattr(slot_assignment, "_assign_free_slots", hand_out)


# -- grants ----------------------------------------------------------------------------------------------


@bug("MinimalMovement")
def unmoved_slots_count_as_moved(patched: pytest.MonkeyPatch) -> None:
    """Slots that stay count as moved when others move."""

    def table(before: SlotTable, owners: list[int], version: int) -> SlotTable:
        return before if tuple(owners) == before.owners else SlotTable(tuple(owners), (version,) * len(owners))

    patched.setattr(slot_assignment, "_build_table", table)


@bug("OwnerAgreement", "TableAgreement", "SingleActivation")
def restarted_hosts_keep_old_grants(patched: pytest.MonkeyPatch) -> None:
    """Slots that a restarted host gets back do not count as moved."""
    original = slot_assignment.assign

    def assign(before: SlotTable, candidates: Any, version: int, successors: Any, *, joined: bool) -> SlotTable:
        heirs = tuple(successors.get(owner, owner) for owner in before.owners)
        return original(SlotTable(heirs, before.since), candidates, version, {}, joined=joined)

    patched.setattr(slot_membership, "assign", assign)


def _patch_pending(
    patched: pytest.MonkeyPatch, of: Callable[[SlotTable, int, tuple[int, ...]], tuple[int, ...]]
) -> None:
    original = handoff.record_moves

    def moved(
        namespace: HostNamespace, before: SlotTable, after: SlotTable, grants: SlotGrants, fence: int
    ) -> SlotGrants:
        found = original(namespace, before, after, grants, fence)
        pending = {
            slot: kept
            for slot, givers in found.pending.items()
            if (kept := givers if before.owners[slot] == after.owners[slot] else of(before, slot, givers))
        }
        return evolve(found, pending=pending)

    patched.setattr(handoff, "record_moves", moved)


@bug("OwnerAgreement", "SingleActivation")
def slot_waits_only_for_last_owner(patched: pytest.MonkeyPatch) -> None:
    """A slot that moves again waits for its last owner only, and not for those before."""
    _patch_pending(patched, lambda before, slot, givers: (before.owners[slot],) if before.owners[slot] else ())


@bug("OwnerAgreement", "SingleActivation")
def the_last_owner_is_not_waited_for(patched: pytest.MonkeyPatch) -> None:
    """A slot that moves waits for all earlier owners but the last one."""
    _patch_pending(patched, lambda before, slot, givers: tuple(each for each in givers if each != before.owners[slot]))


@bug("FenceMonotonic", "OwnerAgreement")
def moved_slot_keeps_its_token(patched: pytest.MonkeyPatch) -> None:
    """A slot keeps its fencing token when its owner changes."""
    patched.setattr(handoff, "next_fence", lambda namespace: max(1, namespace.fence))


@bug("OwnerAgreement", "FenceMonotonic")
def stale_request_raises_tokens(patched: pytest.MonkeyPatch) -> None:
    """An outdated request to raise fencing tokens is still applied."""
    original = handoff.raise_fences

    def raise_fences(namespace: HostNamespace, command: RaiseFences) -> tuple[HostNamespace, CommandResult]:
        spans = tuple(
            evolve(span, fence=namespace.grants[span.actor_type].fences[span.first]) for span in command.spans
        )
        return original(namespace, evolve(command, spans=spans))

    patched.setattr(handoff, "raise_fences", raise_fences)


@bug("TableMonotonic", "TableAgreement", "SingleActivation")
def restart_keeps_incarnation(patched: pytest.MonkeyPatch) -> None:
    """A restarted host keeps the incarnation number of its dead process."""
    original = slot_membership.commit_batch

    def commit_batch(state: Any, command: Any) -> Any:
        namespace = state.host_namespaces[command.namespace]
        members = dict(namespace.members)
        for host in command.upserts:
            if host.name in members:
                known = members[host.name]
                members[host.name] = evolve(known, host=evolve(known.host, process=host.process))
        same = evolve(namespace, members=members)
        return original(evolve(state, host_namespaces={**state.host_namespaces, command.namespace: same}), command)

    patched.setattr(slot_membership, "commit_batch", commit_batch)


@bug("LinearizableMembership", "SingleActivation")
def removal_leaves_no_tombstone(patched: pytest.MonkeyPatch) -> None:
    """A removed host gets no tombstone, so its lease is not waited for."""
    patched.setattr(handoff, "add_tombstones", lambda namespace, removed, reason: namespace.tombstones)


@bug("OwnerAgreement", "SingleActivation")
def confirmations_of_other_versions_count(patched: pytest.MonkeyPatch) -> None:
    """A slot counts as released although it has moved again since the release."""
    original = handoff.confirm_clear

    def confirm(namespace: HostNamespace, command: ConfirmClear) -> tuple[HostNamespace, CommandResult]:
        spans = tuple(
            evolve(span, first=slot, count=1, since=namespace.tables[span.actor_type].since[slot])
            for span in command.spans
            for slot in range(span.first, span.first + span.count)
        )
        return original(namespace, evolve(command, spans=spans))

    patched.setattr(handoff, "confirm_clear", confirm)


@bug("OwnerAgreement", "SingleActivation")
def members_treated_as_tombstones(patched: pytest.MonkeyPatch) -> None:
    """A host counts as gone although it is still a member."""
    original = handoff.remove_tombstones

    def remove_tombstones(namespace: HostNamespace, command: RemoveTombstones) -> tuple[HostNamespace, CommandResult]:
        found, result = original(namespace, command)
        gone, grants = set(command.incarnations), {}
        for kind, kept in found.grants.items():
            left = {slot: tuple(each for each in waits if each not in gone) for slot, waits in kept.pending.items()}
            grants[kind] = evolve(kept, pending={slot: waits for slot, waits in left.items() if waits})
        return evolve(found, grants=grants), result

    patched.setattr(handoff, "remove_tombstones", remove_tombstones)


@bug("ReplicaAgreement")
def snapshots_omit_pending_releases(patched: pytest.MonkeyPatch) -> None:
    """Snapshots omit pending releases, so all slots appear released."""
    original = snapshot._to_stored_table
    patched.setattr(snapshot, "_to_stored_table", lambda table, grants: evolve(original(table, grants), pending={}))


@bug("FenceMonotonic", "OwnerAgreement")
def fencing_tokens_decrease(patched: pytest.MonkeyPatch) -> None:
    """A slot's fencing token decreases when its owner changes."""
    patched.setattr(handoff, "next_fence", lambda namespace: (1 << 31) - namespace.version.wire)
