"""Checks log entries as replicas apply them.

Covers `ReplicaAgreement`, `DurableMembership`, `LinearizableMembership`, `ApplyOnce`, `GenerationExact`,
`FenceMonotonic`, `MinimalMovement`, `Balance` and `SwapsKeepShares`.
"""

from collections.abc import Callable
from typing import Any

from attrs import define, evolve, field, frozen

from callboard.core.state.commands import (
    NO_SESSION,
    Command,
    CommitBatch,
    CommitHostBatch,
    ConfirmEpoch,
    CreateNamespace,
    OpenSession,
    RaiseGeneration,
    Request,
    StartEpoch,
    TakeState,
    decode_request,
)
from callboard.core.state.records import ReplicatedState, ResultCode
from callboard.core.state.sidecar_records import SidecarNamespace, SidecarRecord
from callboard.core.state.slot_records import NOBODY, HostMark, HostMember, HostNamespace
from callboard.core.state.snapshot import digest
from callboard.core.state.table_view import TableView, build_view
from callboard.core.state.versions import Version
from harness.checkers.violation import PropertyViolation
from harness.simulation.goals import Goal
from spec.model.balancing import SwapsKeepShares
from spec.model.drains import DrainsWithinLimits

COMPARED_EVERY = 8
"""Full states are compared at every nth entry; commands and replies at every entry."""
REPEATABLE = OpenSession, StartEpoch, ConfirmEpoch, CreateNamespace, RaiseGeneration
"""Commands that may be applied twice without harm."""


@frozen
class AppliedEntry:
    """A log entry and its result on the first replica that applied it."""

    command: bytes
    reply: object
    state: ReplicatedState


