"""Decides which hosts the leader drains and readmits (tla/hosts/AutoDrain.tla).

Each renewal or hello is one observation of its host. It shows a fault if the host has stopped admitting calls for lack
of a lease, if it cannot reach its store, or if two witnesses cannot reach its port. The time since the previous
observation counts as faulty or as healthy. A host is drained once its faulty time adds up to `CONFIRM_PERIODS`,
provided that half the members are known to be free of that fault, and that `select_drainable` allows it. Lapsed leases
drain nobody while the leader itself is new or slow. `RECOVERY_PERIODS` of health clear the evidence and readmit the
host; each drain doubles that wait, unless the limits keep a faulty host in service. A silent host is not observed: the
failure timeout removes it.

A host that has interrupted a blocking turn has found the cause of its late renewal and its silent port, and ended it. A
drain would only pass that turn on to the next host, so those two faults do not count for `EXCUSED_PERIODS`.

Times are in probe periods (`probe_period_ms`, one second by default). The evidence belongs to one leader; only the
decisions are replicated.
"""

from collections import Counter
from collections.abc import Mapping

from attrs import define, evolve, field

from callboard.core.hosts.leases import NEVER_MS, probe_period_ms, renew_every_ms
from callboard.core.hosts.messages import WITNESSES, HealthReport
from callboard.core.state.drains import select_drainable
from callboard.core.state.slot_records import AutoDrain, Cause, HostFault, HostNamespace
from callboard.core.state.table_view import HostEntry

CONFIRM_PERIODS = 3
"""The faulty time required for a drain, and the minimum span from the first to the last faulty observation. This
outlasts a single pause, and gives a shared fault time to appear on other hosts."""
EXCUSED_PERIODS = 5
"""Long enough for the witnesses to repeat their probes, and to report the results."""
SETTLE_PERIODS = 6
"""How long a shared fault may take to appear on a new member. Until then, the member does not count as healthy."""
RECOVERY_PERIODS = 15
"""The continuous healthy time that clears the evidence and lifts a first drain. Each further drain doubles it."""
DOUBLINGS_MAX = 6
RESET_PERIODS = 3600
"""The uninterrupted healthy time that resets the backoff."""
EVICTIONS = frozenset({Cause.SILENT, Cause.OVERDUE})
LEADER = ""
"""The leader's name as a witness."""


def select_peers(hosts: Mapping[int, HostEntry], incarnation: int) -> list[HostEntry]:
    """Return the members whose ports a host probes: its successors in a ring that alternates between machines.

    Workers of one machine join together, and still reach each other when the machine is cut off.
    """
    counts = Counter[str]()
    ranks = dict[int, int]()
    for each in hosts.values():
        machine = _parse_machine(each.address)
        ranks[each.incarnation] = counts[machine]
        counts[machine] += 1
    if incarnation not in ranks:
        return []
    ring = sorted(ranks, key=ranks.__getitem__)
    first = ring.index(incarnation) + 1
    return [hosts[ring[(first + step) % len(ring)]] for step in range(min(WITNESSES, len(ring) - 1))]


def _parse_machine(address: str) -> str:
    return address.rpartition(":")[0]


@define(eq=False)
class Evidence:
    """Health observations for one host name.

    Attributes:
        faults: The faults in the last observation.
        recent: All faults since the evidence was last cleared. The first was observed at `since_ms`.
        settled_ms: When the absence of faults starts to count as evidence of health.
        excused_until_ms: Until when an interrupted turn explains the faults LEASE and PORT.
    """

    observed_ms: int
    renewed_ms: int
    settled_ms: int
    report: HealthReport = field(factory=HealthReport)
    faults: tuple[HostFault, ...] = ()
    recent: set[HostFault] = field(factory=set)
    since_ms: int = 0
    faulty_ms: int = 0
    healthy_ms: int = 0
    excused_until_ms: int = -NEVER_MS


