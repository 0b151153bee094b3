"""The rules that each log entry must keep, whatever its command and whichever limit it meets.

They are stated on the states before and after the entry, without a model of what the command should do.
"""

from collections import defaultdict

from attrs import evolve

from callboard.core.state import membership, owner_history, sidecar_membership, slot_membership
from callboard.core.state.commands import Command, ConfirmClear, RemoveTombstones, TakeState, encoded_bytes
from callboard.core.state.records import CommandResult, ReplicatedState
from callboard.core.state.slot_records import EARLIER_HOSTS, NOBODY, HostNamespace
from callboard.core.state.table_view import build_view
from callboard.core.state.versions import Policy
from harness.checkers.violation import PropertyViolation
from tests.support.models import agree, require
from tests.support.protocol.parts import slots_of

type Place = tuple[str, str, int]
"""A namespace, an actor type and a slot."""


def strip_bookkeeping(state: ReplicatedState) -> ReplicatedState:
    """Return a state without what changes even if a command is rejected."""
    return evolve(state, applied_index=0, entries_applied=0, sessions={}, arrived=())


class StateRules:
    """Remembers what hosts and stores may have seen, also of namespaces and actor types that the state has dropped."""

    def __init__(self) -> None:
        self._tables: dict[str, tuple[int, object]] = {}
        """The newest version of each namespace, and its content."""
        self._fences: dict[Place, int] = {}
        self._serving: defaultdict[Place, set[int]] = defaultdict(set)
        """The owners of each slot that have neither released it nor lost their tombstone."""
        self._leased: defaultdict[str, set[int]] = defaultdict(set)
        """By namespace, the incarnations that may have a lease."""
        self._processes: dict[int, tuple[str, str]] = {}

    def check(self, before: ReplicatedState, command: Command, result: CommandResult, after: ReplicatedState) -> None:
        """Check an entry that was applied for the first time."""
        if not result.succeeded and strip_bookkeeping(before) != strip_bookkeeping(after):
            raise PropertyViolation("LinearizableMembership", f"a rejected command changes the state: {result}")
        is_stale = type(command).__name__.startswith("Commit") and command.epoch != before.epoch
        require("LinearizableMembership", not (is_stale and result.succeeded), "a deposed leader changes the members")
        for name, sidecars in after.namespaces.items():
            hosts = {each.host for each in sidecars.members.values()}
            self._check_version(name, sidecars.version.wire, hosts, is_new=name not in before.namespaces)
        for name in before.host_namespaces.keys() - after.host_namespaces.keys():
            require("GoneImpliesLeaseExpired", not self._leased[name], f"{name} is deleted while hosts have leases")
        for name, namespace in after.host_namespaces.items():
            earlier = before.host_namespaces.get(name)
            if namespace is earlier or isinstance(command, TakeState):
                continue
            self._check_version(name, namespace.version.wire, build_view(namespace).digest, is_new=earlier is None)
            self._check_members(name, earlier, namespace)
            if namespace.policy is Policy.EXCLUSIVE:
                self._forget_stopped(name, earlier, command, result)
                self._check_handoff(name, earlier, namespace)
            if earlier is not None:
                _check_owner_history(earlier, namespace)
        _check_bounds(after)

    def _check_version(self, name: str, version: int, content: object, *, is_new: bool) -> None:
        newest, known = self._tables.get(name, (version, content))
        require("GenerationExact", version >= newest, f"the version of {name} falls from {newest} to {version}")
        require("GenerationExact", is_new or version > newest or content == known, f"{name} reuses version {version}")
        self._tables[name] = version, content

    def _check_members(self, name: str, before: HostNamespace | None, after: HostNamespace) -> None:
        stayed = {each.incarnation for each in before.members.values()} if before else set()
        for member in after.members.values():
            is_new = member.incarnation not in self._processes
            process = self._processes.setdefault(member.incarnation, (member.name, member.host.process))
            is_same = member.incarnation in stayed and process == (member.name, member.host.process)
            require("SingleActivation", is_new or is_same, f"incarnation {member.incarnation} is issued twice")
        for kind, table in after.tables.items():
            hosts = {each.incarnation for each in after.members.values() if kind in each.host.actor_types}
            require("OwnerAgreement", set(table.owners) <= hosts | {NOBODY}, f"{name}/{kind} has a foreign owner")

    def _forget_stopped(self, name: str, before: HostNamespace | None, command: Command, result: CommandResult) -> None:
        if before is None or not result.succeeded:
            return
        if isinstance(command, RemoveTombstones):
            gone = before.tombstones.keys() & set(command.incarnations)
            self._leased[name] -= gone
            for serving in self._serving.values():
                serving.difference_update(gone)
        for span in command.spans if isinstance(command, ConfirmClear) else ():
            table = before.tables[span.actor_type]
            for kind, slot in slots_of(span):
                if table.since[slot] == span.since:
                    self._serving[name, kind, slot] &= {table.owners[slot]}

    def _check_handoff(self, name: str, before: HostNamespace | None, after: HostNamespace) -> None:
        members = {each.incarnation for each in after.members.values()}
        earlier_hosts = {key for key, each in after.tombstones.items() if each.name == EARLIER_HOSTS}
        if earlier_hosts - self._leased[name]:  # a takeover, whose tombstone stands for all former owners
            self._serving = defaultdict(set, {key: each for key, each in self._serving.items() if key[0] != name})
        self._leased[name] |= members | earlier_hosts
        agree("GoneImpliesLeaseExpired", f"hosts of {name}", members | after.tombstones.keys(), self._leased[name])
        is_kept = before is None or after.settings.lease_ms >= before.settings.lease_ms
        require("GoneImpliesLeaseExpired", is_kept, f"the lease of {name} shrinks")
        for (namespace, kind, _), serving in self._serving.items():
            if namespace == name and serving and kind not in after.tables:
                raise PropertyViolation("SingleActivation", f"{name} drops {kind}, which {serving} may still serve")
        for kind, table in after.tables.items():
            grants, former = after.grants[kind], before.tables.get(kind) if before else None
            for slot, owner in enumerate(table.owners):
                place, fence, highest = (name, kind, slot), grants.fences[slot], self._fences.get((name, kind, slot), 0)
                if owner != NOBODY:
                    has_moved = former is None or former.owners[slot] != owner
                    if fence < highest + has_moved:
                        raise PropertyViolation("FenceMonotonic", f"{place} has token {fence} after {highest}")
                    self._serving[place] |= {owner} if place in self._serving else {owner, *earlier_hosts}
                    self._fences[place] = fence
                if missing := self._serving.get(place, set()) - {owner, *grants.pending.get(slot, ())}:
                    raise PropertyViolation("SingleActivation", f"{place} does not wait for incarnations {missing}")


