"""Computes and applies deltas between table views.

`patch(before, diff(before, after)) == after`. A delta carries its base version and the digest of its result, so a host
with the wrong or a corrupt base rejects it and keeps its current view (`TableAgreement`). A snapshot is a delta from
version 0.

Actor types with identical changes are grouped, and consecutive slots are merged into ranges. To avoid Python loops over
all slots, tables are compared in chunks and hashed as packed arrays.
"""

from collections import deque
from collections.abc import Iterable
from typing import NamedTuple

from attrs import define, field, frozen

from callboard.core.state.slot_assignment import empty_table
from callboard.core.state.slot_records import HostNamespace, SlotTable
from callboard.core.state.table_view import (
    HostEntry,
    TableError,
    TableView,
    build_view,
    diff_slots,
    empty_view,
    make_view,
)


class SlotRange(NamedTuple):
    """Consecutive slots assigned to the same incarnation (0 if unowned) at the same version."""

    first: int
    length: int
    owner: int
    since: int


@frozen
class TypeChanges:
    """Slot changes shared by several actor types. A new type starts with all slots unowned."""

    actor_types: tuple[str, ...]
    ranges: tuple[SlotRange, ...]


@frozen
class TableDelta:
    """The difference between two table versions.

    Attributes:
        from_version: The base version, or 0 for a snapshot.
        hosts: New or changed entries, sorted by incarnation.
        hosts_gone: Removed incarnations, sorted.
        types_gone: Actor types that no longer have a table, sorted.
        digest: The digest of the resulting view.
        shards: As in `TableView`.
    """

    from_version: int
    to_version: int
    slot_bits: int
    hosts: tuple[HostEntry, ...] = ()
    hosts_gone: tuple[int, ...] = ()
    changes: tuple[TypeChanges, ...] = ()
    types_gone: tuple[str, ...] = ()
    digest: bytes = b""
    shards: int = 0

    @property
    def is_snapshot(self) -> bool:
        """Whether the delta needs no base version."""
        return self.from_version == 0


def diff(before: TableView | None, after: TableView) -> TableDelta:
    """Return the difference from `before` to `after`, which is newer; a snapshot if `before` is None."""
    origin = before if before is not None else empty_view(after.slot_bits, after.shards)
    hosts = tuple(entry for key, entry in after.hosts.items() if origin.hosts.get(key) != entry)
    gone = tuple(key for key in origin.hosts if key not in after.hosts)
    ranges_of: dict[tuple[int, int], tuple[SlotRange, ...]] = {}
    groups: dict[tuple[bool, tuple[SlotRange, ...]], list[str]] = {}
    blank = empty_table(after.slots)
    for kind, table in after.tables.items():
        old = origin.tables.get(kind, blank)
        key = (id(old), id(table))
        if key not in ranges_of:
            ranges_of[key] = _build_ranges(table, diff_slots(old, table))
        if ranges_of[key] or kind not in origin.tables:
            groups.setdefault((kind in origin.tables, ranges_of[key]), []).append(kind)
    return TableDelta(
        from_version=origin.version,
        to_version=after.version,
        slot_bits=after.slot_bits,
        hosts=hosts,
        hosts_gone=gone,
        changes=tuple(TypeChanges(tuple(kinds), ranges) for (_, ranges), kinds in groups.items()),
        types_gone=tuple(kind for kind in origin.tables if kind not in after.tables),
        digest=after.digest,
        shards=after.shards,
    )


def patch(view: TableView, delta: TableDelta) -> TableView:
    """Return a new view with `delta` applied.

    Raises:
        TableError: The delta's versions or slots do not fit `view`, or the result has the wrong digest.
    """
    origin = empty_view(delta.slot_bits, delta.shards) if delta.is_snapshot else view
    if origin.version != delta.from_version:
        raise TableError(f"delta starts from version {delta.from_version}, but {origin.version} is installed")
    if delta.to_version <= view.version:
        raise TableError(f"delta leads to version {delta.to_version}, but {view.version} is installed")
    if origin.slot_bits != delta.slot_bits:
        raise TableError(f"delta has 2^{delta.slot_bits} slots, but 2^{origin.slot_bits} are installed")
    if origin.shards != delta.shards:
        raise TableError(f"delta has {delta.shards} shards, but {origin.shards} are installed")
    hosts = dict(origin.hosts)
    tables = dict(origin.tables)
    for incarnation in delta.hosts_gone:
        hosts.pop(incarnation, None)
    for kind in delta.types_gone:
        tables.pop(kind, None)
    hosts.update((entry.incarnation, entry) for entry in delta.hosts)
    blank = empty_table(origin.slots)
    for change in delta.changes:
        patched: dict[int, SlotTable] = {}
        for kind in change.actor_types:
            old = tables.get(kind, blank)
            if id(old) not in patched:
                patched[id(old)] = _patch_table(old, change.ranges)
            tables[kind] = patched[id(old)]
    result = make_view(delta.to_version, delta.slot_bits, hosts, tables, delta.shards)
    if result.digest != delta.digest:
        text = f"digest {result.digest.hex()} of the result at version {delta.to_version} is not {delta.digest.hex()}"
        raise TableError(text)
    return result


