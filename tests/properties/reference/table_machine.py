"""Compares slot tables, deltas and their receivers with `spec.model.exclusive`, `slots` and `deltas`.

The real `apply` changes a namespace, and the leader's deltas are lost, corrupted, duplicated and reordered. The model
tracks the same members and grants (rules S2 to S6) and defines the content of each version.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from attrs import define, evolve, field
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant, precondition, rule

from callboard.core.hosts import tables
from callboard.core.hosts.tables import TableDelta, TableFeed
from callboard.core.state import membership, snapshot
from callboard.core.state.commands import (
    CommitHostBatch,
    ConfirmClear,
    CreateHostNamespace,
    FenceSpan,
    RaiseFences,
    Removal,
    RemoveTombstones,
    Request,
    SlotSpan,
    StartEpoch,
)
from callboard.core.state.records import ReplicatedState, ResultCode
from callboard.core.state.slot_records import HandoffSettings, HostMark, HostNamespace, HostRecord, SlotTable
from callboard.core.state.table_view import TableError, TableView, build_view, empty_view
from callboard.core.state.versions import Policy
from spec.model.deltas import PatchOfDiff, Table, TableMonotonic
from spec.model.exclusive import Member, OneStore, Server
from spec.model.slots import Balance, Hosts, MinimalMovement
from spec.model.slots import Host as Candidate
from tests.properties.reference.support import Disagreement, SideBySide, agree, agree_on_grants

NAMESPACE = "shop"
SLOT_BITS = 4
SLOTS = 1 << SLOT_BITS
NAMES = ("a", "b", "c", "d", "e")
STEPS_KEPT = 4
ADDRESSES = ("x:1", "x:2")

records = st.builds(
    HostRecord,
    name=st.sampled_from(NAMES),
    address=st.sampled_from(ADDRESSES),
    actor_types=st.sets(st.sampled_from(("cart", "user")), min_size=1).map(lambda kinds: tuple(sorted(kinds))),
    process=st.sampled_from(("p1", "p2")),
    weight=st.sampled_from((100, 100, 100, 50, 300)),
    store_id=st.sampled_from(("", "file-1", "file-1", "file-1", "file-2")),
    leaving=st.sampled_from((False, False, False, True)),
)
marks = st.builds(
    HostMark,
    name=st.sampled_from(NAMES),
    cordoned=st.booleans(),
    draining=st.booleans(),
    weight=st.sampled_from((None, None, 200)),
)


def as_member(host: HostRecord) -> Member:
    """As the model knows it, without an incarnation."""
    said = (host.address, host.labels)
    return Member(0, host.process, host.actor_types, host.weight, said, host.store_id, host.leaving)


def as_candidate(mark: HostMark) -> Candidate:
    """As the model knows it."""
    return Candidate(mark.weight or 0, mark.cordoned, mark.draining)


def facts_of_view(view: TableView) -> Table:
    """Return the table of a host, as facts."""
    facts: dict[tuple[object, ...], object] = {}
    for number, entry in view.hosts.items():
        facts["host", number] = (entry.name, entry.address, entry.labels)
    for kind, table in view.tables.items():
        facts["type", kind] = True
        for slot, owned in enumerate(zip(table.owners, table.since, strict=True)):
            facts["slot", kind, slot] = owned
    return Table(view.version, facts)


def facts_of_model(server: Server) -> Table:
    """Return the table that hosts should have, as facts."""
    facts: dict[tuple[object, ...], object] = {}
    for name, member in server.members.items():
        facts["host", member.incarnation] = (name, *member.rest)
    for kind in server.kinds:
        facts["type", kind] = True
    for (kind, number), slot in server.slots.items():
        facts["slot", kind, number] = (slot.owner, slot.since)
    return Table(server.version, facts)


@define(eq=False)
class Holder:
    """A host as far as tables go: what it has installed, and what is on its way to it."""

    view: TableView = field(factory=lambda: empty_view(SLOT_BITS))
    coming: list[TableDelta] = field(factory=list)
    told: int = 0
    """The version to which what was sent leads."""


class TableMachine(SideBySide):
    """Rules are changes of members, and what becomes of deltas."""

    def __init__(self) -> None:
        super().__init__()
        self.state = ReplicatedState()
        self._apply(StartEpoch("r", "n"))
        self.committed: dict[int, Table] = {0: Table()}
        self.holders = [Holder(), Holder()]

    def _apply(self, command: Any, *, rejected: bool = False) -> int:
        before = self.state
        self.state, result = membership.apply(self.state, self.state.applied_index + 1, Request(command))
        agree("OneStore", result.code is ResultCode.CONFLICT, rejected)
        assert result.succeeded or rejected, result
        assert not rejected or self.state.host_namespaces is before.host_namespaces
        return result.number

    @property
    def namespace(self) -> HostNamespace:
        return self.state.host_namespaces[NAMESPACE]

    # -- changes

    def _batch(
        self, upserts: list[HostRecord], removals: list[tuple[str, int]], changed: list[HostMark] | None = None
    ) -> None:
        before = {kind: (self.namespace.tables[kind], self.model.hosts_of(kind)) for kind in self.model.kinds}
        command = CommitHostBatch(
            1, NAMESPACE, tuple(upserts), tuple(Removal(*each) for each in removals), tuple(changed or ())
        )
        coming = [(host.name, as_member(host)) for host in upserts]
        rejected = self.model.rejects(coming, removals)
        version = self._apply(command, rejected=rejected)
        if rejected:
            return
        rose = self.model.batch(coming, removals, {mark.name: as_candidate(mark) for mark in changed or ()})
        agree("OneStore", OneStore(self.model), True)
        self._check_assignment(before)
        agree("GenerationExact", version, self.model.version)
        if rose:
            self.feed.follow(self.namespace)
        for kind in self.model.kinds:
            agree("OwnerAgreement", self._owners(kind), self.model.owners(kind))
        table = facts_of_model(self.model)
        earlier = self.committed.setdefault(table.version, table)
        agree("GenerationExact", earlier, table)

    def _check_assignment(self, before: Mapping[str, tuple[SlotTable, Hosts]]) -> None:
        """Check the code's owners by themselves, before they are compared with the model's."""
        for kind in self.model.kinds:
            present = self.model.hosts_of(kind)
            came = present.keys() - (before[kind][1].keys() if kind in before else ())
            agree("Balance", Balance(self._owners(kind), present, came), True)
        for kind, (then, hosts) in before.items():
            now = self.namespace.tables[kind]
            moves = MinimalMovement(then.owners, now.owners, hosts, self.model.hosts_of(kind))
            agree("MinimalMovement", moves, True)
            slots = zip(then.owners, now.owners, then.since, now.since, strict=True)
            renewed = [slot for slot, (old, new, since, later) in enumerate(slots) if old == new and since != later]
            agree("MinimalMovement", renewed, [])  # an owner that stays gets its slot again

    def _owners(self, kind: str) -> list[int]:
        return list(self.namespace.tables[kind].owners)

    @initialize(
        policy=st.sampled_from((Policy.EVENTUAL, Policy.EXCLUSIVE)),
        present=st.lists(records, min_size=1, max_size=4, unique_by=lambda host: host.name),
    )
    def begin(self, policy: Policy, present: list[HostRecord]) -> None:
        self._apply(CreateHostNamespace(NAMESPACE, policy, SLOT_BITS, HandoffSettings()))
        self.model = Server(SLOTS, one_store=policy is Policy.EXCLUSIVE)
        self.feed = TableFeed(STEPS_KEPT, build_view(self.namespace))
        self._batch(present, [])

    @rule(
        upserts=st.lists(records, max_size=3, unique_by=lambda host: host.name),
        gone=st.sets(st.sampled_from(NAMES), max_size=2),
    )
    def batch(self, upserts: list[HostRecord], gone: set[str]) -> None:
        members = self.model.members
        self._batch(upserts, [(name, members[name].incarnation) for name in sorted(gone) if name in members])

    @rule(host=records)
    def join(self, host: HostRecord) -> None:
        self._batch([host], [])

    @precondition(lambda self: self.model.members)
    @rule(data=st.data())
    def leave(self, data: st.DataObject) -> None:
        name = data.draw(st.sampled_from(sorted(self.model.members)))
        self._batch([], [(name, self.model.members[name].incarnation)])

    @rule(host=records)
    def take_the_place_of_all(self, host: HostRecord) -> None:
        """A host comes in the batch in which all others leave."""
        self._batch([host], [(name, each.incarnation) for name, each in sorted(self.model.members.items())])

    @precondition(lambda self: self.model.members)
    @rule(data=st.data())
    def move_house(self, data: st.DataObject) -> None:
        """A host answers at another address; nothing else is new."""
        name = data.draw(st.sampled_from(sorted(self.namespace.members)))
        host = self.namespace.members[name].host
        self._batch([evolve(host, address=ADDRESSES[host.address == ADDRESSES[0]])], [])

    @rule(mark=marks)
    def mark(self, mark: HostMark) -> None:
        self._batch([], [], [mark])

    # -- rights, which policy `exclusive` has

    def _span(self, data: st.DataObject) -> tuple[str, int, int]:
        first = data.draw(st.integers(0, SLOTS - 1))
        return data.draw(st.sampled_from(sorted(self.model.kinds))), first, data.draw(st.integers(1, SLOTS - first))

    @precondition(lambda self: self.model.one_store and self.model.kinds)
    @rule(data=st.data(), late=st.booleans())
    def confirm(self, data: st.DataObject, late: bool) -> None:
        """Earlier owners let go of slots. `late`: before these got their present owner."""
        kind, first, count = self._span(data)
        since = self.namespace.tables[kind].since[first] - late
        self._apply(ConfirmClear(NAMESPACE, (SlotSpan(kind, first, count, since),)))
        for slot in range(first, first + count):
            self.model.confirm((kind, slot), since)

    @precondition(lambda self: self.model.one_store and self.model.kinds)
    @rule(data=st.data(), late=st.booleans())
    def raise_fences(self, data: st.DataObject, late: bool) -> None:
        """A host asks for higher fences. `late`: it knows an older fence than the present one."""
        kind, first, count = self._span(data)
        since, fence = self.namespace.tables[kind].since[first], self.namespace.grants[kind].fences[first] - late
        self._apply(RaiseFences(NAMESPACE, (FenceSpan(kind, first, count, since, fence),)))
        self.model.raise_fences([((kind, slot), since, fence) for slot in range(first, first + count)])

    @precondition(lambda self: self.model.one_store and self.model.kinds)
    @rule(data=st.data())
    def remove_tombstones(self, data: st.DataObject) -> None:
        """Of removed incarnations; one that is a member has none."""
        known = sorted(self.model.tombstones | {member.incarnation for member in self.model.members.values()})
        if known:
            gone = data.draw(st.lists(st.sampled_from(known), min_size=1, max_size=2, unique=True))
            self._apply(RemoveTombstones(NAMESPACE, tuple(gone)))
            for incarnation in gone:
                self.model.remove_tombstones(incarnation)

    @rule()
    def restart_replica(self) -> None:
        """The replica goes on from its snapshot."""
        content = snapshot.encode_state(self.state)
        restored = snapshot.decode_state(content)
        agree("ReplicaAgreement", restored == self.state and snapshot.encode_state(restored) == content, True)
        self.state = restored

    # -- deltas

    @rule(which=st.integers(0, 1))
    def send(self, which: int) -> None:
        """Send what leads on from the table that the leader believes the host to have."""
        holder = self.holders[which]
        holder.coming += self.feed.find_deltas(holder.told)
        holder.told = self.feed.view.version

    @rule(which=st.integers(0, 1), lost=st.booleans(), damaged=st.booleans(), repeated=st.booleans())
    def arrive(self, which: int, lost: bool, damaged: bool, repeated: bool) -> None:
        holder = self.holders[which]
        if not holder.coming:
            return
        delta = holder.coming[0]
        if not repeated:
            del holder.coming[0]
        if damaged and delta.changes:
            delta = evolve(delta, changes=delta.changes[1:])
        if not lost or damaged:
            self._install(holder, delta)

    @rule(which=st.integers(0, 1))
    def overtake(self, which: int) -> None:
        """Deliver first what was sent last."""
        if self.holders[which].coming:
            self._install(self.holders[which], self.holders[which].coming.pop())

    @rule(which=st.integers(0, 1))
    def reconnect(self, which: int) -> None:
        """A new connection: it begins with a snapshot, whatever is still on its way by the old one."""
        self.holders[which].told = 0
        self.send(which)

    @rule(which=st.integers(0, 1))
    def rot(self, which: int) -> None:
        """An installed table goes wrong unnoticed; no delta may make it worse."""
        view = self.holders[which].view
        for kind, table in view.tables.items():
            owners = (table.owners[0] + 1, *table.owners[1:])
            self.holders[which].view = evolve(view, tables={**view.tables, kind: evolve(table, owners=owners)})
            self.holders[which].told = 0
            return

    def _install(self, holder: Holder, delta: TableDelta) -> None:
        before = facts_of_view(holder.view)
        try:
            after = tables.patch(holder.view, delta)
        except TableError:
            holder.told = 0  # it asks for a snapshot
            return
        found = facts_of_view(after)
        agree("TableMonotonic", TableMonotonic(before, found) and found.version > before.version, True)
        agree("TableAgreement", found, self.committed[after.version])
        holder.view = after

    # -- invariants

    @invariant()
    def table_agreement(self) -> None:
        """TableAgreement: the leader's table is the model's."""
        agree("TableAgreement", facts_of_view(build_view(self.namespace)), facts_of_model(self.model))
        if self.model.one_store:
            agree_on_grants(self.namespace, self.model)
        self.aim("versions that a host lags", self.feed.view.version - min(h.view.version for h in self.holders))
        self.aim("deltas on their way", max(len(holder.coming) for holder in self.holders))

    def finish(self) -> None:
        """Convergence: whatever was lost, one more exchange brings everybody up to date."""
        newest = facts_of_model(self.model)
        for holder in self.holders:
            if facts_of_view(holder.view) != self.committed.get(holder.view.version):
                holder.view = empty_view(SLOT_BITS)  # it rotted: its host was restarted
            for delta in self.feed.find_deltas(holder.view.version, holder.view.digest):
                before, after = self.committed[delta.from_version], self.committed[delta.to_version]
                agree("PatchOfDiff", PatchOfDiff(before, after), True)
                try:
                    holder.view = tables.patch(holder.view, delta)
                except TableError as error:
                    raise Disagreement("Convergence", f"{delta} does not fit: {error}") from None
            agree("Convergence", facts_of_view(holder.view), newest)


TestTables = TableMachine.TestCase
TestTables.settings = settings(stateful_step_count=40)
