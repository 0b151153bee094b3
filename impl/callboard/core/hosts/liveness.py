"""The leader's failure detection: decides which members and tombstones to remove.

Removals are delayed while all hosts are silent: they would help no actor, and the first host to return would get every
slot.
"""

from itertools import takewhile

from attrs import define, field

from callboard.core.hosts.known_hosts import KnownHost
from callboard.core.hosts.leases import NEVER_MS, renew_every_ms
from callboard.core.state.commands import EntryBudget, Removal, RemoveTombstones
from callboard.core.state.slot_records import EARLIER_HOSTS, Cause, HostNamespace

LAGGING_IGNORED = 20
"""Membership changes are not delayed unless more than this many hosts are lagging."""
BLACKOUT_MEMBERS_MIN = 3
"""Minimum cluster size at which silence from all members counts as a blackout: a shared, probably temporary fault."""
BLACKOUT_TIMEOUTS = 8
"""How many failure timeouts a member survives during a blackout. Earlier removal would not help: no host could take its
slots, and the first host to return would get all of them."""


@define(eq=False)
class Liveness:
    """Detects silent members, lagging members and expired tombstones in the epoch that started at `started_ms`."""

    namespace: HostNamespace
    started_ms: int
    hosts: dict[int, KnownHost] = field(init=False, factory=dict)
    tombstone_due_ms: int | None = field(init=False, default=None)
    """When the next tombstone may be removed."""
    removals: dict[int, tuple[Cause, str]] = field(init=False, factory=dict)
    """Members to remove for reasons other than silence, each with a cause and a description."""
    newest: int = field(init=False, default=0)
    """The highest incarnation that this leader has seen."""
    takeovers: int = field(init=False, default=0)
    """The number of tombstones that represent the earlier hosts of a state store."""
    _heard: dict[int, int] = field(init=False, factory=dict)
    """The time of each member's last message, oldest first."""
    _behind: dict[int, int] = field(init=False, factory=dict)
    _grace_until_ms: int = field(init=False, default=-NEVER_MS)
    _blackout_ended_ms: int = field(init=False, default=-NEVER_MS)
    _answered_ms: int = field(init=False, default=-NEVER_MS)
    """When the leader last replied to renewals."""
    _answering_since_ms: int = field(init=False, default=-NEVER_MS)
    """When the leader resumed replying after its last gap of at least `_gap_ms`."""

    @property
    def _gap_ms(self) -> int:
        """A gap between renewals that cannot occur while the leader and at least one member are healthy."""
        settings = self.namespace.settings
        return max(settings.failure_timeout_ms, 3 * renew_every_ms(self.namespace.policy, settings)) // 2

    def _is_blackout(self, now_ms: int) -> bool:
        heard_times_ms = self._heard.values()
        return len(heard_times_ms) >= BLACKOUT_MEMBERS_MIN and now_ms - next(reversed(heard_times_ms)) >= self._gap_ms

    def note_answered(self, now_ms: int) -> None:
        """Record that the leader replied to renewals, which proves that it is reading its streams."""
        if now_ms - self._answered_ms >= self._gap_ms:
            self._answering_since_ms = now_ms
        self._answered_ms = now_ms

    def reset_silence(self, now_ms: int) -> None:
        """Restart all failure timeouts after a leader stall, because unread messages may be queued."""
        self._grace_until_ms = now_ms + self.namespace.settings.failure_timeout_ms

    def follows_stall(self, now_ms: int) -> bool:
        """Return whether the failure timeouts that a stall of the leader has restarted are still running."""
        return now_ms < self._grace_until_ms

    def is_member(self, incarnation: int) -> bool:
        """Return whether the incarnation is a member in the newest state that this leader has seen."""
        return incarnation in self._heard

    def follow(self, namespace: HostNamespace, now_ms: int) -> list[KnownHost]:
        """Apply a change to members or tombstones, and return the hosts that were removed."""
        # This includes the settings. Waiting only for an earlier, shorter lease would free slots that are still served.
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
        self.takeovers = sum(each.name == EARLIER_HOSTS for each in namespace.tombstones.values())
        for known in self.hosts.values():
            known.outlived = known.outlived or self.newest
        self.schedule_tombstones(now_ms)
        return removed

    def is_staying(self, incarnation: int) -> bool:
        """Return whether the incarnation is a member, and the leader is not about to remove it."""
        return incarnation in self._heard and incarnation not in self.removals

    def note_heard(self, known: KnownHost, now_ms: int) -> None:
        """Record a message that originated from the member, as opposed to one replayed by a relay."""
        if self._is_blackout(now_ms):
            self._blackout_ended_ms = now_ms
        known.heard_ms, known.outlived = now_ms, self.newest
        self._heard.pop(known.incarnation, None)
        self._heard[known.incarnation] = now_ms

    def note_tables_sent(self, known: KnownHost, now_ms: int) -> None:
        """Record that the leader has sent tables up to `sent_version` to the host."""
        if known.behind is None:
            known.behind = (known.sent_version, now_ms)
            self._behind[known.incarnation] = now_ms

    def note_installed(self, known: KnownHost, now_ms: int) -> None:
        """Record a version report. If the host made progress, restart its timeout for installing newer tables."""
        if known.behind is not None and known.version >= known.behind[0]:
            known.behind = None
            self._behind.pop(known.incarnation, None)
            if known.version < known.sent_version:
                self.note_tables_sent(known, now_ms)

    def find_silent(self, now_ms: int) -> list[int]:
        """Return the members that have been silent for the failure timeout, longest silent first."""
        if now_ms < self._grace_until_ms:
            # If each stall excused every host, a leader that keeps stalling would never remove a dead one.
            return self._find_silent_despite_stalls()
        return self._find_timed_out(self._heard, now_ms)

    def _find_silent_despite_stalls(self) -> list[int]:
        """Return the members that stayed silent for a failure timeout in which the leader kept replying to others.

        If these are more than a third, the leader's own overload is the likelier cause, and none is returned.
        """
        limit_ms = self._answered_ms - self.namespace.settings.failure_timeout_ms
        if limit_ms < self._answering_since_ms:
            return []
        silent = list(takewhile(lambda each: self._heard[each] <= limit_ms, self._heard))
        return silent if len(silent) <= max(1, len(self._heard) // 3) else []

    def list_removals(self, now_ms: int, items_max: int) -> dict[int, tuple[Cause, str]]:
        """Return up to `items_max` members to remove, silent ones first, each with a cause and a description."""
        timeout_s = self.namespace.settings.failure_timeout_ms / 1000
        # Silence is the only sign of most crashes. A dead host that stayed a member would keep its slots forever.
        silent = {
            each: (Cause.SILENT, f"{self.hosts[each].name} was silent for {timeout_s:g} s")
            for each in self.find_silent(now_ms)
        }
        return dict(list({**silent, **self.removals}.items())[:items_max])

    def build_removal(self, incarnation: int, cause: Cause) -> Removal:
        """Return the log's record of a member's removal."""
        known = self.hosts[incarnation]
        return Removal(known.name, incarnation, cause, known.outlived if known.outlived < self.newest else 0)

    def is_majority_lagging(self) -> bool:
        """Return whether a majority of members, and more than `LAGGING_IGNORED`, lack the latest tables."""
        return len(self._behind) > max(LAGGING_IGNORED, len(self._heard) // 2)

    def find_lagging(self, now_ms: int) -> list[int]:
        """Return the members that failed to install a table within the failure timeout."""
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
        # If all are silent, the fault is probably shared. Removing them would give all slots to the first to return.
        if now_ms >= due_ms and self._is_blackout(now_ms):
            due_ms = NEVER_MS
        return max(min(due_ms, from_ms + BLACKOUT_TIMEOUTS * timeout_ms), self._grace_until_ms)

    def timeouts_ms(self, now_ms: int) -> list[int]:
        """Return the earliest failure deadlines for silence and for table installation."""
        oldest = (next(iter(from_ms.values()), None) for from_ms in (self._heard, self._behind))
        return [self._compute_deadline_ms(at_ms, now_ms) for at_ms in oldest if at_ms is not None]

    # @spec: tla/handoff/ExclusiveHandoff.tla::WaitRunsOut
    def compute_lease_expiry_ms(self, incarnation: int) -> int:
        """Return when a removed incarnation's last lease has definitely expired.

        A tombstone may represent all hosts of another cluster, which could renew their leases until this namespace took
        over their store.
        """
        known, others_lease_ms = self.hosts[incarnation], self.namespace.tombstones[incarnation].lease_ms
        last_ms = known.heard_ms if others_lease_ms else known.answered_ms
        # Wait even for a host that this leader never answered: its predecessor may have renewed the lease just before
        # this epoch, and replies are not in the log.
        from_ms = self.started_ms if last_ms is None else max(self.started_ms, last_ms)
        return from_ms + self.namespace.settings.wait_ms(others_lease_ms)

    def schedule_tombstones(self, now_ms: int) -> None:
        """Recompute when the next tombstone can be removed, after a tombstone change or a deregistration."""
        self.tombstone_due_ms = min(self.list_tombstone_ends_ms(now_ms), default=None)

    def list_tombstone_ends_ms(self, now_ms: int) -> list[int]:
        """Return when each tombstone can be removed."""
        return [self._tombstone_until_ms(incarnation, now_ms) for incarnation in self.namespace.tombstones]

    # @spec: tla/handoff/ExclusiveHandoff.tla::RemoveTombstone
    # @spec: tla/leases/Leases.tla::RemoveTombstone
    def find_removable_tombstones(self, name: str, now_ms: int, entry_bytes: int) -> RemoveTombstones | None:
        """Return a command that removes as many expired tombstones as fit, or None."""
        if self.tombstone_due_ms is None or now_ms < self.tombstone_due_ms:
            return None
        gone = (each for each in self.namespace.tombstones if self._tombstone_until_ms(each, now_ms) <= now_ms)
        fitting = EntryBudget.for_command(RemoveTombstones(name, ()), entry_bytes).take(gone)
        return RemoveTombstones(name, fitting) if fitting else None

    def _tombstone_until_ms(self, incarnation: int, now_ms: int) -> int:
        # A removal does not stop a host. If it is partitioned, it serves until its lease expires.
        return now_ms if self.hosts[incarnation].deregistration else self.compute_lease_expiry_ms(incarnation)
