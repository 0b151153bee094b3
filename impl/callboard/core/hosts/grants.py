"""Tracks the grants that one incarnation holds, and which slots are admitting or draining."""

from collections.abc import Iterable, Mapping

from attrs import define, field

from callboard.core.hosts.host_events import HeldGrant
from callboard.core.hosts.messages import (
    ITEMS_MAX,
    RETAINED_BYTES_MAX,
    HeldSpan,
    RetainedActors,
    SlotRun,
    count_id_bytes,
)
from callboard.core.hosts.slot_index import NO_ACTORS, Slot, exclude_actors, merge_held_runs, merge_slot_runs
from callboard.core.state.table_view import TableView

REQUESTS_MAX = ITEMS_MAX
"""Maximum number of spans requested in one renewal. The rest follow once these are granted."""


@define(eq=False)
class Drain:
    """A group of slots that stopped admitting turns at the same time.

    Attributes:
        left_ms: Time until their turns are cancelled or, once `cancelled`, until their grants are released.
        retain_at_ms: When to release the slots except for their busy actors, if the host may retain actors.
        asked: Whether the runtime has been asked for those actors.
    """

    slots: set[Slot]
    left_ms: int
    retain_at_ms: int
    asked: bool = False
    cancelled: bool = False


@define(eq=False)
class HeldGrants:
    """The grants held by one incarnation.

    Attributes:
        live: Grants that pass the lease check, by actor type and slot.
        admitting: Live grants under which new turns may start.
        fences: The highest fencing token ever accepted for each slot.
        lapsed: The (since, fence) of grants that expired with the lease and must be requested again.
        unreported: Grants that changed since the last renewal. None marks a slot that is no longer held.
        retained: Released grants that remain valid only for the listed busy actors.
        without: By slot, the actors still running on a previous owner, with that owner's incarnation (0 if unknown).
    """

    live: dict[str, dict[int, HeldGrant]] = field(init=False, factory=dict)
    admitting: dict[str, dict[int, HeldGrant]] = field(init=False, factory=dict)
    drains: list[Drain] = field(init=False, factory=list)
    fences: dict[str, dict[int, int]] = field(init=False, factory=dict)
    lapsed: dict[Slot, tuple[int, int]] = field(init=False, factory=dict)
    unreported: dict[Slot, HeldGrant | None] = field(init=False, factory=dict)
    retained: dict[HeldGrant, frozenset[str]] = field(init=False, factory=dict)
    without: dict[Slot, dict[str, int]] = field(init=False, factory=dict)
    _retained_unreported: set[Slot] = field(init=False, factory=set)
    _retained_bytes: int = field(init=False, default=0)

    def any_live(self) -> bool:
        """Return whether any grant is live or any actor is retained."""
        return bool(self.retained) or any(self.live.values())

    def live_slots(self) -> list[Slot]:
        """Return the slots with a live grant or retained actors, sorted."""
        live = {(kind, slot) for kind, of_kind in self.live.items() for slot in of_kind}
        return sorted(live | {(grant.actor_type, grant.slot) for grant in self.retained})

    def list_held(self) -> tuple[tuple[HeldSpan, ...], tuple[RetainedActors, ...]]:
        """Return all held grants and all retained actors."""
        # Include draining grants. The leader takes a missing slot as released, and would grant it while turns run here.
        held = merge_held_runs(
            (kind, slot, grant.since, grant.fence)
            for kind, of_kind in sorted(self.live.items())
            for slot, grant in sorted(of_kind.items())
        )
        return exclude_actors(held, self.without), self._find_retained(
            {(each.actor_type, each.slot) for each in self.retained}
        )

    def take_changes(self) -> tuple[tuple[HeldSpan, ...], tuple[SlotRun, ...], tuple[RetainedActors, ...]]:
        """Return and clear the changes since the last renewal: grants gained, slots dropped and actors retained."""
        changes, self.unreported = sorted(self.unreported.items(), key=lambda item: item[0]), {}
        retained, self._retained_unreported = self._find_retained(self._retained_unreported), set()
        taken = merge_held_runs((*key, grant.since, grant.fence) for key, grant in changes if grant is not None)
        return (
            exclude_actors(taken, self.without),
            merge_slot_runs(key for key, grant in changes if grant is None),
            retained,
        )

    def _find_retained(self, slots: Iterable[Slot]) -> tuple[RetainedActors, ...]:
        """Return the retained actors of each slot, merged across all grants for that slot."""
        # These slots are reported as released. An actor that is missing here would start on the new owner in mid-turn.
        found: dict[Slot, frozenset[str]] = dict.fromkeys(sorted(slots), NO_ACTORS)
        for grant, actor_ids in self.retained.items():
            key = (grant.actor_type, grant.slot)
            if key in found:
                found[key] |= actor_ids
        return tuple(RetainedActors(*key, tuple(sorted(actor_ids))) for key, actor_ids in found.items())

    def retain(self, grant: HeldGrant, actor_ids: Iterable[str]) -> Slot | None:
        """Record which actors still have turns under a draining or retained grant.

        Returns:
            The slot if this call released it, otherwise None. It is not released if that would exceed
            `RETAINED_BYTES_MAX`.
        """
        key, kept = (grant.actor_type, grant.slot), frozenset(actor_ids)
        size = self._retained_bytes + count_id_bytes(kept) - count_id_bytes(self.retained.get(grant, NO_ACTORS))
        if grant in self.retained:
            self._retained_bytes, self.retained[grant] = size, kept
            if not kept:
                del self.retained[grant]
            self._retained_unreported.add(key)
            return None
        drain = next((each for each in self.drains if key in each.slots), None)
        if drain is None or self.live[key[0]].get(key[1]) is not grant or not kept or size > RETAINED_BYTES_MAX:
            return None
        self._retained_bytes = size
        drain.slots.discard(key)
        self.drains = [each for each in self.drains if each.slots]
        self._end(key)
        self.retained[grant] = kept
        self._retained_unreported.add(key)
        return key

    def extend_coverage(self, kind: str, slot: int, since: int, fence: int, without: Mapping[str, int]) -> bool:
        """Apply a repeated grant, and return whether it now covers more actors."""
        key = (kind, slot)
        grant = self.admitting.get(kind, {}).get(slot)
        before = self.without.get(key, {})
        after = {actor_id: without[actor_id] for actor_id in before if actor_id in without}
        covers_more = grant is not None and (grant.since, grant.fence) == (since, fence) and len(after) < len(before)
        if covers_more:
            self.without[key] = after
            if not after:
                del self.without[key]
            self.unreported[key] = grant
        return covers_more

    def list_requests(self) -> tuple[HeldSpan, ...]:
        """Return the lapsed grants to request again."""
        return merge_held_runs((*key, *last) for key, last in sorted(self.lapsed.items()))[:REQUESTS_MAX]

    def grant(self, kind: str, slot: int, since: int, fence: int, without: Mapping[str, int] | None = None) -> None:
        """Add a grant that excludes the actors in `without`. The caller must check `may_accept` first."""
        grant = HeldGrant(kind, slot, since, fence)
        self.live.setdefault(kind, {})[slot] = grant
        self.admitting.setdefault(kind, {})[slot] = grant
        self.fences.setdefault(kind, {})[slot] = fence
        self.lapsed.pop((kind, slot), None)
        self.unreported[kind, slot] = grant
        # `HostProtocol.admit` rejects these actors. Otherwise they would run here and on their previous owner.
        if without:
            self.without[kind, slot] = dict(without)

    def may_accept(self, kind: str, slot: int, fence: int) -> bool:
        """Return whether `fence` is the slot's highest token so far and no older grant is still live."""
        # The leader repeats a grant until the host reports it, so a copy can arrive after the lease has expired.
        # Accepting an equal token would revive that grant, and the store could not tell its old writes from new ones.
        return fence > self.fences.get(kind, {}).get(slot, -1) and slot not in self.live.get(kind, {})

    def find_lost_slots(self, before: TableView | None, after: TableView) -> list[Slot]:
        """Return the admitting slots that `after` reassigns, sorted, and drop requests for reassigned slots."""
        lost = []
        for kind, of_kind in sorted(self.admitting.items()):
            table = after.tables.get(kind)
            if before is not None and table is not None and before.tables.get(kind) is table:
                continue
            lost += [
                (kind, slot)
                for slot, grant in sorted(of_kind.items())
                if table is None or table.since[slot] != grant.since
            ]
        for (kind, slot), (since, _) in list(self.lapsed.items()):
            table = after.tables.get(kind)
            if table is None or table.since[slot] != since:
                del self.lapsed[kind, slot]
        return lost

    def admitting_slots(self) -> list[Slot]:
        """Return the slots that admit new turns, sorted."""
        return sorted((kind, slot) for kind, of_kind in self.admitting.items() for slot in of_kind)

    def drain(self, slots: Iterable[Slot], left_ms: int, retain_at_ms: int) -> None:
        """Stop admitting turns to these slots. See `Drain` for the times."""
        drain = Drain(set(slots), left_ms, retain_at_ms)
        for kind, slot in drain.slots:
            # New turns would keep the slot busy, and be cancelled without their drain time.
            del self.admitting[kind][slot]
        self.drains.append(drain)

    def release_drained(self, kind: str, slots: Iterable[int]) -> list[Slot]:
        """Release those of the given idle slots that are draining, and return them."""
        ended = []
        for slot in slots:
            key = (kind, slot)
            drain = next((each for each in self.drains if key in each.slots), None)
            if drain is not None:
                drain.slots.discard(key)
                self._end(key)
                ended.append(key)
        self.drains = [each for each in self.drains if each.slots]
        return sorted(ended)

    def expire_all(self) -> list[Slot]:
        """Expire all grants and return their slots. Grants that were not draining will be requested again."""
        ended = self.live_slots()
        for kind, of_kind in self.admitting.items():
            for slot, grant in of_kind.items():
                self.lapsed[kind, slot] = (grant.since, grant.fence)
        for key in [(kind, slot) for kind, of_kind in self.live.items() for slot in of_kind]:
            self._end(key)
        self._retained_unreported |= {(grant.actor_type, grant.slot) for grant in self.retained}
        # Retained grants end too. Otherwise the next lease would revive them, and an aborted turn could commit.
        self.admitting, self.drains, self.retained, self._retained_bytes = {}, [], {}, 0
        return ended

    def _end(self, key: Slot) -> None:
        del self.live[key[0]][key[1]]
        self.without.pop(key, None)
        self.unreported[key] = None
