"""Checks the lemmas of the safety proofs (tla/Proofs.md) on the real code, under their TLA+ names.

Two owners need a bug and unlucky timing, but the bug alone usually breaks a lemma. A violation therefore means that the
code has left the proof, even if no client has noticed. Find the cause before you weaken a lemma.

Each function yields the evidence against its lemma. ExclusiveProof has no retained actors, so its lemmas apply to the
rest of a slot. A check may cover only some conjuncts: MessagesAreOld omits proposals, EarlierGrantsAreSpent leaves the
order of tokens to GrantsToOwners, and a version that a host reports is compared only once a slot has moved.
"""

from __future__ import annotations

import textwrap
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Literal, NamedTuple
from unittest.mock import patch

from callboard.core.hosts.host import HostProtocol
from callboard.core.hosts.host_events import HostEffect, HostEvent
from callboard.core.hosts.leader import LeaderProtocol
from callboard.core.hosts.leader_events import LeaderEffect, LeaderEvent, Propose, SendGrants
from callboard.core.state.records import ReplicatedState
from callboard.core.state.slot_records import NOBODY
from callboard.testing.virtual_time import current_process
from harness.faults.samples import ACTOR_TYPE
from harness.simulation.environment.hosts import HostProcess
from harness.simulation.environment.world import CLOCK_STEP_S, World
from tests.properties.cluster.proof_state import Host, Leader, ProofState, SentGrant

NOT_CHECKED = {
    "OneMemberOfEachName": "The log keeps members in a dictionary by name, so it cannot represent a violation.",
    "VersionsAreMoves": "It holds only in RetainedActors, whose one slot moves in every version. See TablesAgree.",
    "AdmittedInTime": "The protocol does not track turns. The simulator checks each admission, as DrainIsGiven.",
    "PromptTurnsEndInside": "The protocol does not track turns. The simulator checks effects, as TurnsInsideGrants.",
}
"""The proofs' other lemmas, each with the reason."""

Check = Callable[..., Iterator[str]]
Subject = Literal["log", "host", "leader"]


class Proof(NamedTuple):
    """A TLA+ module, and the property that its lemmas imply."""

    path: str
    theorem: str


class Lemma(NamedTuple):
    """A check of the log, of one host, or of what one leader believes about one host."""

    proof: Proof
    subject: Subject
    check: Check


EXCLUSIVE = Proof("tla/handoff/ExclusiveProof.tla", "SingleActivation")
RETAINED = Proof("tla/handoff/RetainedProof.tla", "SingleActivation")
LEASES = Proof("tla/leases/LeasesProof.tla", "GoneImpliesLeaseExpired")
LEMMAS: dict[str, Lemma] = {}


def lemma(name: str, proof: Proof, subject: Subject) -> Callable[[Check], Check]:
    """Register the decorated function in `LEMMAS`."""

    def register(check: Check) -> Check:
        LEMMAS[name] = Lemma(proof, subject, check)
        return check

    return register


# The handoff


@lemma("TypeOK", EXCLUSIVE, "log")
def owners_are_listed(state: ProofState) -> Iterator[str]:
    tombstones = state.namespace.tombstones.keys()
    for incarnation in state.members & tombstones:
        yield f"incarnation {incarnation} is both a member and a tombstone"
    for owner in set(state.table.owners) - state.members - {NOBODY}:
        yield f"incarnation {owner} owns a slot, but is not a member"
    for slot, pending in state.grants.pending.items():
        for incarnation in set(pending) - state.members - tombstones:
            yield f"slot {slot} waits for incarnation {incarnation}, which is neither a member nor a tombstone"


@lemma("Bookkeeping", EXCLUSIVE, "log")
def removals_are_final(state: ProofState) -> Iterator[str]:
    for incarnation in state.members & state.removed.keys():
        yield f"incarnation {incarnation} was removed, but is a member again"


@lemma("TablesAgree", EXCLUSIVE, "host")
def tables_describe_one_history(state: ProofState, host: Host) -> Iterator[str]:
    if host.protocol.view is None:
        return
    table = host.protocol.view.tables[ACTOR_TYPE]
    for slot, since in enumerate(state.table.since):
        has_last_move = table.since[slot] == since and table.owners[slot] == state.table.owners[slot]
        if table.since[slot] > since or (host.version >= since and not has_last_move):
            yield f"table {host.version} of {host.name} contradicts the last move of slot {slot}, in table {since}"