@define(eq=False)
class LogChecker:
    """Checks each entry when it is first applied, and compares the other replicas with that result."""

    saw: Callable[[Goal], None]
    entries: dict[int, AppliedEntry] = field(init=False, factory=dict)
    last: int = field(init=False, default=0)
    views: dict[tuple[str, int], TableView] = field(init=False, factory=dict)
    """Tables of Python host namespaces, by name and version."""
    members: dict[tuple[str, int], dict[str, SidecarRecord]] = field(init=False, factory=dict)
    """Members of barrier namespaces by version."""
    owner_changes: int = field(init=False, default=0)
    commands: int = field(init=False, default=0)
    succeeded: set[str] = field(init=False, factory=set)
    """The ids of the operators' requests that have succeeded."""
    former: LogChecker | None = None
    """The previous replica group's checker, if the cluster is moving."""
    _issued: set[int] = field(init=False, factory=set)
    _done: dict[tuple[int, int], object] = field(init=False, factory=dict)

    def reset(self) -> None:
        """Start over with a new log. Table versions are remembered, since none may be reused."""
        self.entries, self.last, self._issued, self._done = {}, 0, set(), {}

    def for_successor(self) -> LogChecker:
        """Return a checker for a successor log that inherits this one's versions and incarnations."""
        checker = LogChecker(self.saw, former=self)
        checker.views, checker.members, checker._issued, checker.succeeded = (
            self.views,
            self.members,
            self._issued,
            self.succeeded,
        )
        return checker

    @property
    def state(self) -> ReplicatedState:
        """The newest state that any replica has reached."""
        return self.entries[self.last].state if self.last else ReplicatedState()

    def on_applied(
        self, replica: str, command: bytes, before: ReplicatedState, after: ReplicatedState, reply: object
    ) -> None:
        """Check an entry that a replica has applied."""
        index = after.applied_index
        known = self.entries.get(index)
        if known is None:
            self.entries[index] = AppliedEntry(command, reply, after)
            self.last = max(self.last, index)
            self._check_first(command, before, after, reply)
            return
        if known.command != command:
            raise PropertyViolation(
                "DurableMembership", f"position {index} of {replica} has a different command than before"
            )
        if known.reply != reply:
            text = f"{replica} returns {reply} at position {index}, but another replica returned {known.reply}"
            raise PropertyViolation("ReplicaAgreement", text)
        if index % COMPARED_EVERY == 0:
            self._compare(replica, index, after)

    def on_restored(self, replica: str, state: ReplicatedState) -> None:
        """Check a snapshot that a replica has installed."""
        if state.applied_index:
            self._compare(replica, state.applied_index, state)

    def _compare(self, replica: str, index: int, state: ReplicatedState) -> None:
        if state != self.entries[index].state:
            raise PropertyViolation(
                "ReplicaAgreement", f"{replica} has a different state at position {index} than others"
            )

    def compare_all(self, states: dict[str, ReplicatedState]) -> None:
        """Compare all replicas' full states and digests at the end of a run."""
        for replica, state in states.items():
            if state.applied_index:
                self._compare(replica, state.applied_index, state)
        newest = [state for state in states.values() if state.applied_index == self.last]
        if len({digest(state) for state in newest}) > 1:
            raise PropertyViolation("ReplicaAgreement", f"equal states at position {self.last} have different digests")

    # ---- checks on first application

    def _check_first(self, command: bytes, before: ReplicatedState, after: ReplicatedState, reply: object) -> None:
        request = decode_request(command)
        self.commands += 1
        if getattr(reply, "code", None) is ResultCode.STALE_EPOCH:
            self.saw(Goal.DEPOSED_COMMAND)
        if request.operator is not None and getattr(reply, "succeeded", False):
            self.succeeded.add(request.operator.request_id)
        self._check_once(request, before, after, reply)
        self._check_epoch_fencing(request.command, before, after)
        if self.former is not None and isinstance(request.command, TakeState) and not before.restored_from:
            last = self.former.state
            if after.restored_from and (after.host_namespaces, after.namespaces) != (
                last.host_namespaces,
                last.namespaces,
            ):
                raise PropertyViolation("DurableMembership", "the state changed during the move")
            return
        for name, namespace in after.host_namespaces.items():
            earlier = before.host_namespaces.get(name)
            if earlier is not namespace:
                self._check_host_namespace(name, earlier, namespace)
        for name, of_sidecars in after.namespaces.items():
            self._check_sidecars(name, before.namespaces.get(name), of_sidecars)

    def _check_once(self, request: Request, before: ReplicatedState, after: ReplicatedState, reply: Any) -> None:
        identity = request.request_id
        if identity.session == NO_SESSION and not isinstance(request.command, REPEATABLE):
            text = f"a retry of a command without a number would have a second effect: {request.command}"
            raise PropertyViolation("ApplyOnce", text)
        if identity.session == NO_SESSION or reply.code is ResultCode.EXPIRED_SESSION:
            return
        key = (identity.session, identity.sequence)
        if key not in self._done:
            self._done[key] = reply
            return
        self.saw(Goal.REPEATED_REQUEST)
        if reply.code is not ResultCode.STALE_REQUEST and reply != self._done[key]:
            raise PropertyViolation("ApplyOnce", f"request {key} returns {reply}, but first returned {self._done[key]}")
        if _strip_counters(before) != _strip_counters(after):
            raise PropertyViolation("ApplyOnce", f"request {key} has a second effect: {request.command}")

    def _check_epoch_fencing(self, command: Command, before: ReplicatedState, after: ReplicatedState) -> None:
        """Check that deposed leaders change nothing, removals match the incarnation, and incarnations are unique."""
        if not isinstance(command, (CommitHostBatch, CommitBatch)):
            return
        same = before.host_namespaces.get(command.namespace) is after.host_namespaces.get(command.namespace)
        same = same and before.namespaces.get(command.namespace) is after.namespaces.get(command.namespace)
        if command.epoch != before.epoch and not same:
            text = f"a command of epoch {command.epoch} takes effect in epoch {before.epoch}: {command}"
            raise PropertyViolation("LinearizableMembership", text)
        was, now = _map_incarnations(before, command.namespace), _map_incarnations(after, command.namespace)
        for name, incarnation in now.items():
            if was.get(name) == incarnation:
                continue
            if incarnation in self._issued:
                raise PropertyViolation("LinearizableMembership", f"incarnation {incarnation} is issued twice")
            self._issued.add(incarnation)
        kept = was.keys() - {host.name for host in command.upserts}
        removable = {removal.name: removal.incarnation for removal in command.removals}
        for name in sorted(kept - now.keys()):
            if removable.get(name) != was[name]:
                text = f"{name} is removed as incarnation {removable.get(name)}, but it is {was[name]}"
                raise PropertyViolation("LinearizableMembership", text)

    def _check_host_namespace(self, name: str, before: HostNamespace | None, after: HostNamespace) -> None:
        if before is None:
            if (name, after.version.wire) in self.views:
                raise PropertyViolation("GenerationExact", f"version {after.version} of {name} is used twice")
            self._note_view(name, after)
            return
        changed = before.members != after.members or before.tables != after.tables
        self._check_version(name, before.version.wire, after.version.wire, changed=changed)
        if changed:
            self._note_view(name, after)
            (self._check_movement if after.moves == before.moves else self._check_swaps)(name, before, after)
        self._check_fences(name, before, after)
        if after.drains:
            self._check_drains(name, after)

    def _check_drains(self, name: str, namespace: HostNamespace) -> None:
        drained = [each.name for each in namespace.drains.values() if each.is_active]
        members = {host: member.host.actor_types for host, member in namespace.members.items()}
        marked = {each.name for each in namespace.marks.values() if each.cordoned or each.draining}
        marked |= {host for host, member in namespace.members.items() if member.host.leaving}
        if not DrainsWithinLimits(drained, members, marked):
            raise PropertyViolation("DrainsWithinLimits", f"{name}: {drained} of {list(members)} are drained")

    def _check_fences(self, name: str, before: HostNamespace, after: HostNamespace) -> None:
        """Check that each new grant's fencing token exceeds all earlier ones. Unowned slots are exempt."""
        for kind, grants in after.grants.items():
            if grants is before.grants.get(kind):
                continue
            earlier = before.grants[kind].fences if kind in before.grants else (0,) * len(grants.fences)
            owners = after.tables[kind].owners
            for slot, (old, new, owner) in enumerate(zip(earlier, grants.fences, owners, strict=True)):
                if new != old and new <= before.fence and owner != NOBODY:
                    text = f"fence of {name}/{kind}/{slot} falls to {new}, after {before.fence} in its namespace"
                    raise PropertyViolation("FenceMonotonic", text)

    def _note_view(self, name: str, namespace: HostNamespace) -> None:
        self.views[name, namespace.version.wire] = build_view(namespace)

    def _check_version(self, name: str, before: int, after: int, *, changed: bool) -> None:
        if not changed and after == Version(Version.from_wire(before).generation + 1, 1).wire:
            return  # operators began a new generation
        if after != before + (1 if changed else 0):
            text = (
                f"version of {name} goes from {before} to {after}, tables {'changed' if changed else 'did not change'}"
            )
            raise PropertyViolation("GenerationExact", text)
        if changed and ((name, after) in self.views or (name, after) in self.members):
            raise PropertyViolation("GenerationExact", f"version {after} of {name} is used twice")

    def _check_sidecars(self, name: str, before: SidecarNamespace | None, after: SidecarNamespace) -> None:
        if before is after:
            return
        records = {member.name: member.host for member in after.members.values()}
        if before is not None:
            earlier = {member.name: member.host for member in before.members.values()}
            self._check_version(name, before.version.wire, after.version.wire, changed=records != earlier)
            if before.version == after.version:
                return
        self.members[name, after.version.wire] = records

    # ---- who owns what

    def _check_swaps(self, name: str, before: HostNamespace, after: HostNamespace) -> None:
        marked = {each.name for each in before.marks.values() if each.cordoned or each.draining}
        marked |= {each.name for each in before.drains.values() if each.is_active}
        receivers = {member.incarnation for member in _list_staying(before) if member.name not in marked}
        for kind, table in after.tables.items():
            if not SwapsKeepShares(before.tables[kind].owners, table.owners, receivers):
                raise PropertyViolation("SwapsKeepShares", f"{name}/{kind} after {after.moves[-1]}")

    def _check_movement(self, name: str, before: HostNamespace, after: HostNamespace) -> None:
        for kind, table in after.tables.items():
            old = before.tables.get(kind)
            owners = (0,) * len(table.owners) if old is None else old.owners
            moved = [slot for slot, owner in enumerate(table.owners) if owner != owners[slot]]
            self.owner_changes += len(moved)
            self._check_balance(name, kind, after)
            stay = _find_hosts(before, kind) & _find_hosts(after, kind)
            came = _find_hosts(after, kind) - _find_hosts(before, kind)
            marked = before.marks.keys() | after.marks.keys()
            marked |= {each.name for state in (before, after) for each in state.drains.values() if each.is_active}
            if marked & (before.members.keys() | after.members.keys()) or _has_weight_changed(before, after):
                continue
            self._check_high_water_marks(name, kind, after, came)
            self._check_restarts(name, kind, before, after)
            equal = len(set(_map_weights(after).values())) == 1
            needless = [
                slot
                for slot in moved
                if owners[slot] in stay and (not came or (equal and table.owners[slot] not in came))
            ]
            # Each slot that a host takes back can leave its giver one short, which another host then makes up.
            names = {member.name for member in after.members.values() if member.incarnation in came}
            if len(needless) > sum(len(loan.slots) for loan in before.loans.get(kind, ()) if loan.name in names):
                slot = needless[0]
                text = f"{name}/{kind}/{slot} moves from {owners[slot]} to {table.owners[slot]}, both of which stay"
                raise PropertyViolation("MinimalMovement", text)

    def _check_restarts(self, name: str, kind: str, before: HostNamespace, after: HostNamespace) -> None:
        """Check that restarted hosts inherit their predecessors' slots when membership is otherwise unchanged."""
        was = {member.name: member for member in _list_staying(before) if kind in member.host.actor_types}
        now = {member.name: member for member in _list_staying(after) if kind in member.host.actor_types}
        if was.keys() != now.keys() or kind not in before.tables:
            return
        successors = {was[host].incarnation: now[host].incarnation for host in was}
        for slot, (old, new) in enumerate(zip(before.tables[kind].owners, after.tables[kind].owners, strict=True)):
            if old in successors and new != successors[old]:
                text = f"{name}/{kind}/{slot} goes from {old} to {new}, not to {successors[old]} of the same name"
                raise PropertyViolation("MinimalMovement", text)

    def _check_high_water_marks(self, name: str, kind: str, namespace: HostNamespace, came: set[int]) -> None:
        """Check that each new host gets at least its share, rounded down. Assumes that no host is marked."""
        owners = namespace.tables[kind].owners
        weights = {
            member.incarnation: member.host.weight
            for member in _list_staying(namespace)
            if kind in member.host.actor_types
        }
        for incarnation in came:
            share = len(owners) * weights[incarnation] // sum(weights.values())
            if owners.count(incarnation) < share:
                text = f"{incarnation} joined and owns {owners.count(incarnation)} slots of {name}/{kind}, not {share}"
                raise PropertyViolation("Balance", text)

    def _check_balance(self, name: str, kind: str, namespace: HostNamespace) -> None:
        owners = namespace.tables[kind].owners
        weights, draining = {}, set()
        for member in namespace.members.values():
            mark = namespace.marks.get(member.name, HostMark(member.name))
            if mark.draining or member.host.leaving or namespace.get_drain_fault(member.name):
                draining.add(member.incarnation)
            elif kind in member.host.actor_types and not mark.cordoned:
                weights[member.incarnation] = member.host.weight if mark.weight is None else mark.weight
        if not weights:
            return
        if not draining.isdisjoint(owners):
            text = f"{min(draining.intersection(owners))} owns slots of {name}/{kind}, although it is draining"
            raise PropertyViolation("Balance", text)
        shared = sum(1 for owner in owners if owner == 0 or owner in weights)
        for incarnation, weight in weights.items():
            share = -(-shared * weight // sum(weights.values()))
            owned = owners.count(incarnation)
            if owned > share:
                text = f"{incarnation} owns {owned} slots of {name}/{kind}, its share is {share} of {shared}"
                raise PropertyViolation("Balance", text)


def _has_weight_changed(before: HostNamespace, after: HostNamespace) -> bool:
    """Return whether any remaining host's weight changed."""
    was, now = _map_weights(before), _map_weights(after)
    return any(now.get(name, weight) != weight for name, weight in was.items())


def _list_staying(namespace: HostNamespace) -> list[HostMember]:
    """Return the members that are not leaving."""
    return [member for member in namespace.members.values() if not member.host.leaving]


def _map_incarnations(state: ReplicatedState, namespace: str) -> dict[str, int]:
    found = state.host_namespaces.get(namespace) or state.namespaces.get(namespace)
    return {} if found is None else {name: member.incarnation for name, member in found.members.items()}


def _strip_counters(state: ReplicatedState) -> ReplicatedState:
    """Return the state without the bookkeeping that every entry changes."""
    return evolve(state, applied_index=0, entries_applied=0, sessions={})


def _find_hosts(namespace: HostNamespace, kind: str) -> set[int]:
    return {member.incarnation for member in _list_staying(namespace) if kind in member.host.actor_types}


def _map_weights(namespace: HostNamespace) -> dict[str, int]:
    return {member.name: member.host.weight for member in _list_staying(namespace)}
