"""Adds a pre-vote and a transfer of leadership to PySyncObj's elections. Neither changes who can win a vote.

Without the pre-vote, a replica that returns from a partition disrupts the leader (V10 in DEFECTS.md).

A leader cannot tell whether only its own links are slow. So it keeps leading after TimeoutNow, and the follower
campaigns only if a majority answers its ping quickly.
"""

import random
from collections.abc import Callable

from attrs import define, field

from callboard.consensus.interface import EngineFailed
from callboard.consensus.pysyncobj_engine import codec
from callboard.consensus.pysyncobj_engine.journal import Journal
from callboard.consensus.pysyncobj_engine.options import CoreSettings
from callboard.consensus.pysyncobj_engine.raft_library import (
    CANDIDATE,
    FOLLOWER,
    LEADER,
    LibraryRaft,
    RaftCallbacks,
    ReplicaNode,
)
from callboard.consensus.pysyncobj_engine.snapshots import SnapshotSender


@define
class _PreVote:
    """A pre-vote round in progress (V10)."""

    term: int
    granted: set[str] = field(factory=set)
    won: bool = False


@define
class _Takeover:
    """A leader's request to take over, which this replica accepts if a majority answers its ping by `deadline`."""

    term: int
    ping: int
    deadline: float
    answered: set[str] = field(factory=set)


