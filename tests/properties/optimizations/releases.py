"""Compares the leader's slot index, clear slots and cached grants with a scan of all slots."""

from collections import Counter
from collections.abc import Iterator
from copy import deepcopy

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from callboard.core.hosts.leases import NEVER_MS, overdue_after_ms
from callboard.core.hosts.liveness import Liveness
from callboard.core.hosts.messages import HeldSpan, Renewal, RetainedActors
from callboard.core.hosts.releases import Releases
from callboard.core.hosts.slot_index import Slot, SlotIndex
from callboard.core.state.commands import RemoveTombstones
from tests.support.log_driver import LogDriver, python_host

NAMES = st.sampled_from("abc")
KINDS = st.sampled_from([("A", "B"), ("A",)])
"""Types with the same hosts share their table, and the index handles them once."""
ENTRY_BYTES = 100_000


class ReleaseMachine(RuleBasedStateMachine):
    """A slot is confirmed and granted as soon as all earlier owners have released it, and no sooner."""

    def __init__(self) -> None:
        super().__init__()
        self.log = LogDriver()
        self.liveness = Liveness(self.log.namespace, 0)
        self.hosts = self.liveness.hosts
        self.releases = Releases(SlotIndex(self.log.namespace), self.hosts)
        self.now_ms = 0
        self.owed: dict[int, Counter[int]] = {}
        """For each host, the number of unreleased slots by the version that moved them."""
        self.stuck_from_ms: dict[int, dict[int, int]] = {}
        """For each host and version, when the host installed it or last released some of its slots."""
        self.join("a", ("A", "B"))
        self.report("a", kept=0, busy=set())
        self.join("b", ("A", "B"))

    def follow_log(self) -> None:
        for incarnation in self.releases.update(self.log.namespace, self.now_ms) & self.hosts.keys():
            self.hosts[incarnation].grants = None
        self.liveness.follow(self.log.namespace, 0)

    @rule(name=NAMES, kinds=KINDS)
    def join(self, name: str, kinds: tuple[str, ...]) -> None:
        self.log.batch(python_host(name=name, address=f"{name}:1", actor_types=kinds))
        self.follow_log()

    @rule(name=NAMES)
    def remove(self, name: str) -> None:
        if name in self.log.namespace.members:
            self.log.batch(removed=name)
            self.follow_log()

    @precondition(lambda self: self.log.namespace.tombstones)
    @rule()
    def remove_tombstone(self) -> None:
        self.log.add(RemoveTombstones("shop", (min(self.log.namespace.tombstones),)))
        self.follow_log()

    @rule(kind=st.sampled_from("AB"), slot=st.integers(0, 15))
    def raise_fence(self, kind: str, slot: int) -> None:
        since, fence = self.log.namespace.tables[kind].since[slot], self.log.namespace.grants[kind].fences[slot]
        if owner := self.log.owners(kind)[slot]:
            self.releases.request(owner, [HeldSpan(kind, slot, 1, since, fence)], 0)
            command = self.releases.build_raise_fences("shop", ENTRY_BYTES)
            assert command is not None
            self.log.add(command)
            self.follow_log()
            assert not self.releases.fence_requests, "a fulfilled request would be proposed again"

    @rule(name=NAMES, kept=st.integers(0, 2), busy=st.sets(st.sampled_from("xy")))
    def report(self, name: str, kept: int, busy: set[str]) -> None:
        """Accept all grants, and release moved slots except for `kept` in three. `busy` actors are retained."""
        namespace = self.log.namespace
        if name not in namespace.members:
            return
        host = self.hosts[self.log.incarnation(name)]
        held, retained = {}, {key: actors & busy for key, actors in host.holding.retained.items()}
        for kind, slots in host.holding.slots.items():
            for slot, (since, fence, excluded) in slots.items():
                if since == namespace.tables[kind].since[slot] or slot % 3 < kept:
                    held[kind, slot] = HeldSpan(kind, slot, 1, since, fence, ("x", "y")[:excluded])
                else:
                    retained[kind, slot] = frozenset(busy)
        taken = (*held.values(), *self.releases.list_due_grants(host))
        actors = tuple(RetainedActors(*key, tuple(each)) for key, each in retained.items())
        host.apply_report(Renewal(1, host.incarnation, 1, 1, namespace.version.wire, taken=taken, retained=actors))
        self.releases.find_clear_slots(host, self.now_ms)

    @rule()
    def confirm(self) -> None:
        expected = [key for key in self.list_pending() if self.find_busy(*key) != set()]
        if command := self.releases.build_confirmation("shop", ENTRY_BYTES):
            self.log.add(command)
            self.follow_log()
        assert self.list_pending() == expected, "other slots were confirmed than are clear"

    @rule(position=st.integers(0, 2))
    def check_unknown_owner(self, position: int) -> None:
        """A slot is not clear while the leader has no record of one of its earlier owners."""
        hosts = deepcopy(self.hosts)
        if waiting := sorted(self.releases.index.waiting):
            del hosts[unknown := waiting[position % len(waiting)]]
            releases = Releases(self.releases.index, hosts)
            for host in hosts.values():
                releases.find_clear_slots(host, self.now_ms)
            for kind, slot in (*releases.clear, *releases.retained):
                assert unknown not in self.log.namespace.grants[kind].pending[slot], "an unknown owner was ignored"

    def list_pending(self) -> list[Slot]:
        return [(kind, slot) for kind, grants in self.log.namespace.grants.items() for slot in grants.pending]

    def find_busy(self, kind: str, slot: int) -> set[str] | None:
        """Return the actors that earlier owners retain, or None if one of them has not released the slot."""
        earlier = [self.hosts[each] for each in self.log.namespace.grants[kind].pending.get(slot, ())]
        if all(host.has_released(kind, slot, self.log.namespace.tables[kind].since[slot]) for host in earlier):
            return {actor for host in earlier for actor in host.retained(kind, slot)}
        return None

    def scan_grants(self) -> Iterator[tuple[Slot, object]]:
        for kind, table in self.log.namespace.tables.items():
            for slot, owner in enumerate(table.owners):
                since, fence = table.since[slot], self.log.namespace.grants[kind].fences[slot]
                if owner in self.hosts and (busy := self.find_busy(kind, slot)) is not None:
                    held = self.hosts[owner].holding.slots.get(kind, {}).get(slot)
                    if held != (since, fence, len(busy)):
                        yield (kind, slot), (owner, since, fence, frozenset(busy))

    @invariant()
    def compare(self) -> None:
        found = {
            ((span.actor_type, slot), (owner, span.since, span.fence, frozenset(span.without)))
            for owner, host in self.hosts.items()
            for span in self.releases.list_due_grants(host)
            for slot in range(span.first, span.first + span.count)
        }
        allowed = set(self.scan_grants())
        assert found <= allowed, "some grants are stale or premature"
        assert allowed <= found, "some grants are missing"

    @invariant()
    def compare_deadlines(self) -> None:
        """A host has a deadline exactly if it holds a slot that it knows has moved. Progress postpones it."""
        expected = {}
        for incarnation, host in self.hosts.items():
            owed = Counter[int]()
            for kind, slot in self.list_pending():
                since = self.log.namespace.tables[kind].since[slot]
                is_earlier_owner = incarnation in self.log.namespace.grants[kind].pending[slot]
                if is_earlier_owner and (host.version < since or host.holding.has_before(kind, slot, since)):
                    owed[since] += 1
            before, stuck = self.owed.get(incarnation, Counter()), self.stuck_from_ms.get(incarnation, {})
            if owed.total() < before.total():
                stuck = {since: at_ms for since, at_ms in stuck.items() if owed[since] >= before[since]}
            stuck = {since: stuck.get(since, self.now_ms) for since in owed if since <= host.version}
            self.owed[incarnation], self.stuck_from_ms[incarnation] = owed, stuck
            if stuck:
                expected[incarnation] = min(stuck.values()) + overdue_after_ms(self.log.namespace.settings)
        assert set(self.releases.find_overdue(NEVER_MS)) == expected.keys(), "other hosts would become overdue"
        assert self.releases._overdue_from_ms == expected, "hosts would become overdue at other times"
        self.now_ms += 1  # each step has its own time