def find_runs(slots: Iterable[int]) -> list[tuple[int, int]]:
    """Group sorted slots into (first, count) runs."""
    found: list[tuple[int, int]] = []
    for slot in slots:
        if found and slot == found[-1][0] + found[-1][1]:
            found[-1] = (found[-1][0], found[-1][1] + 1)
        else:
            found.append((slot, 1))
    return found


def _build_ranges(table: SlotTable, slots: list[int]) -> tuple[SlotRange, ...]:
    found: list[tuple[int, int, int, int]] = []
    for slot in slots:
        owner, since = table.owners[slot], table.since[slot]
        if found:
            first, count, last_owner, last_since = found[-1]
            if first + count == slot and last_owner == owner and last_since == since:
                found[-1] = (first, count + 1, owner, since)
                continue
        found.append((slot, 1, owner, since))
    return tuple(map(SlotRange._make, found))


def _patch_table(before: SlotTable, ranges: tuple[SlotRange, ...]) -> SlotTable:
    owners = list(before.owners)
    since = list(before.since)
    for each in ranges:
        end = each.first + each.length
        if each.first < 0 or each.length < 1 or end > len(owners):
            raise TableError(f"delta changes slots {each.first} to {end - 1} of {len(owners)}")
        owners[each.first : end] = [each.owner] * each.length
        since[each.first : end] = [each.since] * each.length
    return SlotTable(tuple(owners), tuple(since))


def find_former_owners(before: TableView, delta: TableDelta) -> set[int]:
    """Return the previous owners of the slots that `delta` changes."""
    found = set[int]()
    for change in delta.changes:
        tables = {id(table): table for kind in change.actor_types if (table := before.tables.get(kind)) is not None}
        for table in tables.values():
            found.update(*(table.owners[each.first : each.first + each.length] for each in change.ranges))
    return found


def changed_types(before: TableView | None, after: TableView) -> tuple[str, ...]:
    """Return the actor types whose owners or owner addresses may have changed."""
    if before is None or before.hosts != after.hosts:
        return tuple(after.tables)
    return tuple(kind for kind, table in after.tables.items() if before.tables.get(kind) is not table)


@define(eq=False)
class TableFeed:
    """Keeps the last `steps_kept` table deltas. Hosts that are further behind get a snapshot."""

    steps_kept: int
    view: TableView
    _steps: deque[tuple[bytes, TableDelta]] = field(init=False)
    """Recent deltas, each with the digest of its base view."""
    _snapshot: TableDelta | None = field(init=False, default=None)

    def __attrs_post_init__(self) -> None:
        self._steps = deque(maxlen=self.steps_kept)

    # @spec: tla/eventual/EventualDissemination.tla::Compact
    def follow(self, namespace: HostNamespace) -> None:
        """Advance to the namespace's current version and record the delta."""
        earlier, self.view, self._snapshot = self.view, build_view(namespace), None
        if (earlier.slot_bits, earlier.shards) == (self.view.slot_bits, self.view.shards):
            self._steps.append((earlier.digest, diff(earlier, self.view)))
        else:  # the namespace was deleted and recreated, and only a snapshot can change the number of slots
            self._steps.clear()

    # @spec: tla/eventual/EventualDissemination.tla::SendDelta, SendSnapshot
    def find_deltas(self, version: int, digest: bytes | None = None) -> list[TableDelta]:
        """Return the deltas from `version` to the latest table, falling back to a snapshot.

        Args:
            version: The version that the recipient has installed.
            digest: The digest of that table, or None to skip verifying it.
        """
        if version == self.view.version and digest in {None, self.view.digest}:
            return []
        steps = [(before, step) for before, step in self._steps if step.from_version >= version]
        if not steps or steps[0][1].from_version != version or digest not in {None, steps[0][0]}:
            return [self.snapshot()]
        return [step for _, step in steps]

    def snapshot(self) -> TableDelta:
        """Return the delta from the empty table to the newest one."""
        if self._snapshot is None:
            self._snapshot = diff(None, self.view)
        return self._snapshot
