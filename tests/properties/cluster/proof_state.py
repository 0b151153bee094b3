"""The variables of the TLA+ proofs, as read from the real log, leaders and hosts. lemmas.py states the lemmas on them.

The proofs also speak of every message that was ever sent, and of the real time of events. No process keeps those, so
`ProofState` records them. It never influences the run.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from callboard.core.hosts.host import HostPhase, HostProtocol
from callboard.core.hosts.host_events import HeldGrant, HostEffect, SendRenewal
from callboard.core.hosts.leader import LeaderProtocol
from callboard.core.hosts.leader_events import LeaderEffect, Propose, SendGrants, SendReply
from callboard.core.hosts.messages import HeldSpan
from callboard.core.state.commands import ConfirmClear
from callboard.core.state.records import ReplicatedState
from callboard.core.state.slot_records import HostNamespace, SlotGrants, SlotTable
from callboard.testing.virtual_time import Process
from harness.faults.samples import ACTOR_TYPE
from harness.simulation.environment.hosts import HostProcess
from harness.simulation.environment.world import World


class SentGrant(NamedTuple):
    """A grant of one slot to an incarnation."""

    to: int
    since: int
    fence: int


class SentRenewal(NamedTuple):
    """When a renewal was sent, on its host's clock and on the simulator's."""

    clock_ms: int
    real_s: float


class ProofState:
    """The newest committed state of the hosts' namespace, and what has happened so far."""

    # These three exist once `tables` has an entry.
    namespace: HostNamespace
    table: SlotTable
    grants: SlotGrants

    def __init__(self, world: World) -> None:
        self.world = world
        self.epoch = 0
        self.members: set[int] = set()
        self.tables: dict[int, SlotTable] = {}
        """Every committed table, by version."""
        self.removed: dict[int, int] = {}
        """The epoch in which each former member was removed."""
        self.ended_s: dict[int, float] = {}
        """When each earlier epoch was superseded."""
        self.leaders: dict[int, Process] = {}
        """The first replica that acted as the leader of each epoch."""
        self.granted: defaultdict[int, set[SentGrant]] = defaultdict(set)
        """Every grant that a leader has sent, by slot."""
        self.proposed: set[tuple[int, int]] = set()
        """The slot and `since` of every confirmation that a leader has proposed."""
        self.renewals: defaultdict[int, dict[int, SentRenewal]] = defaultdict(dict)
        """Every renewal, by incarnation and number."""
        self.answered: defaultdict[int, set[int]] = defaultdict(set)
        """The numbers of the renewals that any leader has answered, by incarnation."""
        self.replies: dict[tuple[int, int], tuple[int, int]] = {}
        """By epoch and incarnation: the number in the last reply, and the leader's clock (ms) when it sent it."""

    def record_commit(self, state: ReplicatedState) -> None:
        if state.epoch != self.epoch:
            self.ended_s[self.epoch] = self.world.now_s()
            self.epoch = state.epoch
        namespace = state.host_namespaces.get(self.world.plan.namespace)
        if namespace is None or ACTOR_TYPE not in namespace.grants:  # no host has joined, or the policy is `eventual`
            return
        members = {each.incarnation for each in namespace.members.values()}
        self.removed |= dict.fromkeys(self.members - members, state.epoch)
        self.members = members
        self.namespace = namespace
        self.grants = namespace.grants[ACTOR_TYPE]
        self.table = self.tables[namespace.version.wire] = namespace.tables[ACTOR_TYPE]

    def record_host_step(self, effects: Iterable[HostEffect], now_ms: int) -> None:
        for effect in effects:
            if isinstance(effect, SendRenewal):
                renewal = effect.renewal
                self.renewals[renewal.incarnation][renewal.number] = SentRenewal(now_ms, self.world.now_s())

    def record_leader_step(self, leader: Leader, effects: Iterable[LeaderEffect]) -> None:
        self.leaders.setdefault(leader.epoch, leader.process)
        for effect in effects:
            match effect:
                case SendReply(_, reply):
                    self.answered[reply.incarnation].add(reply.number)
                    self.replies[leader.epoch, reply.incarnation] = reply.number, leader.now_ms
                    self._record_grants(reply.incarnation, reply.grants)
                case SendGrants(_, message):
                    self._record_grants(message.incarnation, message.grants)
                case Propose(_, ConfirmClear(_, spans)):
                    for span in spans:
                        self.proposed.update((slot, span.since) for slot in range(span.first, span.first + span.count))

    def _record_grants(self, incarnation: int, spans: Iterable[HeldSpan]) -> None:
        for span in spans:
            for slot in range(span.first, span.first + span.count):
                self.granted[slot].add(SentGrant(incarnation, span.since, span.fence))

    def is_owner_or_pending(self, host: Host, slot: int) -> bool:
        return host.incarnation == self.table.owners[slot] or host.incarnation in self.grants.pending.get(slot, ())

    def find_last_answered(self, host: Host) -> SentRenewal | None:
        return self.renewals[host.incarnation].get(max(self.answered[host.incarnation], default=0))

    def iter_hosts(self) -> Iterator[Host]:
        """Yield the running hosts that have an incarnation. A dead process satisfies every lemma."""
        for process in self.world.living_hosts():
            if process.protocol and process.incarnation:
                yield Host(self, process, process.protocol)