def _check_owner_history(before: HostNamespace, after: HostNamespace) -> None:
    """The record loses only its oldest steps, and only for lack of room."""
    old, new = before.owner_history.steps, after.owner_history.steps
    agree("OwnersAreRecorded", "size of the record", after.owner_history.size, sum(map(encoded_bytes, new)))
    kept = [step for step in old if any(step is each for each in new)]
    is_in_order = list(new[: len(kept)]) == kept == list(old[len(old) - len(kept) :])
    require("OwnersAreRecorded", is_in_order, "the record of owners loses a step, but keeps an older one")
    if evicted := old[: len(old) - len(kept)]:
        is_marked = after.owner_history.begins_s >= evicted[-1].at_s
        require("OwnersAreRecorded", is_marked, "the record of owners claims to cover a step that it has lost")


def _check_bounds(state: ReplicatedState) -> None:
    sizes = [
        ("namespaces", len(state.namespaces) + len(state.host_namespaces), membership.NAMESPACES_MAX),
        ("sessions", len(state.sessions), membership.SESSIONS_MAX),
        ("results for operators", len(state.operator_answers), membership.OPERATOR_RESULTS_MAX),
        *(("results", len(each.answers), membership.RESULTS_PER_SESSION_MAX) for each in state.sessions.values()),
        *(("sidecars", len(each.members), sidecar_membership.MEMBERS_MAX) for each in state.namespaces.values()),
    ]
    for each in state.host_namespaces.values():
        sizes += [
            ("members", len(each.members), slot_membership.HOST_MEMBERS_MAX),
            ("tombstones", len(each.tombstones), slot_membership.TOMBSTONES_MAX),
            ("marks", len(each.marks), slot_membership.MARKS_MAX),
            ("actor types", len(each.tables), slot_membership.ACTOR_TYPES_PER_NAMESPACE_MAX),
            ("slots", len(each.tables) * each.slots, slot_membership.SLOTS_PER_NAMESPACE_MAX),
            ("swaps", len(each.moves), slot_membership.SWAPS_MAX),
            ("bytes of former owners", each.owner_history.size, owner_history.HISTORY_BYTES),
        ]
    for what, size, limit in sizes:
        require("StateIsBounded", size <= limit, f"the state has {size} {what}; the limit is {limit}")