@lemma("EndedHoldNothing", EXCLUSIVE, "host")
def ended_hosts_have_no_lease(_state: ProofState, host: Host) -> Iterator[str]:
    if host.has_ended and host.has_lease:
        yield f"{host.name} has deregistered or is declared gone, but has a lease"


@lemma("MessagesAreOld", EXCLUSIVE, "host")
def no_message_is_from_the_future(state: ProofState, host: Host) -> Iterator[str]:
    if host.protocol.epoch > state.epoch:
        yield f"{host.name} has heard of epoch {host.protocol.epoch}, but the newest is {state.epoch}"


@lemma("GrantsToOwners", EXCLUSIVE, "log")
def grants_since_the_last_move_are_the_owners(state: ProofState) -> Iterator[str]:
    for slot, grants in state.granted.items():
        due = SentGrant(state.table.owners[slot], state.table.since[slot], state.grants.fences[slot])
        for grant in grants:
            is_current = grant.to == due.to and grant.since == due.since and grant.fence <= due.fence
            is_older = grant.since < due.since and grant.fence < due.fence
            if not is_current and not is_older:
                yield f"slot {slot} has {grant}, which neither matches nor precedes the log's {due}"


@lemma("EarlierGrantsAreSpent", EXCLUSIVE, "host")
def a_grant_is_unusable_after_the_next(state: ProofState, host: Host) -> Iterator[str]:
    if host.has_ended:
        return
    for slot, grants in state.granted.items():
        later = max((each.since for each in grants if each.to != host.incarnation), default=0)
        if slot in host.live and host.live[slot].since <= later:
            yield f"{host.name} still holds slot {slot}, which is granted to another host"
        for grant in grants:
            if grant.to == host.incarnation and grant.since <= later and not host.is_past(slot, later):
                yield f"{host.name} can still accept slot {slot}, which is granted to another host"


@lemma("ReleasesAreTrue", EXCLUSIVE, "leader")
def released_slots_are_not_held(state: ProofState, leader: Leader, host: Host) -> Iterator[str]:
    for slot in range(state.namespace.slots):
        since = leader.get_since(slot)
        if host.version < since and leader.counts_as_released(host, slot):
            yield f"{leader.name} believes that {host.name} has released slot {slot}, but it has not seen the move"
        if slot in host.live and host.live[slot].since < since and leader.counts_as_released(host, slot):
            yield f"{leader.name} believes that {host.name} has released slot {slot}, but it still holds it"


@lemma("ProposalsAreTrue", EXCLUSIVE, "host")
def confirmed_slots_are_clear(state: ProofState, host: Host) -> Iterator[str]:
    for slot, pending in state.grants.pending.items():
        since = state.table.since[slot]
        if host.incarnation not in pending or (slot, since) not in state.proposed:
            continue
        if host.version < since or any(grant.slot == slot and grant.since < since for grant in host.grants):
            yield f"a leader proposes that slot {slot} is clear, but {host.name} has not released it"


# Retained actors


@lemma("HoldersAreOwners", RETAINED, "host")
def grants_are_from_a_table_that_names_the_holder(state: ProofState, host: Host) -> Iterator[str]:
    for grant in host.grants:
        table = state.tables.get(grant.since)
        if table is None or table.owners[grant.slot] != host.incarnation:
            yield f"{host.name} holds slot {grant.slot} since table {grant.since}, in which it is not the owner"
        if grant.since > host.version:
            yield f"{host.name} holds slot {grant.slot} since table {grant.since}, but has only table {host.version}"


@lemma("ReportsAreTrue", RETAINED, "leader")
def retained_actors_are_reported(_state: ProofState, leader: Leader, host: Host) -> Iterator[str]:
    for grant, actor_ids in host.retained.items():
        if grant.since < leader.get_since(grant.slot) and leader.counts_as_released(host, grant.slot):
            for actor_id in sorted(actor_ids - leader.known[host.incarnation].retained(ACTOR_TYPE, grant.slot)):
                yield f"{leader.name} believes that {host.name} has released actor {actor_id}, but it retains it"