@define(eq=False)
class DrainPolicy:
    """Collects evidence in constant time for each renewal, and derives drains and readmissions from it."""

    namespace: HostNamespace
    is_enabled: bool
    drained: list[str] = field(init=False, factory=list)
    """The members that are drained."""
    _resumed_ms: int = field(init=False, default=-NEVER_MS)
    _decide_at_ms: int = field(init=False, default=-NEVER_MS)
    _evidence: dict[str, Evidence] = field(init=False, factory=dict)
    _suspects: set[str] = field(init=False, factory=set)
    """The members whose last observation showed a fault."""
    _probes: dict[str, dict[str, bool]] = field(init=False, factory=dict)
    """Whether the last probe reached the port, by member and witness."""

    @property
    def period_ms(self) -> int:
        """The probe period."""
        return probe_period_ms(self.namespace.settings)

    def follow(self, namespace: HostNamespace, now_ms: int) -> None:
        """Apply a membership or drain change. Evidence survives eviction, because a faulty host will rejoin."""
        before, self.namespace = self.namespace, namespace
        members = namespace.members
        self.drained = [name for name in namespace.drains if name in members and namespace.get_drain_fault(name)]
        self._probes = {
            name: {witness: result for witness, result in results.items() if witness == LEADER or witness in members}
            for name, results in self._probes.items()
            if name in members
        }
        for name, evidence in list(self._evidence.items()):
            if name not in members:
                self._replace_report(name, HealthReport())
                self._suspects.discard(name)
                evidence.healthy_ms = 0
                if now_ms - evidence.observed_ms > 2 * RECOVERY_PERIODS * self.period_ms:
                    del self._evidence[name]
        for name in members:
            departures = namespace.history[name].departures if name in namespace.history else ()
            is_new = name not in before.members and not (departures and departures[-1].cause in EVICTIONS)
            if is_new or name not in self._evidence:
                settled_ms = now_ms if name in before.members else now_ms + SETTLE_PERIODS * self.period_ms
                self._evidence[name] = Evidence(now_ms, now_ms, settled_ms)

    def note_stall(self, now_ms: int) -> None:
        """Record a leader stall, so that hosts are not blamed for the renewals it delayed."""
        self._resumed_ms = now_ms

    def note_check(self, began_ms: int, now_ms: int) -> None:
        """Count a slow quorum check as a stall: a renewal may wait for two checks, and is late after two periods."""
        if now_ms - began_ms >= 3 * self.period_ms // 4:
            self.note_stall(now_ms)

    def observe(self, name: str, report: HealthReport | None, now_ms: int) -> None:
        """Record a member's renewal with its `report`, or a hello (None)."""
        evidence = self._evidence[name]
        elapsed_ms, evidence.observed_ms = now_ms - evidence.observed_ms, now_ms
        if report is not None:
            evidence.renewed_ms = now_ms
            self._replace_report(name, report)
            if report.was_interrupted:
                evidence.excused_until_ms = now_ms + EXCUSED_PERIODS * self.period_ms
        evidence.faults = self._find_faults(name)
        if evidence.faults:
            self._suspects.add(name)
            if not evidence.recent:
                evidence.since_ms, evidence.faulty_ms = now_ms, 0
            evidence.recent.update(evidence.faults)
            evidence.faulty_ms += elapsed_ms
            evidence.healthy_ms = 0
            return
        self._suspects.discard(name)
        if self.namespace.get_drain_fault(name) is not HostFault.PORT or any(self._probes.get(name, {}).values()):
            evidence.healthy_ms += elapsed_ms
        if evidence.healthy_ms >= RECOVERY_PERIODS * self.period_ms:
            evidence.recent.clear()

    def _find_faults(self, name: str) -> tuple[HostFault, ...]:
        evidence = self._evidence[name]
        found = set(evidence.report.faults)
        if len(self._list_accusers(name)) >= WITNESSES:
            found.add(HostFault.PORT)
        if evidence.observed_ms < evidence.excused_until_ms:
            found -= {HostFault.LEASE, HostFault.PORT}
        return tuple(each for each in HostFault if each in found) if found else ()

    # ---- witnesses

    def _replace_report(self, witness: str, report: HealthReport) -> None:
        evidence = self._evidence[witness]
        former, evidence.report = evidence.report, report
        for name in (*former.reached, *former.unreached):
            self.record_probe(name, witness, is_reached=None)
        for name in (*report.reached, *report.unreached):
            self.record_probe(name, witness, is_reached=name in report.reached)
        for name in former.unreached:
            if self.find_lone_accuser(name) is None:  # the leader probes no further, so its result would go stale
                self.record_probe(name, LEADER, is_reached=None)

    def record_probe(self, name: str, witness: str, *, is_reached: bool | None) -> None:
        """Record whether a witness has reached the port of a member. None withdraws its last result."""
        if is_reached is None or (witness == LEADER and self.find_lone_accuser(name) is None):
            self._probes.get(name, {}).pop(witness, None)
        elif name in self.namespace.members:
            self._probes.setdefault(name, {})[witness] = is_reached

    def _list_accusers(self, name: str) -> list[str]:
        """Return the independent witnesses that cannot reach a member. Hosts on one remote machine count as one."""
        members = self.namespace.members
        accusers = dict[str, str]()
        for witness, is_reached in self._probes.get(name, {}).items():
            if not is_reached:
                address = LEADER if witness == LEADER else members[witness].host.address
                is_local = _parse_machine(address) == _parse_machine(members[name].host.address)
                accusers.setdefault(address if is_local else _parse_machine(address), witness)
        return list(accusers.values())

    def find_lone_accuser(self, name: str) -> str | None:
        """Return the only host that cannot reach this member, if there is one. The leader is the second witness."""
        hosts = [each for each in self._list_accusers(name) if each != LEADER]
        return hosts[0] if len(hosts) == 1 else None

    # ---- decisions

    def get_fault(self, name: str) -> HostFault | None:
        """Return a member's current fault, if it has lasted long enough for a drain."""
        evidence = self._evidence[name]
        lasted_ms = min(evidence.faulty_ms, evidence.observed_ms - evidence.since_ms)
        return evidence.faults[0] if evidence.faults and lasted_ms >= CONFIRM_PERIODS * self.period_ms else None

    def is_unresponsive(self, name: str) -> bool:
        """Return whether a member is drained, and too slow to be relied on for releasing its slots."""
        fault = self.namespace.get_drain_fault(name)
        return fault is not None and HostFault.LEASE in {fault, *self._evidence[name].recent}

    def decide(self, now_ms: int) -> list[AutoDrain]:
        """Return the drain records to change. Runs at most once per tick, because it may scan all members."""
        if now_ms < self._decide_at_ms or not (self.namespace.drains or self._suspects):
            return []
        self._decide_at_ms = now_ms + self.namespace.settings.tick_ms
        if not self.is_enabled:
            return [evolve(each, count=0) for each in self.namespace.drains.values()]
        faults = self._find_undrained_faults()
        drains = self._list_drains(faults, now_ms)
        # A recovered host must not sit out its backoff while the limits keep a faulty one in service.
        return self._list_readmissions(0 if len(drains) < len(faults) else DOUBLINGS_MAX) + drains

    def _list_readmissions(self, doublings_max: int) -> list[AutoDrain]:
        changes = []
        for name, drain in self.namespace.drains.items():
            periods = self._evidence[name].healthy_ms // self.period_ms if name in self.namespace.members else 0
            if drain.is_active and periods >= RECOVERY_PERIODS << min(drain.count - 1, doublings_max):
                changes.append(evolve(drain, is_active=False))
            elif periods >= RESET_PERIODS:
                changes.append(evolve(drain, count=0))
        return changes

    def _find_undrained_faults(self) -> dict[str, HostFault]:
        namespace, members = self.namespace, self.namespace.members
        return {
            name: fault
            for name in sorted(self._suspects)
            if (fault := self.get_fault(name)) and not namespace.get_drain_fault(name)
            if not members[name].host.leaving
        }

    def _list_drains(self, faults: dict[str, HostFault], now_ms: int) -> list[AutoDrain]:
        namespace, members = self.namespace, self.namespace.members
        drained = list(self.drained)
        changes = []
        for fault in dict.fromkeys(faults.values()):
            healthy = [name for name in members if self._is_free_of(name, fault, now_ms)]
            if 2 * len(healthy) < len(members):
                continue
            wanted = [name for name in faults if faults[name] is fault]
            replaceable = select_drainable(namespace, wanted, set(healthy).difference(drained, faults))
            for name in select_drainable(namespace, [*drained, *replaceable], members)[len(drained) :]:
                drained.append(name)
                earlier = namespace.drains.get(name)
                changes.append(AutoDrain(name, fault, 1 if earlier is None else earlier.count + 1))
        return changes

    def _is_free_of(self, name: str, fault: HostFault, now_ms: int) -> bool:
        if fault is HostFault.LEASE and now_ms < self._resumed_ms + SETTLE_PERIODS * self.period_ms:
            return False  # the leader's stall delayed every lease, but only some hosts have reported that yet
        evidence = self._evidence[name]
        # A host that has fallen silent, or has let its lease lapse, may have the fault too.
        interval_ms = max(self.period_ms, renew_every_ms(self.namespace.policy, self.namespace.settings))
        is_current = now_ms - evidence.renewed_ms < 2 * interval_ms
        return is_current and now_ms >= evidence.settled_ms and evidence.recent.isdisjoint({fault, HostFault.LEASE})