class Host:
    """One incarnation of a host, at one instant."""

    def __init__(self, state: ProofState, process: HostProcess, protocol: HostProtocol) -> None:
        held = protocol._held_grants
        self.name = process.name
        self.protocol = protocol
        self.incarnation = protocol.incarnation
        self.now_ms = process.now_ms()
        self.version = protocol.view.version if protocol.view else 0
        self.has_lease = protocol.lease_remaining_ms(self.now_ms) != 0
        self.has_stopped = protocol.phase is HostPhase.OVER
        self.is_gone = self.incarnation not in state.members and self.incarnation not in state.namespace.tombstones
        self.has_ended = self.has_stopped or self.is_gone
        self.live: dict[int, HeldGrant] = held.live.get(ACTOR_TYPE, {}) if self.has_lease else {}
        """The grants that it has not released, by slot."""
        self.retained: dict[HeldGrant, frozenset[str]] = held.retained if self.has_lease else {}
        """The released grants that are still valid for these actors."""
        self.grants = [*self.live.values(), *self.retained]
        self._tables = state.tables

    def serves(self, slot: int, actor_id: str) -> bool:
        """Return whether one of its grants covers this actor."""
        if slot in self.live and actor_id not in self.protocol._held_grants.without.get((ACTOR_TYPE, slot), ()):
            return True
        return any(grant.slot == slot and actor_id in actor_ids for grant, actor_ids in self.retained.items())

    def is_past(self, slot: int, version: int) -> bool:
        """`IsPast` in RetainedProof: return whether its table rules out all grants from before `version`."""
        return self.version >= version or all(
            table.owners[slot] != self.incarnation
            for each, table in self._tables.items()
            if self.version <= each < version
        )


class Leader:
    """A replica that believes that it leads, at one instant. It may have been deposed."""

    def __init__(self, process: Process, protocol: LeaderProtocol, now_ms: int) -> None:
        self.name = f"leader {process.name}"
        self.process = process
        self.protocol = protocol
        self.epoch = protocol.epoch
        self.now_ms = now_ms
        self.known = protocol._hosts
        """Its records of members and tombstones, by incarnation."""

    def get_since(self, slot: int) -> int:
        return self.protocol.namespace.tables[ACTOR_TYPE].since[slot]

    def get_stamp_ms(self, host: Host) -> int:
        """Return the time on its clock from which it would wait for this host's lease."""
        return max(self.protocol.started_ms, self.known[host.incarnation].answered_ms or 0)

    def counts_as_member(self, host: Host) -> bool:
        return self.protocol._liveness.is_member(host.incarnation)

    def counts_as_released(self, host: Host, slot: int) -> bool:
        return self.known[host.incarnation].has_released(ACTOR_TYPE, slot, self.get_since(slot))