@lemma("OthersAreClear", RETAINED, "host")
def only_owners_and_pending_hosts_can_serve(state: ProofState, host: Host) -> Iterator[str]:
    """This implies ExclusiveProof's lemma of the same name, and PendingCoversGrants."""
    if host.has_ended:
        return
    for grant in host.grants:
        if not state.is_owner_or_pending(host, grant.slot):
            yield f"{host.name} holds slot {grant.slot}, but is neither its owner nor pending"
    for slot, since in enumerate(state.table.since):
        if not host.is_past(slot, since) and not state.is_owner_or_pending(host, slot):
            yield f"{host.name} has not seen that it lost slot {slot}, but is not pending"


@lemma("OwnersAreAlone", RETAINED, "host")
def no_other_host_has_or_can_get_the_same_actor(state: ProofState, host: Host) -> Iterator[str]:
    for other in state.iter_hosts():
        if other.protocol is host.protocol or other.has_ended:
            continue
        for slot in host.live.keys() & other.live.keys():
            yield f"{host.name} and {other.name} both hold slot {slot}"
        for grant, actor_ids in other.retained.items():
            for actor_id in sorted(actor_ids):
                if host.serves(grant.slot, actor_id):
                    yield f"{host.name} may serve actor {actor_id} while {other.name} retains it"
        for grant in host.grants:
            if not other.is_past(grant.slot, grant.since):
                yield f"{host.name} holds slot {grant.slot}, but {other.name} has not seen that it lost it"


# Leases. The simulator's clocks keep to the assumed rates, so only the readings that the code stores are checked.


@lemma("OneLeaderForEachEpoch", LEASES, "leader")
def epochs_are_not_shared(state: ProofState, leader: Leader, _host: Host) -> Iterator[str]:
    if leader.epoch > state.epoch or state.leaders[leader.epoch] is not leader.process:
        yield f"{leader.name} acts in epoch {leader.epoch}, which it has not started"


@lemma("RemovalsAreKnown", LEASES, "leader")
def leaders_know_the_removals(state: ProofState, leader: Leader, host: Host) -> Iterator[str]:
    """In Leases, a leader learns of its own removals as they commit. Here, it does so when it gets the new state."""
    is_from_earlier_epoch = state.removed.get(host.incarnation, leader.epoch) < leader.epoch
    must_know = is_from_earlier_epoch or host.incarnation in leader.protocol.namespace.tombstones
    if must_know and leader.counts_as_member(host):
        yield f"{leader.name} does not know that {host.name} was removed"
    if host.incarnation in state.members and not leader.counts_as_member(host):
        yield f"{leader.name} believes that {host.name} was removed, but it is a member"


@lemma("DeregistrationsAreTrue", LEASES, "leader")
def deregistered_hosts_have_stopped(_state: ProofState, leader: Leader, host: Host) -> Iterator[str]:
    if leader.known[host.incarnation].deregistration and not host.has_stopped:
        yield f"{leader.name} believes that {host.name} has deregistered, but it has not stopped"


@lemma("SendsAreOld", LEASES, "host")
def hosts_remember_when_they_renewed(state: ProofState, host: Host) -> Iterator[str]:
    for number, stored_ms in host.protocol._renewals.sent_ms.items():
        sent = state.renewals[host.incarnation].get(number)
        if sent and stored_ms != sent.clock_ms:
            yield f"{host.name} sent renewal {number} at {sent.clock_ms} ms, but remembers {stored_ms} ms"


@lemma("RepliesAreToRenewals", LEASES, "host")
def leases_count_from_an_answered_renewal(state: ProofState, host: Host) -> Iterator[str]:
    renewals = state.renewals[host.incarnation]
    answered = state.answered[host.incarnation]
    for number in answered - renewals.keys():
        yield f"a leader has answered renewal {number} of {host.name}, which was never sent"
    bases_ms = (renewals[number].clock_ms for number in reversed(renewals) if number in answered)
    if host.has_lease and not any(each == host.protocol._base_ms for each in bases_ms):
        yield f"the lease of {host.name} does not count from when it sent an answered renewal"


@lemma("StampsAreOld", LEASES, "leader")
def leaders_remember_when_they_replied(state: ProofState, leader: Leader, host: Host) -> Iterator[str]:
    _, replied_ms = state.replies.get((leader.epoch, host.incarnation), (0, 0))
    if (early_ms := replied_ms - leader.get_stamp_ms(host)) > 0:
        yield f"{leader.name} would count its wait for {host.name} from {early_ms} ms before its last reply"


