"""Compares a host's reports, which are deltas of merged spans sent in parts, with a copy of what it holds."""

from unittest.mock import patch

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from callboard.core.hosts import messages
from callboard.core.hosts.grants import HeldGrants
from callboard.core.hosts.known_hosts import KnownHost
from callboard.core.hosts.messages import Renewal, count_id_bytes, split_renewal
from callboard.core.hosts.slot_index import Slot

KINDS = st.sampled_from("AB")
SLOTS = st.sets(st.integers(0, 4), min_size=1)
ACTORS = st.frozensets(st.sampled_from("xy"))


class ReportMachine(RuleBasedStateMachine):
    """The leader knows exactly what the host held at the last report that arrived with all that it builds on."""

    def __init__(self) -> None:
        super().__init__()
        self.host, self.leader = HeldGrants(), KnownHost(1, "host", "process", ("A", "B"), 0)
        self.number = self.version = self.fence = 0
        self.has_gap = True
        self.copy_holdings()

    def copy_holdings(self) -> None:
        self.grants = {
            (kind, slot): (grant.since, grant.fence, len(self.host.without.get((kind, slot), ())))
            for kind, grants in self.host.live.items()
            for slot, grant in grants.items()
        }
        self.retained: dict[Slot, set[str]] = {}
        for grant, actors in self.host.retained.items():
            self.retained.setdefault((grant.actor_type, grant.slot), set()).update(actors)

    @rule()
    def install_table(self) -> None:
        self.version += 1

    @rule(kind=KINDS, slots=SLOTS, since=st.integers(1, 2), without=ACTORS)
    def grant(self, kind: str, slots: set[int], since: int, without: frozenset[str]) -> None:
        self.fence += 1
        for slot in slots:
            if self.host.may_accept(kind, slot, self.fence):
                self.host.grant(kind, slot, since, self.fence, dict.fromkeys(without, 2) if slot % 2 else None)

    @precondition(lambda self: self.host.without)
    @rule(without=ACTORS)
    def extend_grants(self, without: frozenset[str]) -> None:
        for kind, slot in list(self.host.without):
            grant = self.host.live[kind][slot]
            self.host.extend_coverage(kind, slot, grant.since, grant.fence, dict.fromkeys(without, 2))

    @precondition(lambda self: self.host.any_live())
    @rule(slots=SLOTS, busy=st.none() | ACTORS)
    def release(self, slots: set[int], busy: frozenset[str] | None) -> None:
        """Release slots except for their busy actors. With None, they keep draining."""
        self.host.drain([key for key in self.host.admitting_slots() if key[1] in slots], 0, 0)
        for kind, grants in self.host.live.items():
            for slot in slots & grants.keys():
                if busy:
                    self.host.retain(grants[slot], busy)
                elif busy is not None:
                    self.host.release_drained(kind, [slot])

    @precondition(lambda self: self.host.retained)
    @rule(finished=ACTORS)
    def finish_turns(self, finished: frozenset[str]) -> None:
        grant, actors = next(iter(self.host.retained.items()))
        self.host.retain(grant, actors - finished)

    @precondition(lambda self: self.host.any_live())
    @rule()
    def expire_lease(self) -> None:
        self.host.expire_all()

    @rule(is_full=st.booleans(), lost_part=st.none() | st.integers(0, 3), items_max=st.sampled_from([1, 2, 100]))
    def report(self, is_full: bool, lost_part: int | None, items_max: int) -> None:
        taken, dropped, retained = self.host.take_changes()
        if is_full := is_full or self.number == 0:
            (taken, retained), dropped = self.host.list_held(), ()
        base, self.number = 0 if is_full else self.number, self.number + 1
        with patch.object(messages, "ITEMS_MAX", items_max):
            parts = split_renewal(Renewal(self.number, 1, 1, 1, self.version, base, taken, dropped, retained=retained))
        arrived = [part for index, part in enumerate(parts) if index != lost_part]
        before, has_changed = (self.grants, self.retained, self.leader.version), False
        self.leader.grants = ()
        for part in arrived:
            if part.parts_after:
                self.leader.collect_part(part)
                self.compare()
            else:
                has_changed = self.leader.apply_report(part)
        self.has_gap = arrived != parts or (self.has_gap and not is_full)
        if not self.has_gap:
            self.copy_holdings()
            assert self.leader.version == self.version
            if before != (self.grants, self.retained, self.version):
                assert has_changed, "the leader would not act on a change"
                assert self.leader.grants != (), "the leader kept its cached grants"
        if parts[-1] in arrived:
            assert self.leader.holding_known != self.has_gap, "only a gap makes the leader ask for a full report"

    @rule()
    def report_reliably(self) -> None:
        self.report(is_full=self.has_gap, lost_part=None, items_max=100)

    @invariant()
    def compare(self) -> None:
        known = self.leader.holding
        grants = {(kind, slot): grant for kind, slots in known.slots.items() for slot, grant in slots.items()}
        assert grants == self.grants, "the leader has other grants than the host"
        retained = {slot: set(actors) for slot, actors in known.retained.items()}
        assert retained == self.retained, "the leader has other retained actors than the host"
        assert known.retained_bytes == sum(map(count_id_bytes, self.retained.values()))
