"""Decides which slots the leader grants: the central rule of the `exclusive` policy.

A slot is *clear* once each of its earlier owners has released it, or has lost its tombstone because its lease is over.
Only a clear slot is granted, except for the actors that an earlier owner still retains. `Releases` finds the clear
slots in the hosts' reports, and builds the commands that record them in the log. A grant does not wait for that record
(tla/handoff/EarlyGrants.tla). `grants.py` is the host's side.
"""

from collections import Counter
from collections.abc import Container, Iterable, Iterator
from itertools import groupby
from operator import attrgetter

from attrs import define, evolve, field

from callboard.core.hosts.known_hosts import KnownHost
from callboard.core.hosts.leases import overdue_after_ms
from callboard.core.hosts.messages import HeldSpan
from callboard.core.hosts.slot_index import NO_ACTORS, SlotIndex, exclude_actors, merge_held_runs
from callboard.core.hosts.tables import find_runs
from callboard.core.state.commands import ConfirmClear, EntryBudget, FenceSpan, RaiseFences, SlotSpan
from callboard.core.state.slot_records import HostNamespace


@define(eq=False)
class Releases:
    """Tracks which slots are clear to grant, requests for new fencing tokens, and hosts with overdue releases."""

    index: SlotIndex
    hosts: dict[int, KnownHost]
    retained: dict[tuple[str, int], frozenset[str]] = field(init=False, factory=dict)
    """The busy actors of slots that all previous owners have otherwise released."""
    clear: dict[tuple[str, int], int] = field(init=False, factory=dict)
    """The `since` of each slot that is clear, but still pending in the log."""
    fence_requests: dict[int, tuple[int, tuple[HeldSpan, ...]]] = field(init=False, factory=dict)
    """Requests for new fencing tokens, by owner: when it first asked, and the slots that still need one."""
    _overdue_from_ms: dict[int, int] = field(init=False, factory=dict)
    """When each host with unreleased slots becomes overdue."""

    @property
    def namespace(self) -> HostNamespace:
        """The namespace as of the last `update`."""
        return self.index.namespace

    def update(self, namespace: HostNamespace, now_ms: int) -> set[int]:
        """Apply a namespace change, and return the incarnations whose grants may have changed."""
        grants_before = self.namespace.grants
        affected = self.index.update(namespace)
        if namespace.grants is not grants_before:
            self.clear, self._overdue_from_ms, self.retained = {}, {}, {}
            for incarnation, (_, requested) in list(self.fence_requests.items()):
                self.request(incarnation, requested, now_ms)
            for incarnation in self.index.waiting:
                if incarnation in self.hosts:
                    affected |= self.find_clear_slots(self.hosts[incarnation], now_ms)
            for host in self.hosts.values():
                if host.incarnation not in self.index.waiting:
                    host.owing = {}
        return affected

    # @spec: tla/handoff/ExclusiveHandoff.tla::ProposeConfirm
    # @spec: tla/handoff/RetainedActors.tla::Confirm
    def find_clear_slots(self, host: KnownHost, now_ms: int) -> set[int]:
        """Recheck the slots waiting for `host`, and record those that are fully or partly clear.

        Returns:
            The owners whose grants have changed.
        """
        owed = Counter[int]()
        owners = set[int]()
        counted: dict[int, Counter[int]] = {}
        for kind, slots in self.index.waiting.get(host.incarnation, {}).items():
            table, pending = self.namespace.tables[kind], self.namespace.grants[kind].pending
            since = table.since
            # A crashed host has seen none of the moves. Types that share their slots then need only one visit.
            if id(slots) not in counted:
                counted[id(slots)] = Counter(map(since.__getitem__, slots))
            if not host.has_seen(min(moves := counted[id(slots)])):
                owed.update(moves)
                continue
            for slot in slots:
                if host.has_released(kind, slot, since[slot]):
                    retained = self._find_retained(pending[slot], kind, slot, since[slot])
                    if retained is None or (kind, slot) in self.clear or self.retained.get((kind, slot)) == retained:
                        continue
                    owners.add(table.owners[slot])
                    if not retained:
                        self.clear[kind, slot] = since[slot]
                        self.retained.pop((kind, slot), None)
                    else:
                        self.retained[kind, slot] = retained
                else:
                    owed[since[slot]] += 1
        # A large host releases its slots one after another. It is not stuck while their number falls.
        released = host.owed_slots - owed if owed.total() < host.owed_slots.total() else ()
        stuck = {since: at_ms for since, at_ms in host.owing.items() if since not in released}
        host.owing = {since: stuck.get(since, now_ms) for since in sorted(owed) if since <= host.version}
        host.owed_slots = owed
        if host.owing:
            from_ms = min(host.owing.values()) + overdue_after_ms(self.namespace.settings)
            self._overdue_from_ms[host.incarnation] = from_ms
        else:
            self._overdue_from_ms.pop(host.incarnation, None)
        for owner in owners & self.hosts.keys():
            self.hosts[owner].grants = None
        return owners

    def _find_retained(self, givers: Iterable[int], kind: str, slot: int, since: int) -> frozenset[str] | None:
        """Return the actors that earlier owners retain, or None if one of them has not released the slot."""
        retained = NO_ACTORS
        # One release is not enough: after two quick moves, the first owner may still serve while the second never did.
        for giver in givers:
            known = self.hosts.get(giver)
            if known is None or not known.has_released(kind, slot, since):
                return None
            retained |= known.retained(kind, slot)
        return retained

    def pending_sinces(self) -> set[int]:
        """Return the `since` versions of all slots that are waiting for previous owners."""
        return {since for waits in self.index.shared_waits for _, _, since in waits.groups}

    def overdue_ms(self, host: KnownHost, now_ms: int) -> int | None:
        """Return how long the host has been overdue, or None if it is not.

        A host is overdue if it reported a table and releases none of the slots that this table took away for
        `overdue_after_ms`, or if it renews its lease but has not installed a table for the failure timeout.
        """
        late = [now_ms - at_ms - overdue_after_ms(self.namespace.settings) for at_ms in host.owing.values()]
        timeout_ms = self.namespace.settings.failure_timeout_ms
        # A renewal can cross the table on its way. A host that says nothing after that is silent, and not overdue.
        if host.behind is not None and host.heard_ms > host.behind[1] + timeout_ms // 2:
            late.append(now_ms - host.behind[1] - timeout_ms)
        worst = max(late, default=-1)
        return worst if worst >= 0 else None

    def overdue_times_ms(self, removals: Container[int]) -> list[int]:
        """Return when each host with unreleased slots becomes overdue, skipping those in `removals`."""
        return [at_ms for each, at_ms in self._overdue_from_ms.items() if each not in removals]

    def find_overdue(self, now_ms: int) -> list[int]:
        """Return the hosts whose slot releases are overdue."""
        return [each for each, at_ms in self._overdue_from_ms.items() if at_ms <= now_ms]

    # @spec: tla/handoff/ExclusiveHandoff.tla::RaiseFence
    def request(self, owner: int, requests: Iterable[HeldSpan], now_ms: int) -> None:
        """Record an owner's request for new fencing tokens.

        Only spans with the current `since` and token count. A lower token means that the owner missed a grant, which
        the leader resends anyway. Hosts repeat requests until they are granted, so each message replaces the previous
        one.
        """
        requested = tuple(run for held in requests for run in self._filter_current(held, owner))
        from_ms, _ = self.fence_requests.pop(owner, (now_ms, ()))
        if requested:
            self.fence_requests[owner] = from_ms, requested

    def _filter_current(self, held: HeldSpan, owner: int) -> list[HeldSpan]:
        """Return the parts of `held` whose owner, `since` and fencing token are still current.

        This must be fast, because one short message can cover every slot of a thousand types.
        """
        kind, first, end = held.actor_type, held.first, held.first + held.count
        grants = self.namespace.grants.get(kind)
        if grants is None:
            return []
        table, wanted = self.namespace.tables[kind], (owner, held.since, held.fence)
        now = zip(table.owners[first:end], table.since[first:end], grants.fences[first:end], strict=True)
        slots = [slot for slot, each in enumerate(now, first) if each == wanted]
        if len(slots) == held.count:
            return [held]
        return [HeldSpan(kind, *run, held.since, held.fence) for run in find_runs(slots)]

    def build_confirmation(self, name: str, entry_bytes: int) -> ConfirmClear | None:
        """Return a command that confirms as many clear slots as fit, or None."""
        if not self.clear:
            return None
        clear = (span for kind in sorted({kind for kind, _ in self.clear}) for span in self._clear_spans(kind))
        return ConfirmClear(name, EntryBudget.for_command(ConfirmClear(name, ()), entry_bytes).take(clear))

    def _clear_spans(self, kind: str) -> Iterator[SlotSpan]:
        """Yield the fewest spans that cover a type's clear slots without confirming any that must keep waiting.

        A span may include slots that have a different `since` or are not pending, because `apply` skips them.
        Otherwise a host's scattered slots could take dozens of commands.
        """
        since = self.namespace.tables[kind].since
        waiting = sorted((since[slot], slot) for slot in self.namespace.grants[kind].pending)
        for clear_since, group in groupby((slot for _, slot in waiting), lambda slot: self.clear.get((kind, slot))):
            if clear_since is not None:
                slots = list(group)
                yield SlotSpan(kind, slots[0], slots[-1] - slots[0] + 1, clear_since)

    def build_raise_fences(self, name: str, entry_bytes: int) -> RaiseFences | None:
        """Return a command that raises as many requested fencing tokens as fit, or None."""
        if not self.fence_requests:
            return None
        requested = sorted(
            (held for _, each in self.fence_requests.values() for held in each), key=attrgetter("actor_type", "first")
        )
        spans = (FenceSpan(each.actor_type, each.first, each.count, each.since, each.fence) for each in requested)
        return RaiseFences(name, EntryBudget.for_command(RaiseFences(name, ()), entry_bytes).take(spans))

    # @spec: tla/handoff/ExclusiveHandoff.tla::RepeatGrants
    # @spec: tla/handoff/RetainedActors.tla::Serve
    def list_due_grants(self, host: KnownHost) -> tuple[HeldSpan, ...]:
        """Return the slots that are granted to the host and that it does not report as held."""
        if host.grants is None:
            # Only slots that all earlier owners have released, or two hosts would serve one. Each slot counts by
            # itself, so that a slow host delays no others.
            found = merge_held_runs(
                self.index.iter_granted(host.incarnation, host.actor_types, host.holding, self.clear, self.retained)
            )
            spans = exclude_actors(found, self.retained)
            host.grants = tuple(self._add_retaining_hosts(each) if each.without else each for each in spans)
        return host.grants

    def _add_retaining_hosts(self, granted: HeldSpan) -> HeldSpan:
        """Return the grant with `retained_by` filled in."""
        kind, slot = granted.actor_type, granted.first
        hosts = [self.hosts[each] for each in self.namespace.grants[kind].pending.get(slot, ()) if each in self.hosts]
        found = {actor_id: host.incarnation for host in hosts for actor_id in host.retained(kind, slot)}
        return evolve(granted, retained_by=tuple(found.get(actor_id, 0) for actor_id in granted.without))
