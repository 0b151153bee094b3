"""The leader's index of slot tables, brought up to date only for what changed.

Actor types that share a table and its rights are worked out once. Nothing here costs time proportional to all slots,
except the owners of a table that is new, once.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence

from attrs import define, evolve, field

from callboard.core.hosts.messages import HeldSpan, RetainedActors, SlotRun
from callboard.core.hosts.tables import find_runs
from callboard.core.state.slot_records import NOBODY, HostNamespace, SlotGrants, SlotTable
from callboard.core.state.table_view import changed_slots, diff_slots

HeldSlot = tuple[str, int, int, int]
"""Actor type, slot, since, fence."""


Slot = tuple[str, int]
"""Actor type and slot."""


ActorsOfSlots = Mapping[Slot, frozenset[str]]
"""Ids of actors by slot."""


NO_ACTORS: frozenset[str] = frozenset()


def merge_held_runs(slots: Iterable[HeldSlot]) -> tuple[HeldSpan, ...]:
    """Join slots, ascending within each type, into runs with equal `since` and fence."""
    found: list[tuple[str, int, int, int, int]] = []
    for kind, slot, since, fence in slots:
        if found:
            last_kind, first, count, last_since, last_fence = found[-1]
            if (last_kind, first + count, last_since, last_fence) == (kind, slot, since, fence):
                found[-1] = (kind, first, count + 1, since, fence)
                continue
        found.append((kind, slot, 1, since, fence))
    return tuple(HeldSpan(*each) for each in found)


def exclude_actors(spans: Sequence[HeldSpan], actors: Mapping[Slot, Iterable[str]]) -> tuple[HeldSpan, ...]:
    """Except these actors from the spans, by `HeldSpan.without`: each slot that has some becomes a span of its own."""
    if not actors:
        return tuple(spans)
    slots: dict[str, list[int]] = {}
    for kind, slot in sorted(actors):
        slots.setdefault(kind, []).append(slot)
    found = []
    for span in spans:
        of_kind, first, end = slots.get(span.actor_type, []), span.first, span.first + span.count
        for slot in of_kind[bisect_left(of_kind, first) : bisect_left(of_kind, end)]:
            if first < slot:
                found.append(evolve(span, first=first, count=slot - first))
            names = tuple(sorted(actors[span.actor_type, slot]))
            found.append(evolve(span, first=slot, count=1, without=names))
            first = slot + 1
        if first < end:
            found.append(evolve(span, first=first, count=end - first))
    return tuple(found)


def merge_slot_runs(slots: Iterable[tuple[str, int]]) -> tuple[SlotRun, ...]:
    """Join (actor type, slot) pairs into runs, sorted."""
    by_kind: dict[str, list[int]] = {}
    for kind, slot in sorted(slots):
        by_kind.setdefault(kind, []).append(slot)
    return tuple(SlotRun(kind, first, count) for kind, found in by_kind.items() for first, count in find_runs(found))


@define(eq=False)
class ReportedGrants:
    """The rights that one incarnation reported.

    `slots`: by actor type and slot, the right's `since` and fence, and the actors that it does not cover yet.
    `retained`: busy actors of slots that the incarnation has released otherwise.
    """

    slots: dict[str, dict[int, tuple[int, int, frozenset[str]]]] = field(factory=dict)
    retained: dict[Slot, frozenset[str]] = field(factory=dict)

    def change(self, taken: Iterable[HeldSpan], dropped: Iterable[SlotRun]) -> None:
        """Remove `dropped`, then add `taken`, in place of earlier rights to the same slots.

        A short message can name all slots of many types. So the work to drop slots grows only with those that are held.
        """
        for run in dropped:
            of_kind, end = self.slots.get(run.actor_type, {}), run.first + run.count
            if run.count < len(of_kind):
                for slot in range(run.first, end):
                    of_kind.pop(slot, None)
            elif of_kind:
                kept = {slot: grant for slot, grant in of_kind.items() if not run.first <= slot < end}
                self.slots[run.actor_type] = kept
        for held in taken:
            slots, grant = range(held.first, held.first + held.count), (held.since, held.fence, frozenset(held.without))
            self.slots.setdefault(held.actor_type, {}).update(dict.fromkeys(slots, grant))

    def retain(self, retained: Iterable[RetainedActors]) -> None:
        """Note the retained actors that a host reports for some slots."""
        for each in retained:
            key = (each.actor_type, each.slot)
            self.retained.pop(key, None)
            if each.actor_ids:
                self.retained[key] = frozenset(each.actor_ids)

    def has_before(self, kind: str, slot: int, since: int) -> bool:
        """Whether a right to the whole slot is held that is older than `since`."""
        grant = self.slots.get(kind, {}).get(slot)
        return grant is not None and grant[0] < since


@define(eq=False)
class SlotIndex:
    """Owners and waits of one namespace; `update` follows its changes."""

    namespace: HostNamespace
    waiting: dict[int, dict[str, tuple[int, ...]]] = field(init=False, factory=dict)
    """The slots that wait for each pending incarnation: incarnation -> actor type -> slots, ascending."""
    _owned: dict[int, tuple[SlotTable, dict[int, list[int]]]] = field(init=False, factory=dict)

    def __attrs_post_init__(self) -> None:
        self._index_owners()
        self._index_waiting()

    def update(self, namespace: HostNamespace) -> set[int]:
        """Follow a change of the namespace. Returns the incarnations whose grants may have changed."""
        before, self.namespace = self.namespace, namespace
        if namespace.grants is before.grants and namespace.tables is before.tables:
            return set()
        self._index_owners()
        self._index_waiting()
        affected: set[int] = set()
        seen: set[tuple[int, int, int, int]] = set()
        for kind, table in namespace.tables.items():
            old_table, old_grants = before.tables.get(kind), before.grants.get(kind)
            grants = namespace.grants.get(kind)
            key = (id(old_table), id(old_grants), id(table), id(grants))
            if key not in seen and grants is not None:
                seen.add(key)
                affected.update(_find_affected_owners(old_table, old_grants, table, grants))
        affected.discard(NOBODY)
        return affected

    def list_owned(self, kind: str, incarnation: int) -> list[int]:
        """Slots of a type that the incarnation owns, ascending."""
        table = self.namespace.tables.get(kind)
        return [] if table is None else self._owned[id(table)][1].get(incarnation, [])

    def iter_granted(
        self, incarnation: int, kinds: Iterable[str], holding: ReportedGrants, retained: ActorsOfSlots
    ) -> Iterator[HeldSlot]:
        """Yield slots that are granted to the incarnation (rule L3), and that `holding` lacks or has by another right.

        `retained`: pending slots that all earlier owners have released but for these actors. They are granted without
        these, and again when `holding` lacks others.
        """
        for kind in kinds:
            grants = self.namespace.grants.get(kind)
            if grants is None:
                continue
            table, held = self.namespace.tables[kind], holding.slots.get(kind, {})
            for slot in self.list_owned(kind, incarnation):
                without = retained.get((kind, slot)) if slot in grants.pending else NO_ACTORS
                if without is None:
                    continue
                since, fence = table.since[slot], grants.fences[slot]
                if held.get(slot) != (since, fence, without):
                    yield (kind, slot, since, fence)

    def _index_owners(self) -> None:
        """Index new tables by owner. The index keeps each table, so that Python gives its `id` to no other one."""
        owned: dict[int, tuple[SlotTable, dict[int, list[int]]]] = {}
        for table in self.namespace.tables.values():
            if id(table) not in owned:
                owned[id(table)] = self._owned.get(id(table)) or (table, _group_by_owner(table))
        self._owned = owned

    def _index_waiting(self) -> None:
        by_pending: dict[int, dict[int, tuple[int, ...]]] = {}
        self.waiting = {}
        for kind, grants in self.namespace.grants.items():
            if id(grants.pending) not in by_pending:
                by_pending[id(grants.pending)] = _group_by_giver(grants)
            for incarnation, slots in by_pending[id(grants.pending)].items():
                self.waiting.setdefault(incarnation, {})[kind] = slots


def _group_by_owner(table: SlotTable) -> dict[int, list[int]]:
    found: dict[int, list[int]] = {}
    for slot, owner in enumerate(table.owners):
        found.setdefault(owner, []).append(slot)
    return found


def _group_by_giver(grants: SlotGrants) -> dict[int, tuple[int, ...]]:
    found: dict[int, list[int]] = {}
    for slot, givers in grants.pending.items():
        for incarnation in givers:
            found.setdefault(incarnation, []).append(slot)
    return {incarnation: tuple(sorted(slots)) for incarnation, slots in found.items()}


def _find_affected_owners(
    old_table: SlotTable | None, old_grants: SlotGrants | None, table: SlotTable, grants: SlotGrants
) -> Iterator[int]:
    """The owners of all slots whose owner, since, fence or pending changed, and their former owners, whose earlier
    grants the leader must not repeat (rule L3)."""
    if old_table is None or old_grants is None:
        yield from set(table.owners)
        return
    for slot in diff_slots(old_table, table):
        yield table.owners[slot]
        yield old_table.owners[slot]
    for slot in changed_slots(old_grants.fences, grants.fences):
        yield table.owners[slot]
    if old_grants.pending is not grants.pending:
        for slot, givers in old_grants.pending.items():
            if grants.pending.get(slot) != givers:
                yield table.owners[slot]