class ElectingRaft(LibraryRaft):
    """Decides when a replica campaigns. Synchronous: its caller owns time, network and disk."""

    def __init__(
        self,
        replica_id: str,
        peer_ids: tuple[str, ...],
        *,
        core: RaftCallbacks,
        journal: Journal,
        sender: SnapshotSender,
        settings: CoreSettings,
        generator: random.Random,
        clock: Callable[[], float],
        joining: bool,
    ) -> None:
        self.joining = joining
        self.eligible = True
        self._ineligible_peers: set[str] = set()
        self._announced = True
        self._announce_at = float("inf")
        self._abstaining_since: float | None = None
        self._asked_at = dict.fromkeys(peer_ids, float("-inf"))
        """When this replica last asked each peer to take over."""
        self._takeover: _Takeover | None = None
        self._takeover_s = settings.election_min_ms / 2 / 1000
        """The longest round trip to a majority with which a follower takes over."""
        self._voters: set[str] = set()
        self._pre_vote: _PreVote | None = None
        self._leader_heard = float("-inf")
        self._campaigns = 0
        """The number of campaigns since this replica last knew a leader."""
        self._ticked_at = clock()
        self._stall_forgiven = False
        super().__init__(
            replica_id,
            peer_ids,
            core=core,
            journal=journal,
            sender=sender,
            settings=settings,
            generator=generator,
            clock=clock,
        )
        # Pre-vote makes an early campaign harmless, and at startup there is often no leader.
        self._campaign_soon()

    # ------------------------------------------------------------------ inputs

    def tick(self) -> None:
        """Run elections, commit and apply entries, and send messages that are due."""
        self._announce_eligibility()
        self._transfer_leadership()
        self._compensate_for_stall()
        self._take_over()
        self._guard_campaign()
        was_leader = self.role() == LEADER
        term = self.term()
        self.doTick(0)
        if self.leader_id() is not None:
            self._campaigns = 0
        elif self.term() > term:
            self._schedule_revote()
        if was_leader and self.role() != LEADER:
            # The library keeps its election deadline from before the term, and would campaign immediately.
            self._postpone_election()
        self._ticked_at = self._clock()

    def _compensate_for_stall(self) -> None:
        """After a local stall, such as a slow sync, allow two more heartbeats before timing out peers.

        Their messages may be queued in the sockets. Without this one-time grace, a slow sync would cause an election.
        """
        now = self._clock()
        heartbeat_s = self._settings.heartbeat_ms / 1000
        if now - self._ticked_at <= heartbeat_s or self._stall_forgiven:
            return
        self._stall_forgiven = True
        if self.role() == LEADER:
            self.advance_last_contact(now - self._settings.fallback_ms / 1000 + 2 * heartbeat_s)
        elif self.leader_id() is not None:
            self.set_election_deadline(max(self.election_deadline(), now + 2 * heartbeat_s))

    def campaign_now(self) -> None:
        """Let the election timeout expire."""
        self.set_election_deadline(float("-inf"))

    def forget_peers(self) -> None:
        """Become a follower and discard the peers' acknowledgements and votes, as a restart would."""
        self.become_follower()
        self._pre_vote = None
        self._voters.clear()
        self._campaign_soon()

    def end_joining(self) -> None:
        """Become a full member. Voting starts next term, because the predecessor may have voted in this one."""
        self.joining = False
        self.set_term(self.term(), self.selfNode.id)

    def on_link_up(self, peer_id: str) -> None:
        """Handle a new link, and tell the peer soon if this replica is ineligible."""
        self.on_node_connected(self.nodes[peer_id])
        if not self._announced:
            self._announce_at = self._clock()

    def on_link_down(self, peer_id: str) -> None:
        """Handle a broken link. If the peer was the leader, campaign soon."""
        self.on_node_disconnected(self.nodes[peer_id])
        self._ineligible_peers.discard(peer_id)
        if self.leader_id() == peer_id and self.role() == FOLLOWER:
            self._leader_heard = float("-inf")
            self._campaign_soon()

    def _on_election_message(self, node: ReplicaNode, message: codec.Message) -> None:
        match message:
            case codec.RequestVote():
                self._on_request_vote(node, message)
            case codec.Vote():
                self._on_vote(node, message)
            case codec.RequestPreVote():
                self._on_request_pre_vote(node, message)
            case codec.PreVote():
                self._on_pre_vote(node, message)
            case _:
                self._on_transfer_message(node, message)

    def _on_transfer_message(self, node: ReplicaNode, message: codec.Message) -> None:
        match message:
            case codec.Eligibility(eligible=True):
                self._ineligible_peers.discard(node.id)
            case codec.Eligibility():
                self._ineligible_peers.add(node.id)
            case codec.TimeoutNow():
                self._on_timeout_now(node, message)
            case codec.Ping():
                self._core.transmit(node.id, codec.Pong(message.number), durable_first=True)
            case codec.Pong():
                self._on_pong(node, message)
            case _:
                raise AssertionError(f"{type(message).__name__} is not for the library")

    def _on_leader_contact(self, node: ReplicaNode, term: int) -> None:
        if self.role() == LEADER and term == self.term():
            raise EngineFailed(f"two leaders in term {term}: this replica and {node.id}")
        self._leader_heard = self._clock()
        self._abstaining_since = None
        self._stall_forgiven = False
        self._pre_vote = None

    # ------------------------------------------------------------------ leadership transfer

    def _announce_eligibility(self) -> None:
        """Announce eligibility changes, and repeat them because messages can be lost."""
        eligible, now = self.eligible and not self.joining, self._clock()
        if eligible != self._announced or now >= self._announce_at:
            self._announced, self._announce_at = eligible, now + self._settings.election_min_ms / 1000
            for peer_id in self.connected_ids():
                self._core.transmit(peer_id, codec.Eligibility(eligible), durable_first=False)

    def _list_eligible_peers(self) -> list[ReplicaNode]:
        return [self.nodes[each] for each in self.connected_ids() if each not in self._ineligible_peers]

    def _measure_since_request_s(self) -> float:
        return self._clock() - max(self._asked_at.values(), default=float("-inf"))

    def is_awaiting_successor(self) -> bool:
        """Return whether to hold back new entries, which would make the successor's log too short to win the vote."""
        return not self.eligible and self._measure_since_request_s() < self._settings.heartbeat_ms / 1000

    def _transfer_leadership(self) -> None:
        """As an ineligible leader, ask the eligible followers that have been sent the whole log to take over, in turn.

        See section 3.10 of Ongaro's dissertation. Only election timers change: the successor still has to win the vote.
        The follower decides, because a leader cannot tell whether only its own links are slow, or all of them.
        """
        if self.eligible or self.role() != LEADER or self._measure_since_request_s() < self._takeover_s:
            return
        candidates = [
            node
            for node in self._list_eligible_peers()
            if self.match_index(node) > 0 and self.next_index(node) > self._journal.last_index
        ]
        if not candidates:
            return
        successor = min(candidates, key=lambda node: (self._asked_at[node.id], -self.match_index(node)))
        self._asked_at[successor.id] = self._clock()
        self._core.transmit(successor.id, codec.TimeoutNow(self.term()), durable_first=False)

    def _on_timeout_now(self, node: ReplicaNode, message: codec.TimeoutNow) -> None:
        if message.term != self.term() or self.leader_id() != node.id:
            return
        ping = self._generator.randrange(codec.LARGEST)  # a counter would match pongs meant for an earlier process
        self._takeover = _Takeover(message.term, ping, self._clock() + self._takeover_s)
        for peer_id in self.connected_ids():
            self._core.transmit(peer_id, codec.Ping(ping), durable_first=False)

    def _on_pong(self, node: ReplicaNode, message: codec.Pong) -> None:
        if self._takeover is not None and self._takeover.ping == message.number:
            self._takeover.answered.add(node.id)

    def _take_over(self) -> None:
        """Campaign if a majority has answered in time. Otherwise the election would be slow and gain nothing."""
        takeover = self._takeover
        if takeover is None or 2 * (len(takeover.answered) + 1) <= len(self.nodes) + 1:
            return
        self._takeover = None
        is_wanted = self.eligible and takeover.term == self.term() and self.leader_id() in self._ineligible_peers
        if is_wanted and self._clock() <= takeover.deadline:
            self.forget_leader()
            self._leader_heard = float("-inf")
            # No pre-vote: the other followers still hear from the leader, and would deny it.
            self._pre_vote = _PreVote(self.term() + 1, won=True)
            self.campaign_now()

    def _abstain(self) -> bool:
        """Return whether to leave this election to eligible peers. They get one timeout: their logs may be stale."""
        if self._abstaining_since is None:
            self._abstaining_since = self._clock()
        waited_ms = 1000 * (self._clock() - self._abstaining_since)
        return not self.eligible and waited_ms < self._settings.election_max_ms and bool(self._list_eligible_peers())

    # ------------------------------------------------------------------ elections

    # @spec: tla/membership/RaftMembership.tla::GrantVote, RejectVote
    def _on_request_vote(self, node: ReplicaNode, message: codec.RequestVote) -> None:
        if self.joining:
            return  # a replacement does not know how its predecessor voted (see replace.py)
        if message.term > self.term() and self.leader_id() in self._ineligible_peers:
            # Step in soon if the successor's log is too short. Granting the vote resets this deadline.
            self._leader_heard = float("-inf")
            self._campaign_soon()
        self.deliver(
            node,
            type="request_vote",
            term=message.term,
            last_log_index=message.last_index,
            last_log_term=message.last_term,
        )

    # @spec: tla/membership/RaftMembership.tla::BecomeLeader
    def _on_vote(self, node: ReplicaNode, message: codec.Vote) -> None:
        if self.role() != CANDIDATE or message.term != self.term() or node.id in self._voters:
            return
        self._voters.add(node.id)
        self.deliver(node, type="response_vote", term=message.term)

    # @spec: tla/membership/RaftMembership.tla::Timeout
    def _guard_campaign(self) -> None:
        """Run a pre-vote when the election timeout expires, before the library increments the term (V10)."""
        now = self._clock()
        if self.role() == LEADER or self.election_deadline() >= now:
            return
        if self.joining:
            self._postpone_election()
            return
        if not self.nodes or (self._pre_vote is not None and self._pre_vote.won):
            self._pre_vote = None
            self._voters.clear()
            return  # the library campaigns in this tick
        self.set_election_deadline(float("inf"))
        self._campaign_soon()
        self.forget_leader()
        if self._abstain():
            return
        self._pre_vote = _PreVote(self.term() + 1)
        ask = codec.RequestPreVote(self._pre_vote.term, self._journal.last_index, self._journal.last_term)
        for peer_id in self.connected_ids():
            self._core.transmit(peer_id, ask, durable_first=False)

    def _on_request_pre_vote(self, node: ReplicaNode, message: codec.RequestPreVote) -> None:
        quiet_s = self._clock() - self._leader_heard
        granted = (
            not self.joining
            and self.role() != LEADER
            and message.term > self.term()
            and quiet_s >= self._settings.election_min_ms / 1000
            and (message.last_term, message.last_index) >= (self._journal.last_term, self._journal.last_index)
        )
        reply = codec.PreVote(message.term, self.term(), granted)
        # The reply contains the term, which must be durable first.
        self._core.transmit(node.id, reply, durable_first=True)

    def _on_pre_vote(self, node: ReplicaNode, message: codec.PreVote) -> None:
        if message.term > self.term() and self.role() != LEADER:
            self._adopt_term(message.term)  # a stale term cannot win votes
        question = self._pre_vote
        if question is None or not message.granted or message.asked != question.term or self.role() == LEADER:
            return
        question.granted.add(node.id)
        if 2 * (len(question.granted) + 1) > len(self.nodes) + 1 and question.term == self.term() + 1:
            question.won = True
            self.campaign_now()

    def _adopt_term(self, term: int) -> None:
        """Become a follower in a newer term without voting, which is always safe."""
        self.set_term(term, None)
        self.become_follower()
        self._pre_vote = None

    def _postpone_election(self) -> None:
        self.set_election_deadline(self._clock() + self.election_timeout())

    def _schedule_revote(self) -> None:
        """Retry a split vote within a few heartbeats: hosts' leases do not last for a second election timeout.

        The wait doubles with each campaign, up to the election timeout, in case the votes are merely slow.
        """
        wait_s = self._generator.uniform(0.5, 2) * 2 ** min(self._campaigns, 8) * self._settings.heartbeat_ms / 1000
        self._campaigns += 1
        self.set_election_deadline(min(self.election_deadline(), self._clock() + wait_s))

    def _campaign_soon(self) -> None:
        """Schedule a pre-vote within a few heartbeats, unless one is due sooner."""
        wait_s = self._generator.uniform(0.5, 3) * self._settings.heartbeat_ms / 1000
        self.set_election_deadline(min(self.election_deadline(), self._clock() + wait_s))

    def on_elected(self) -> None:
        """Forget the requests to take over, and the abstention, of earlier terms."""
        self._abstaining_since = None
        self._asked_at = dict.fromkeys(self._asked_at, float("-inf"))