@lemma("ConfirmedBeforeTheNextLeader", LEASES, "leader")
def deposed_leaders_answer_no_new_renewal(state: ProofState, leader: Leader, host: Host) -> Iterator[str]:
    number, _ = state.replies.get((leader.epoch, host.incarnation), (0, 0))
    sent = state.renewals[host.incarnation].get(number)
    if sent and leader.epoch in state.ended_s and sent.real_s > state.ended_s[leader.epoch]:
        yield f"{leader.name} has answered a renewal that {host.name} sent after the next epoch began"


@lemma("AnsweredBeforeTheStamp", LEASES, "leader")
def waits_begin_after_leases(state: ProofState, leader: Leader, host: Host) -> Iterator[str]:
    if leader.epoch != state.epoch and leader.counts_as_member(host):  # it can no longer remove the host
        return
    stamp_s = state.world.now_s() - (leader.now_ms - leader.get_stamp_ms(host)) / 1000 / leader.process.clock_rate
    sent = state.find_last_answered(host)
    if sent and sent.real_s > stamp_s + CLOCK_STEP_S:
        yield f"{leader.name} would count its wait for {host.name} from before that host's lease began"


@lemma("GoneForGood", LEASES, "host")
def no_reply_can_revive_a_host(state: ProofState, host: Host) -> Iterator[str]:
    if not host.is_gone or host.has_stopped:
        return
    sent = state.find_last_answered(host)
    if sent and (age_ms := host.now_ms - sent.clock_ms) < host.protocol.settings.lease_ms:
        yield f"{host.name} is declared gone, but a leader has answered the renewal that it sent {age_ms} ms ago"


class LemmaChecker:
    """Checks the lemmas after each commit, and after each event that a leader or host handles."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._state = ProofState(world)

    def on_applied(self, before: ReplicatedState, after: ReplicatedState) -> None:
        """Check a log entry, unless another replica has applied it before."""
        if after.applied_index <= self._world.checker.last:
            return
        self._state.record_commit(after)
        name = self._world.plan.namespace
        if self._covers(name) and before.host_namespaces.get(name) is not after.host_namespaces[name]:
            self._check_log_and_hosts()

    @contextmanager
    def observe_protocols(self) -> Iterator[None]:
        """Check the steps of all leaders and hosts for the duration of the block."""
        handle_in_host = HostProtocol.handle
        handle_in_leader = LeaderProtocol.handle

        def host_step(protocol: HostProtocol, event: HostEvent, now_ms: int) -> list[HostEffect]:
            effects = handle_in_host(protocol, event, now_ms)
            process = current_process()
            if self._covers(protocol.namespace) and protocol.incarnation and isinstance(process, HostProcess):
                self._state.record_host_step(effects, now_ms)
                self._check("host", Host(self._state, process, protocol))
            return effects

        def leader_step(protocol: LeaderProtocol, event: LeaderEvent, now_ms: int) -> list[LeaderEffect]:
            effects = handle_in_leader(protocol, event, now_ms)
            process = current_process()
            if self._covers(protocol.name) and process and not protocol._over:
                self._on_leader_step(Leader(process, protocol, now_ms), effects)
            return effects

        with patch.object(HostProtocol, "handle", host_step), patch.object(LeaderProtocol, "handle", leader_step):
            yield

    def _covers(self, namespace: str) -> bool:
        return namespace == self._world.plan.namespace and bool(self._state.tables)

    def _on_leader_step(self, leader: Leader, effects: list[LeaderEffect]) -> None:
        self._state.record_leader_step(leader, effects)
        for host in self._state.iter_hosts():
            if host.incarnation in leader.known:
                self._check("leader", leader, host)
        if any(isinstance(each, SendGrants | Propose) for each in effects):
            self._check_log_and_hosts()

    def _check_log_and_hosts(self) -> None:
        self._check("log")
        for host in self._state.iter_hosts():
            self._check("host", host)

    def _check(self, subject: Subject, *processes: Leader | Host) -> None:
        for name, each in LEMMAS.items():
            if each.subject == subject and (evidence := next(each.check(self._state, *processes), None)):
                consequence = (
                    f'The guarantee "One owner" depends on this lemma: {each.proof.path} needs it to prove '
                    f"{each.proof.theorem}."
                )
                self._world.report_violation(name, f"{evidence}\n{textwrap.fill(consequence, 80)}")
