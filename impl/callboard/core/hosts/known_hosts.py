"""The leader's record of each native host. It decides which members and tombstones to remove, and which slots are
clear: no earlier owner holds them any more.

A host reports: at version v I held exactly these slots, and have released all others. That stays true, so the leader
keeps the newest report of each incarnation until it removes the incarnation's tombstone, also after the host's stream
has ended. Rules L1, L2 and L4 of ExclusiveHandoff, and Leases, in tla/.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Iterator
from itertools import groupby, takewhile
from operator import attrgetter

from attrs import define, evolve, field

from callboard.core.hosts.leases import NEVER_MS, overdue_after_ms, renew_every_ms
from callboard.core.hosts.messages import HeldSpan, Renewal, SlotRun
from callboard.core.hosts.slot_index import NO_ACTORS, ReportedGrants, SlotIndex, exclude_actors, merge_held_runs
from callboard.core.hosts.tables import find_runs
from callboard.core.state.commands import ConfirmClear, EntryBudget, FenceSpan, RaiseFences, RemoveTombstones, SlotSpan
from callboard.core.state.slot_records import Cause, HostNamespace

LAGGING_IGNORED = 20
"""Changes of members never wait for so few lagging hosts."""
BLACKOUT_MEMBERS_MIN = 3
"""If at least so many members all fall silent, they probably share a temporary fault: a blackout."""
BLACKOUT_TIMEOUTS = 8
"""A blackout protects a member for so many failure timeouts. Removing it sooner helps nobody, because no host could
take its slots, and the first host to return would get all of them."""


@define(eq=False)
class KnownHost:
    """The leader's record of one member or tombstone, in this epoch.

    `process`: its token; empty for a tombstone without one (`Tombstone.process`). `heard_ms`: when the host last sent
    something itself, or when the epoch began. `answered_ms`: when this leader last answered a renewal of it. `version`,
    `holding`: its newest report. `holding_number`: the renewal on `connection` that completed `holding`; 0 if a renewal
    was lost, so that the leader has to ask for a full report. `owing`: for slots that the host still holds although a
    table took them away, the version of this table, and when the host first reported this version or a later one, or
    last released one of these slots.
    `behind`: the oldest version that the leader sent and the host has not reported, and when it was sent.
    `removed_as_overdue`: the leader removes the host since it was overdue, and answers no renewal of it any more.
    `grants`: what the leader would grant now; None if it has to be computed anew. `snapshot_from_ms`: from when on the
    host may request a snapshot again.
    """

    incarnation: int
    name: str
    process: str = field(repr=False)
    actor_types: tuple[str, ...]
    heard_ms: int
    stream_id: int | None = None
    connection: int = 0
    answered_ms: int | None = None
    last_number: int = 0
    version: int = 0
    holding: ReportedGrants = field(factory=ReportedGrants)
    holding_number: int = 0
    sent_version: int = 0
    behind: tuple[int, int] | None = None
    owing: dict[int, int] = field(factory=dict)
    owed_slots: Counter[int] = field(factory=Counter)
    """How many slots the host has yet to release, by the version that took them away."""
    removed_as_overdue: bool = False
    deregistration: bool = False
    grants: tuple[HeldSpan, ...] | None = None
    snapshot_from_ms: int = 0

    @property
    def holding_known(self) -> bool:
        """Whether the leader has all renewals that the newest report builds on. If not, `version` may be old too."""
        return self.holding_number != 0

    def on_connected(self, stream_id: int, connection: int) -> None:
        """Note a newer connection of the host. Its first report there must be a full one."""
        self.stream_id, self.connection, self.holding_number = stream_id, connection, 0

    def may_request_snapshot(self, now_ms: int, tick_ms: int) -> bool:
        """Whether to answer the host's request for a snapshot. The leader answers at most two requests a tick; hosts
        send at most one."""
        if now_ms < self.snapshot_from_ms:
            return False
        self.snapshot_from_ms = now_ms + tick_ms // 2
        return True

    def take_in(self, renewal: Renewal) -> bool:
        """Note what a renewal reports. Returns whether that changed the leader's record. A report that builds on a lost
        renewal changes nothing."""
        self.last_number = renewal.number
        if renewal.base_number == 0:
            self.holding = ReportedGrants()
        elif renewal.base_number != self.holding_number:
            self.holding_number = 0
            return False
        said = renewal.taken or renewal.dropped or renewal.retained
        changed = bool(renewal.base_number == 0 or said or renewal.version != self.version)
        self.holding.change(renewal.taken, renewal.dropped)
        self.holding.retain(renewal.retained)
        self.holding_number = renewal.number
        self.version = max(self.version, renewal.version)
        if changed:
            self.grants = None
        return changed

    def has_released(self, kind: str, slot: int, since: int) -> bool:
        """Whether the host holds no right to the slot from before version `since`, and never will again, but for actors
        that it retains."""
        return self.version >= since and not self.holding.has_before(kind, slot, since)

    def retained(self, kind: str, slot: int) -> frozenset[str]:
        """Actors of a released slot whose last turns still run there."""
        return self.holding.retained.get((kind, slot), NO_ACTORS)


@define(eq=False)
class Liveness:
    """Decides which members are silent or lag, and which tombstones are over. The epoch began at `started_ms`."""

    namespace: HostNamespace
    started_ms: int
    hosts: dict[int, KnownHost] = field(init=False, factory=dict)
    tombstone_due_ms: int | None = field(init=False, default=None)
    """When the next tombstone may be removed."""
    removals: dict[int, tuple[Cause, str]] = field(init=False, factory=dict)
    """Members to remove for another reason than silence, with cause and reason."""
    newest: int = field(init=False, default=0)
    """The newest incarnation that this leader ever knew."""
    _heard: dict[int, int] = field(init=False, factory=dict)
    """When each member last sent something, the longest silent first."""
    _behind: dict[int, int] = field(init=False, factory=dict)
    _grace_until_ms: int = field(init=False, default=-NEVER_MS)
    _blackout_ended_ms: int = field(init=False, default=-NEVER_MS)
    _answered_ms: int = field(init=False, default=-NEVER_MS)
    """When the leader last answered renewals."""
    _answering_since_ms: int = field(init=False, default=-NEVER_MS)
    """Since when it has done so without a gap of `_gap_ms`."""

    @property
    def _gap_ms(self) -> int:
        """A time without any renewal that does not occur while the leader and one member work."""
        settings = self.namespace.settings
        return max(settings.failure_timeout_ms, 3 * renew_every_ms(self.namespace.policy, settings)) // 2

    def _is_blackout(self, now_ms: int) -> bool:
        heard = self._heard.values()
        return len(heard) >= BLACKOUT_MEMBERS_MIN and now_ms - next(reversed(heard)) >= self._gap_ms

    def note_answered(self, now_ms: int) -> None:
        """Note that the leader has answered renewals, which shows that it reads its streams."""
        if now_ms - self._answered_ms >= self._gap_ms:
            self._answering_since_ms = now_ms
        self._answered_ms = now_ms

    def reset_silence(self, now_ms: int) -> None:
        """Count the silence of all hosts from now on, as at the start of an epoch: the leader's process stood still,
        and hosts' messages may wait to be read."""
        self._grace_until_ms = now_ms + self.namespace.settings.failure_timeout_ms

    def is_member(self, incarnation: int) -> bool:
        """Whether the incarnation is a member in the newest state that this leader has seen."""
        return incarnation in self._heard

    def follow(self, namespace: HostNamespace, now_ms: int) -> list[KnownHost]:
        """Follow a change of members or tombstones. Returns the hosts that are no members any more."""
        self.namespace = namespace
        present = {member.incarnation: member for member in namespace.members.values()}
        for incarnation, member in present.items():
            known = self.hosts.get(incarnation)
            if known is None:
                host = member.host
                self.hosts[incarnation] = KnownHost(incarnation, host.name, host.process, host.actor_types, now_ms)
                self._heard[incarnation] = now_ms
            elif known.actor_types != member.host.actor_types:
                known.actor_types, known.grants = member.host.actor_types, None
        removed = [self.hosts[incarnation] for incarnation in self._heard if incarnation not in present]
        for known in removed:
            self._heard.pop(known.incarnation)
            self.removals.pop(known.incarnation, None)
            self._behind.pop(known.incarnation, None)
        for incarnation, tombstone in namespace.tombstones.items():
            if incarnation not in self.hosts:
                self.hosts[incarnation] = KnownHost(incarnation, tombstone.name, tombstone.process, (), now_ms)
        for incarnation in [each for each in self.hosts if each not in present and each not in namespace.tombstones]:
            del self.hosts[incarnation]
        self.newest = max((self.newest, *self.hosts))
        self.schedule_tombstones(now_ms)
        return removed

    def is_staying(self, incarnation: int) -> bool:
        """Whether the incarnation is a member, and the leader is not about to remove it."""
        return incarnation in self._heard and incarnation not in self.removals

    def note_heard(self, known: KnownHost, now_ms: int) -> None:
        """Note that the member itself sent something, and not a relay for it."""
        if self._is_blackout(now_ms):
            self._blackout_ended_ms = now_ms
        known.heard_ms = now_ms
        self._heard.pop(known.incarnation, None)
        self._heard[known.incarnation] = now_ms

    def note_tables_sent(self, known: KnownHost, now_ms: int) -> None:
        """Note that the leader has sent tables up to `sent_version` to the host."""
        if known.behind is None:
            known.behind = (known.sent_version, now_ms)
            self._behind[known.incarnation] = now_ms

    def note_installed(self, known: KnownHost, now_ms: int) -> None:
        """Note that the host reported a version. Its time for installing newer tables counts from now."""
        if known.behind is not None and known.version >= known.behind[0]:
            known.behind = None
            self._behind.pop(known.incarnation, None)
            if known.version < known.sent_version:
                self.note_tables_sent(known, now_ms)

    def find_silent(self, now_ms: int) -> list[int]:
        """Members that the leader has not heard for the failure timeout, the longest silent first."""
        if now_ms < self._grace_until_ms:
            return self._find_silent_despite_stalls()
        return self._find_timed_out(self._heard, now_ms)

    def _find_silent_despite_stalls(self) -> list[int]:
        """Return the members that stayed silent for a failure timeout in which the leader kept answering others.

        If these are more than a third, the leader's own overload is the likelier cause, and none is returned.
        """
        limit_ms = self._answered_ms - self.namespace.settings.failure_timeout_ms
        if limit_ms < self._answering_since_ms:
            return []
        silent = list(takewhile(lambda each: self._heard[each] <= limit_ms, self._heard))
        return silent if len(silent) <= max(1, len(self._heard) // 3) else []

    def is_failover_imminent(self, now_ms: int) -> bool:
        """Whether a disconnected host is well into its failure timeout, or was only just due for removal."""
        timeout_ms = self.namespace.settings.failure_timeout_ms
        silences_ms = (now_ms - known.heard_ms for known in self.hosts.values() if known.stream_id is None)
        return any(timeout_ms // 3 <= each < 3 * timeout_ms // 2 for each in silences_ms)

    def to_remove(self, now_ms: int, items_max: int) -> dict[int, tuple[Cause, str]]:
        """Members to remove, with cause and reason, as many as one command takes; silent ones first."""
        timeout_s = self.namespace.settings.failure_timeout_ms / 1000
        silent = {
            each: (Cause.SILENT, f"{self.hosts[each].name} was silent for {timeout_s:g} s")
            for each in self.find_silent(now_ms)
        }
        return dict(list({**silent, **self.removals}.items())[:items_max])

    def is_majority_lagging(self) -> bool:
        """Whether most members, and not only a few, have not installed the newest tables that the leader sent."""
        return len(self._behind) > max(LAGGING_IGNORED, len(self._heard) // 2)

    def find_lagging(self, now_ms: int) -> list[int]:
        """Members that have not installed a table for the failure timeout since it was sent."""
        return self._find_timed_out(self._behind, now_ms)

    def _find_timed_out(self, from_ms: dict[int, int], now_ms: int) -> list[int]:
        limit_ms = now_ms - self.namespace.settings.failure_timeout_ms
        found: list[int] = []
        for incarnation, at_ms in from_ms.items():
            if at_ms > limit_ms or now_ms < self._compute_deadline_ms(at_ms, now_ms):
                break
            found.append(incarnation)
        return found

    def _compute_deadline_ms(self, from_ms: int, now_ms: int) -> int:
        """Return when a failure timeout that began at `from_ms` expires, allowing for stalls and blackouts."""
        timeout_ms = self.namespace.settings.failure_timeout_ms
        due_ms = max(from_ms, self._blackout_ended_ms) + timeout_ms
        if now_ms >= due_ms and self._is_blackout(now_ms):
            due_ms = NEVER_MS
        return max(min(due_ms, from_ms + BLACKOUT_TIMEOUTS * timeout_ms), self._grace_until_ms)

    def timeouts_ms(self, now_ms: int) -> list[int]:
        """When the longest silent member, and the one that lags longest, reach the failure timeout."""
        oldest = (next(iter(from_ms.values()), None) for from_ms in (self._heard, self._behind))
        return [self._compute_deadline_ms(at_ms, now_ms) for at_ms in oldest if at_ms is not None]

    def wait_over_ms(self, incarnation: int) -> int:
        """When the last possible lease of a removed incarnation has surely run out (rule L2).

        One tombstone may stand for all hosts of another placement cluster. They may have renewed their leases until
        this namespace took their store."""
        known, others_lease_ms = self.hosts[incarnation], self.namespace.tombstones[incarnation].lease_ms
        last_ms = known.heard_ms if others_lease_ms else known.answered_ms
        from_ms = self.started_ms if last_ms is None else max(self.started_ms, last_ms)
        return from_ms + self.namespace.settings.wait_ms(others_lease_ms)

    def schedule_tombstones(self, now_ms: int) -> None:
        """Compute when the next tombstone may be removed, after a change of tombstones or a farewell."""
        due = [self._tombstone_until_ms(incarnation, now_ms) for incarnation in self.namespace.tombstones]
        self.tombstone_due_ms = min(due, default=None)

    def find_removable_tombstones(self, name: str, now_ms: int, entry_bytes: int) -> RemoveTombstones | None:
        """The command for tombstones of incarnations that surely hold nothing any more (rule L2), as many as fit, or
        None."""
        if self.tombstone_due_ms is None or now_ms < self.tombstone_due_ms:
            return None
        gone = (each for each in self.namespace.tombstones if self._tombstone_until_ms(each, now_ms) <= now_ms)
        fitting = EntryBudget.for_command(RemoveTombstones(name, ()), entry_bytes).take(gone)
        return RemoveTombstones(name, fitting) if fitting else None

    def _tombstone_until_ms(self, incarnation: int, now_ms: int) -> int:
        return now_ms if self.hosts[incarnation].deregistration else self.wait_over_ms(incarnation)


@define(eq=False)
class Releases:
    """Finds the slots that are clear, so that the leader can grant them to their owners; the fences that owners ask
    for; and the hosts that are late with releasing slots."""

    index: SlotIndex
    hosts: dict[int, KnownHost]
    retained: dict[tuple[str, int], frozenset[str]] = field(init=False, factory=dict)
    """Busy actors of slots that all earlier owners have released otherwise. None are left when their last turns are
    over; the slot stays here until the log says that it is clear."""
    _ready: dict[tuple[str, int], int] = field(init=False, factory=dict)
    fence_wishes: dict[int, tuple[int, tuple[HeldSpan, ...]]] = field(init=False, factory=dict)
    """By owner: since when it has asked for higher fences, and the slots of its newest request that still need one."""
    _overdue_from_ms: dict[int, int] = field(init=False, factory=dict)
    """When each host that owes slots becomes overdue."""

    @property
    def namespace(self) -> HostNamespace:
        """The namespace as of the last `update`."""
        return self.index.namespace

    def update(self, namespace: HostNamespace, now_ms: int) -> set[int]:
        """Follow a change of the namespace. Returns the incarnations whose grants may have changed."""
        grants_before = self.namespace.grants
        affected = self.index.update(namespace)
        if namespace.grants is not grants_before:
            self._ready, self._overdue_from_ms, self.retained = {}, {}, {}
            for incarnation, (_, wished) in list(self.fence_wishes.items()):
                self.request(incarnation, wished, now_ms)
            for incarnation in self.index.waiting:
                if incarnation in self.hosts:
                    affected |= self.find_clear_slots(self.hosts[incarnation], now_ms)
            for host in self.hosts.values():
                if host.incarnation not in self.index.waiting:
                    host.owing = {}
        return affected

    def find_clear_slots(self, host: KnownHost, now_ms: int) -> set[int]:
        """Find the slots that are clear now (rule L1), completely or except for retained actors, since this host has
        reported something or other slots wait for it. Returns the owners of slots whose retained actors changed."""
        owed, owners = Counter[int](), set[int]()
        for kind, slots in self.index.waiting.get(host.incarnation, {}).items():
            table, pending = self.namespace.tables[kind], self.namespace.grants[kind].pending
            since = table.since
            for slot in slots:
                if host.has_released(kind, slot, since[slot]):
                    retained = self._find_retained(pending[slot], kind, slot, since[slot])
                    if retained is None:
                        continue
                    if not retained:
                        self._ready[kind, slot] = since[slot]
                    if self.retained.get((kind, slot), NO_ACTORS) != retained:
                        self.retained[kind, slot] = retained
                        owners.add(table.owners[slot])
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
        """The actors that earlier owners retain, or None if one of them has not released the slot."""
        retained = NO_ACTORS
        for giver in givers:
            known = self.hosts.get(giver)
            if known is None or not known.has_released(kind, slot, since):
                return None
            retained |= known.retained(kind, slot)
        return retained

    def pending_sinces(self) -> set[int]:
        """The `since` of all slots that wait for earlier owners."""
        tables = self.namespace.tables
        return {tables[kind].since[slot] for kind, grants in self.namespace.grants.items() for slot in grants.pending}

    def overdue_ms(self, host: KnownHost, now_ms: int) -> int | None:
        """For how long the host has been overdue, or None if it is not.

        A host is overdue if it reported a table and releases none of the slots that this table took away for
        `overdue_after_ms`, or if it renews its lease but has not installed a table for the failure timeout.
        """
        late = [now_ms - at_ms - overdue_after_ms(self.namespace.settings) for at_ms in host.owing.values()]
        if host.behind is not None and host.heard_ms > host.behind[1]:
            late.append(now_ms - host.behind[1] - self.namespace.settings.failure_timeout_ms)
        worst = max(late, default=-1)
        return worst if worst >= 0 else None

    def overdue_times_ms(self, removals: Container[int]) -> list[int]:
        """When each host that owes slots becomes overdue; without hosts that the leader removes anyway."""
        return [at_ms for each, at_ms in self._overdue_from_ms.items() if each not in removals]

    def find_overdue(self, now_ms: int) -> list[int]:
        """Hosts that are overdue with releasing slots."""
        return [each for each, at_ms in self._overdue_from_ms.items() if at_ms <= now_ms]

    def request(self, owner: int, requests: Iterable[HeldSpan], now_ms: int) -> None:
        """Note for which slots an owner asks for higher fences (rule L4): only those that it asks for with the present
        `since` and fence. If it names a lower fence, it has missed a grant, which the leader repeats anyway. A host
        repeats its requests until they are granted, so that only its newest message counts."""
        wished = tuple(run for held in requests for run in self._filter_current(held, owner))
        from_ms, _ = self.fence_wishes.pop(owner, (now_ms, ()))
        if wished:
            self.fence_wishes[owner] = from_ms, wished

    def _filter_current(self, held: HeldSpan, owner: int) -> list[HeldSpan]:
        """The slots of `held` that `owner` has now with this `since` and fence.

        One short message can name all slots of a thousand types, so that this loop has to be quick.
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
        """The command for slots that are clear, as many as fit, or None."""
        if not self._ready:
            return None
        clear = (span for kind in sorted({kind for kind, _ in self._ready}) for span in self._clear_spans(kind))
        return ConfirmClear(name, EntryBudget.for_command(ConfirmClear(name, ()), entry_bytes).take(clear))

    def _clear_spans(self, kind: str) -> Iterator[SlotSpan]:
        """The fewest spans that name the clear slots of a type, and no slot that has to wait on.

        A span reaches over slots that have another `since` or wait for nobody, which `apply` leaves alone (rule S4).
        After many changes a host's slots are scattered, and a span for each would take dozens of commands.
        """
        since = self.namespace.tables[kind].since
        waiting = sorted((since[slot], slot) for slot in self.namespace.grants[kind].pending)
        for clear_since, group in groupby((slot for _, slot in waiting), lambda slot: self._ready.get((kind, slot))):
            if clear_since is not None:
                slots = list(group)
                yield SlotSpan(kind, slots[0], slots[-1] - slots[0] + 1, clear_since)

    def build_raise_fences(self, name: str, entry_bytes: int) -> RaiseFences | None:
        """The command for fences that owners asked for, as many as fit, or None."""
        if not self.fence_wishes:
            return None
        wished = sorted(
            (held for _, each in self.fence_wishes.values() for held in each), key=attrgetter("actor_type", "first")
        )
        spans = (FenceSpan(each.actor_type, each.first, each.count, each.since, each.fence) for each in wished)
        return RaiseFences(name, EntryBudget.for_command(RaiseFences(name, ()), entry_bytes).take(spans))

    def list_due_grants(self, host: KnownHost) -> tuple[HeldSpan, ...]:
        """Return the slots that are granted to the host and that it does not report as held (rule L3)."""
        if host.grants is None:
            found = merge_held_runs(
                self.index.iter_granted(host.incarnation, host.actor_types, host.holding, self.retained)
            )
            spans = exclude_actors(found, {key: actors for key, actors in self.retained.items() if actors})
            host.grants = tuple(self._add_retaining_hosts(each) if each.without else each for each in spans)
        return host.grants

    def _add_retaining_hosts(self, granted: HeldSpan) -> HeldSpan:
        """The grant of a slot with the incarnations that retain its actors."""
        kind, slot = granted.actor_type, granted.first
        hosts = [self.hosts[each] for each in self.namespace.grants[kind].pending.get(slot, ()) if each in self.hosts]
        found = {actor_id: host.incarnation for host in hosts for actor_id in host.retained(kind, slot)}
        return evolve(granted, retained_by=tuple(found.get(actor_id, 0) for actor_id in granted.without))


def find_renewal_problem(renewal: Renewal, namespace: HostNamespace) -> str | None:
    """Why no correct host sends this, as one line naming field and value, or None."""
    if renewal.version > namespace.version.wire:
        return f"table version {renewal.version} is above the newest, {namespace.version.wire}"
    named: tuple[HeldSpan | SlotRun, ...] = (*renewal.taken, *renewal.dropped, *renewal.requests)
    for each in named:
        if each.first < 0 or each.count < 1 or each.first + each.count > namespace.slots:
            last = each.first + each.count - 1
            return f"slots {each.first} to {last} are not within 0 to {namespace.slots - 1}"
        if each.actor_type not in namespace.tables:
            return f"no actor type {each.actor_type[:255]}"
    return None
