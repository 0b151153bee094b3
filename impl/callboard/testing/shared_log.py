"""A simulated consensus engine in which all replicas share one in-memory log.

`SharedLog` decides centrally which replica leads and what is committed. Each replica's engine has its own applied index
and view of the leader, both of which may be stale. The simulation exercises the worst behavior that
`callboard.consensus.interface` allows, at rates set by `LogTimes`:

- Concurrent proposals commit in any order. Followers lag behind the leader, sometimes by a lot.
- A leader that dies, freezes or loses its majority is replaced after an election timeout. It may still believe that it
  leads, but its proposals are not acknowledged and its linearizable reads fail.
- A deposed leader's pending commands are committed by its successor, much later, or never.
- The response to a committed proposal may be lost.
- A replica that falls far behind receives a snapshot.

Runs on virtual time are deterministic for a given random generator. Replica callbacks run in the `contextvars` context
that started the engine, so they stop when that simulated process is frozen or killed. Group callbacks run in the
context that created the `SharedLog`.

Example:
    ```python
    log = SharedLog(Random(seed), ["r1", "r2", "r3"], network.reachable)
    engine = log.build_engine("r1", machine)  # a new engine for each restart
    await engine.start()
    ```
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from contextvars import Context, copy_context
from enum import StrEnum
from random import Random
from typing import Any, ClassVar, override

from attrs import define, field, frozen

from callboard.consensus.common import LeadershipFeed, apply_safely
from callboard.consensus.interface import (
    ApplyResult,
    Engine,
    EngineFailed,
    EngineLimits,
    EngineSettings,
    EngineStartError,
    EngineStatus,
    Leadership,
    LeadershipObserver,
    NotApplied,
    NotLeader,
    OutcomeUnknown,
    ProposalError,
    QueueFull,
    ReadFailed,
    StateMachine,
)
from callboard.util.futures import resolve

type Reachable = Callable[[str, str], bool]
"""Whether the first replica can currently reach the second. False if either is frozen."""

type Span = tuple[float, float]
"""Bounds of a uniformly random duration, in milliseconds."""


@frozen
class LogTimes:
    """Latencies and fault rates of a `SharedLog`."""

    commit_ms: Span = (0.5, 4.0)
    """Quorum round-trip time, for commits and linearizable reads."""
    follow_ms: Span = (0.2, 3.0)
    """Delay between a commit and a follower applying it."""
    lag_ms: Span = (50.0, 500.0)
    """Replaces `follow_ms` for `lag_percent` of the leader's messages."""
    lag_percent: float = 1.0
    heartbeat_ms: float = 50.0
    """Interval between checks of which replicas the leader can reach."""
    election_ms: Span = (200.0, 400.0)
    """Election timeout, for followers without a leader and leaders without a majority."""
    check_quorum: bool = True
    """False: a leader without a majority believes that it leads until it hears of its successor."""
    disturbing_percent: float = 50.0
    """Chance that a replica that campaigned while isolated deposes the leader on reconnecting."""
    inherited_percent: float = 50.0
    """Chance that a new leader commits a pending command that could have reached it."""
    late_percent: float = 30.0
    """Chance that an abandoned command still commits after `late_ms`."""
    late_ms: Span = (20.0, 1500.0)
    replies_lost_percent: float = 1.0
    """The share of committed commands that end with `OutcomeUnknown`."""
    snapshot_entries: int = 200
    """Entries between snapshots, and also the number retained for lagging replicas."""


class CoverageGoal(StrEnum):
    """Rare events that cluster tests should cover, counted in `SharedLog.seen`."""

    REPLY_LOST = "a committed command is reported as unknown"
    UNKNOWN = "an outcome is unknown"
    INHERITED = "a leader commits what its predecessor proposed"
    DROPPED = "a leader drops what its predecessor proposed"
    LATE = "a command of unknown outcome commits late"
    DEPOSED = "a deposed leader gets a proposal"
    SNAPSHOT = "a lagging replica gets a snapshot"
    RESTART = "a replica restarts from the snapshot on its disk"


@frozen
class _Snapshot:
    position: int = 0
    state: bytes = b""


@define(eq=False)
class _Entry:
    """A pending or committed command."""

    command: bytes
    proposer: _Engine
    reply: asyncio.Future[ApplyResult | ProposalError]
    spread: bool = False
    """Whether another replica may have stored the command when its leader proposed it."""


@define(eq=False)
class _Replica:
    """A group member's election state and simulated disk."""

    name: str
    engine: _Engine | None = None
    """None while the replica is down."""
    snapshot: _Snapshot = _Snapshot()
    lost_upto: int = 0
    """After disk loss, the index that the replica must apply before it counts toward a majority."""
    campaign_at: float | None = None
    """Time at which the replica stands for election; None while it is in touch with a leader."""
    lost_election: bool = False
    """Whether the replica has lost an election since it last heard from a leader."""
    more_ms: float = 0.0
    """See `SharedLog.slow_down`."""


@frozen(eq=False)
class SimulatedEngine(EngineSettings):
    """Settings for a simulated engine. `make` builds it from a replica ID and a state machine."""

    name: ClassVar[str] = "simulated"
    make: Callable[[str, Any], Engine] = field(kw_only=True)

    @override
    def build(self, replica_id: str, state_machine: StateMachine, **_: Any) -> Engine:
        return self.make(replica_id, state_machine)


class SharedLog:
    """Simulates log replication and elections for one replica group. Requires a running event loop.

    Attributes:
        seen: How often each coverage goal has occurred.
    """

    def __init__(
        self,
        random: Random,
        replica_ids: Sequence[str],
        reachable: Reachable,
        times: LogTimes | None = None,
        limits: EngineLimits | None = None,
    ) -> None:
        self.seen: Counter[CoverageGoal] = Counter()
        self.times = times or LogTimes()
        self.limits = limits or EngineLimits()
        self._random = random
        self._replicas = {name: _Replica(name) for name in replica_ids}
        self._majority = len(self._replicas) // 2 + 1
        self._reachable = reachable
        self._loop = asyncio.get_running_loop()
        self._context = copy_context()
        self._beating = False
        self._term = 0
        self._leader: _Replica | None = None
        self._entries: list[_Entry | None] = []
        """Committed entries from position `_dropped` + 1 on. Each leader begins with an empty one."""
        self._dropped = 0
        self._snapshot = _Snapshot()
        self._uncommitted: dict[_Entry, None] = {}
        """Uncommitted entries of the most recent leader."""

    def build_engine(self, replica_id: str, state_machine: StateMachine) -> Engine:
        """Build an engine. Each replica restart needs a new engine and state machine."""
        return _Engine(self, self._replicas[replica_id], state_machine)

    @property
    def leader(self) -> str | None:
        """The only replica that can currently commit, or None if it crashed or stepped down."""
        return None if self._leader is None else self._leader.name

    @property
    def last(self) -> int:
        """Position of the last committed entry."""
        return self._dropped + len(self._entries)

    # -- faults --------------------------------------------------------------------------------------------------------

    def elect(self, replica_id: str) -> bool:
        """Force a replica's election. Return False if it is down or cannot reach a majority."""
        replica = self._replicas[replica_id]
        if replica.engine is None or not self._has_majority(replica):
            return False
        self._elect(replica)
        return True

    def on_crash(self, replica_id: str) -> None:
        """Record a replica's crash or power loss. Committed entries survive."""
        engine = self._replicas[replica_id].engine
        if engine is not None:
            self.leave(engine)

    def break_engine(self, replica_id: str, reason: str) -> None:
        """Inject a fatal engine error, such as a failed write, which `Engine.wait_failed` then returns."""
        engine = self._replicas[replica_id].engine
        assert engine is not None, f"{replica_id} is not running"
        self._loop.call_soon(engine.fail, EngineFailed(reason), context=engine.context)

    def lose_disk(self, replica_id: str) -> None:
        """Wipe a stopped replica's disk. If a majority is wiped, no leader can be elected."""
        replica = self._replicas[replica_id]
        assert replica.engine is None, f"{replica_id} is still running"
        replica.snapshot, replica.lost_upto = _Snapshot(), self.last

    def slow_down(self, replica_id: str, more_ms: float) -> None:
        """Simulate a slow disk by adding `more_ms` to a replica's commits and messages. Pass 0 to undo."""
        self._replicas[replica_id].more_ms = more_ms

    def compact(self, replica_id: str) -> None:
        """Replace all entries that a running replica has applied by a snapshot of its state."""
        engine = self._replicas[replica_id].engine
        assert engine is not None, f"{replica_id} is not running"
        self._compact(engine, keep_entries=0)

    # -- called by engines -- ------------------------------------------------------------------------------------------

    def join(self, engine: _Engine) -> _Snapshot:
        """Add a starting engine to the group.

        Returns:
            The snapshot on the replica's disk.

        Raises:
            EngineStartError: The replica is already running.
        """
        replica = engine.replica
        if replica.engine is not None:
            raise EngineStartError(
                f"replica {replica.name} is already running: stop it, or call on_crash() if its process died"
            )
        replica.engine = engine
        if replica.snapshot.position:
            self.seen[CoverageGoal.RESTART] += 1
        if not self._beating:
            self._beating = True
            self._loop.call_soon(self._send_heartbeats, context=self._context)
        return replica.snapshot

    def leave(self, engine: _Engine) -> None:
        """Take an engine out of the group. Idempotent."""
        engine.running = False
        replica = engine.replica
        if replica.engine is engine:
            replica.engine, replica.campaign_at, replica.lost_election = None, None, False
            if self._leader is replica:
                self._leader = None

    def replicate(self, entry: _Entry) -> None:
        """Start replicating a proposal. The proposer may have been deposed without knowing it."""
        leader = self._leader
        if leader is not None and entry.proposer is leader.engine:
            entry.spread = any(
                other.engine is not None and self._reachable(leader.name, other.name)
                for other in self._replicas.values()
                if other is not leader
            )
            self._uncommitted[entry] = None
            self._commit_soon(entry, leader.engine)
        else:
            self.seen[CoverageGoal.DEPOSED] += 1
            self._give_up(entry)

    def has_live_leader(self, engine: _Engine) -> bool:
        """Return whether the engine's known leader is current, reachable and backed by a majority."""
        leader = self._leader
        return (
            leader is not None
            and engine.leadership().leader == leader.name
            and self._are_linked(engine.replica, leader)
            and self._has_majority(leader)
        )

    def entry_at(self, position: int) -> _Entry | None:
        """Return a committed entry, or None for a new leader's no-op entry."""
        return self._entries[position - self._dropped - 1]

    def snapshot_for(self, engine: _Engine) -> _Snapshot | None:
        """Return the snapshot if entries that the engine still needs have been compacted."""
        return self._snapshot if engine.applied < self._dropped else None

    def has_applied(self, engine: _Engine) -> None:
        """Record an engine's progress, and take a snapshot if one is due."""
        replica = engine.replica
        if engine.applied - self._snapshot.position >= self.times.snapshot_entries:
            self._compact(engine, keep_entries=self.times.snapshot_entries)
        if self._snapshot.position <= engine.applied:
            replica.snapshot = self._snapshot
        if engine.applied >= replica.lost_upto:
            replica.lost_upto = 0

    def send(self, replica: _Replica) -> None:
        """Send a replica the leader's term and commit index, unless it is unreachable or a message is in flight."""
        leader, engine = self._leader, replica.engine
        if leader is None or engine is None or engine.message_in_flight:
            return
        if replica is leader or self._reachable(leader.name, replica.name):
            engine.message_in_flight = True
            times = self.times
            delay_s = self._draw_s(times.lag_ms if self._roll(times.lag_percent) else times.follow_ms, replica)
            message = leader.name, self._term, self.last
            self._loop.call_later(delay_s, engine.on_message, *message, context=engine.context)

    def reply_time_s(self, replica: _Replica) -> float:
        """Sample a quorum round-trip time for a replica."""
        return self._draw_s(self.times.commit_ms, replica)

    def reply_is_lost(self) -> bool:
        """Decide at random whether to drop a commit response."""
        return self._roll(self.times.replies_lost_percent)

    def peers_of(self, engine: _Engine) -> tuple[str, ...]:
        """Return the peers that an engine is connected to."""
        replica = engine.replica
        if replica.engine is not engine:
            return ()
        return tuple(
            other.name for other in self._replicas.values() if other is not replica and self._are_linked(replica, other)
        )

    # -- randomness and links ------------------------------------------------------------------------------------------

    def _roll(self, percent: float) -> bool:
        return self._random.random() * 100 < percent

    def _draw_s(self, span: Span, replica: _Replica | None = None) -> float:
        more_ms = 0.0 if replica is None else replica.more_ms
        return (self._random.uniform(*span) + more_ms) / 1000

    def _are_linked(self, one: _Replica, other: _Replica) -> bool:
        """Return whether both replicas are running and can reach each other."""
        if one.engine is None or other.engine is None:
            return False
        return one is other or (self._reachable(one.name, other.name) and self._reachable(other.name, one.name))

    def _has_majority(self, replica: _Replica) -> bool:
        if replica.lost_upto:
            return False
        missing = self._majority
        for other in self._replicas.values():
            if not other.lost_upto and self._are_linked(replica, other):
                missing -= 1
                if not missing:
                    return True
        return False

    # -- commits -------------------------------------------------------------------------------------------------------

    def _commit_soon(self, entry: _Entry, leader: _Engine) -> None:
        delay_s = self.reply_time_s(leader.replica)
        self._loop.call_later(delay_s, self._commit, entry, self._term, context=leader.context)

    def _commit(self, entry: _Entry, term: int) -> None:
        """Commit an entry if the leader of `term` still leads, retrying while it lacks a majority."""
        leader = self._leader
        if leader is None or leader.engine is None or term != self._term:
            return  # the leader was deposed, and `_elect` decides what becomes of the entry
        if not self._has_majority(leader):
            context = leader.engine.context
            self._loop.call_later(self.times.heartbeat_ms / 1000, self._commit, entry, term, context=context)
            return
        del self._uncommitted[entry]
        self._entries.append(entry)
        leader.engine.apply_upto(self.last)
        for replica in self._replicas.values():
            if replica is not leader:
                self.send(replica)

    def _give_up(self, entry: _Entry) -> None:
        """Abandon an entry, with a random chance that it still commits later."""
        if self._roll(self.times.late_percent):
            self._loop.call_later(self._draw_s(self.times.late_ms), self._commit_late, entry, context=self._context)

    def _commit_late(self, entry: _Entry) -> None:
        leader = self._leader
        if leader is None or not self._has_majority(leader):
            return
        if entry.spread or self._are_linked(entry.proposer.replica, leader):
            self.seen[CoverageGoal.LATE] += 1
            self._entries.append(entry)
            for replica in self._replicas.values():
                self.send(replica)

    def _compact(self, engine: _Engine, *, keep_entries: int) -> None:
        if engine.applied > self._snapshot.position:
            self._snapshot = engine.take_snapshot()
        dropped = max(self._dropped, self._snapshot.position - keep_entries)
        del self._entries[: dropped - self._dropped]
        self._dropped = dropped

    # -- elections -----------------------------------------------------------------------------------------------------

    def _send_heartbeats(self) -> None:
        """Send heartbeats, and start an election if a replica has timed out."""
        running = [replica for replica in self._replicas.values() if replica.engine is not None]
        if not running or (len(self._replicas) == 1 and self._leader is not None):
            self._beating = False
            return
        self._loop.call_later(self.times.heartbeat_ms / 1000, self._send_heartbeats, context=self._context)
        if self._leader is not None and (successor := self._find_successor(self._leader)):
            self._depose(self._leader)
            self._elect(successor)
        now = self._loop.time()
        for replica in running:
            if self._is_in_contact(replica):
                replica.campaign_at = None
                self._send_updates(replica)
            elif replica.campaign_at is None:
                replica.campaign_at = now + self._draw_s(self.times.election_ms)
        due = [(replica.campaign_at, replica) for replica in running if replica.campaign_at is not None]
        campaign_at, first = min(due, key=lambda each: each[0], default=(now, None))
        if first is not None and campaign_at <= now:
            self._campaign(first)

    def _find_successor(self, replica: _Replica) -> _Replica | None:
        """Return an eligible replica that can lead instead of this one, if this one is ineligible."""
        if replica.engine is None or replica.engine.eligible:
            return None
        eligible = (each for each in self._replicas.values() if each.engine is not None and each.engine.eligible)
        return next((each for each in eligible if self._are_linked(replica, each) and self._has_majority(each)), None)

    def _is_in_contact(self, replica: _Replica) -> bool:
        """Return whether a follower hears from the leader, or the leader from a majority."""
        leader = self._leader
        if leader is None:
            return False
        return self._has_majority(leader) if replica is leader else self._reachable(leader.name, replica.name)

    def _send_updates(self, replica: _Replica) -> None:
        """Bring a replica up to date. If it campaigned while isolated, its higher term may depose the leader."""
        leader, engine = self._leader, replica.engine
        assert leader is not None
        assert engine is not None
        if replica.lost_election and self._are_linked(replica, leader):
            replica.lost_election = False
            if self._roll(self.times.disturbing_percent):
                self._depose(leader)
                return
        known = engine.leadership()
        if engine.applied < self.last or known.leader != leader.name or known.term != self._term:
            self.send(replica)

    def _campaign(self, replica: _Replica) -> None:
        engine = replica.engine
        assert engine is not None
        replica.campaign_at = None
        if self._has_majority(replica):
            self._elect(self._find_successor(replica) or replica)
        elif self.times.check_quorum or not engine.leadership().is_local:
            replica.lost_election = True
            self._depose(replica)

    def _depose(self, replica: _Replica) -> None:
        """Clear a replica's known leader, making it step down if it leads."""
        if replica is self._leader:
            self._leader = None
        if replica.engine is not None:
            self._loop.call_soon(replica.engine.lose_leader, context=replica.engine.context)

    def _elect(self, winner: _Replica) -> None:
        engine = winner.engine
        assert engine is not None
        self._term += 1
        self._leader = winner
        self._entries.append(None)
        self._loop.call_soon(engine.on_elected, self._term, context=engine.context)
        left, self._uncommitted = self._uncommitted, {}
        for entry in left:
            may_be_there = entry.spread or self._are_linked(entry.proposer.replica, winner)
            if may_be_there and self._roll(self.times.inherited_percent):
                self.seen[CoverageGoal.INHERITED] += 1
                self._uncommitted[entry] = None
                self._commit_soon(entry, engine)
            else:
                self.seen[CoverageGoal.DROPPED] += 1
                self._give_up(entry)
        for replica in self._replicas.values():
            replica.campaign_at, replica.lost_election = None, False
            self.send(replica)


class _Engine:
    """An `Engine` for one run of a replica. Callbacks run in the context that started it."""

    def __init__(self, log: SharedLog, replica: _Replica, state_machine: StateMachine) -> None:
        self.replica = replica
        self.running = False
        self.eligible = True
        self.applied = 0
        self.context = Context()
        self.message_in_flight = False
        """Whether the leader has sent this replica a message that has not arrived yet."""
        self._log = log
        self._state_machine = state_machine
        self._started = False
        self._feed = LeadershipFeed()
        self._proposed: dict[_Entry, None] = {}
        self._reads: list[asyncio.Future[int | ReadFailed]] = []
        self._failure: EngineFailed | None = None
        self._has_failed = asyncio.Event()

    # -- the contract --------------------------------------------------------------------------------------------------

    @property
    def replica_id(self) -> str:
        return self.replica.name

    @property
    def limits(self) -> EngineLimits:
        return self._log.limits

    def leadership(self) -> Leadership:
        return self._feed.current

    def observe_leadership(self, observer: LeadershipObserver) -> None:
        self._feed.observe(observer)

    def set_eligible(self, eligible: bool) -> None:
        self.eligible = eligible

    def status(self) -> EngineStatus:
        return EngineStatus(
            engine="shared log",
            replica_id=self.replica_id,
            leadership=self._feed.current,
            applied_index=self.applied,
            commit_index=self.applied,
            durable=True,
            peers_connected=self._log.peers_of(self),
        )

    async def start(self) -> None:
        """Restore the on-disk snapshot. The leader sends any later entries.

        Raises:
            EngineStartError: The engine was already started, or the replica has another running engine.
        """
        if self._started:
            raise EngineStartError("this engine was already started: build a new one")
        snapshot = self._log.join(self)
        self.context = copy_context()
        self._started = self.running = True
        if snapshot.position:
            self._restore(snapshot)

    async def stop(self) -> None:
        """Leave the group. Idempotent."""
        self._end("the engine stopped")

    async def wait_failed(self) -> EngineFailed:
        """Wait for a failure injected by `SharedLog.break_engine`."""
        await self._has_failed.wait()
        assert self._failure is not None
        return self._failure

    async def propose(self, command: bytes, *, timeout_ms: int) -> ApplyResult:
        if not self.running:
            raise NotApplied("the engine is not running")
        if len(command) > self.limits.command_bytes:
            raise NotApplied(f"the command has {len(command)} bytes, the limit is {self.limits.command_bytes}")
        if not self._feed.current.is_local:
            raise NotLeader(self._feed.current.leader)
        if len(self._proposed) >= self.limits.pending_proposals:
            raise QueueFull(f"{len(self._proposed)} proposals are already pending")
        loop = asyncio.get_running_loop()
        entry = _Entry(command, self, loop.create_future())
        error = OutcomeUnknown(f"not committed within {timeout_ms} ms")
        timer = loop.call_later(timeout_ms / 1000, resolve, entry.reply, error)
        self._proposed[entry] = None
        self._log.replicate(entry)
        try:
            outcome = await entry.reply
        finally:
            del self._proposed[entry]
            timer.cancel()
        if isinstance(outcome, OutcomeUnknown):
            self._log.seen[CoverageGoal.UNKNOWN] += 1
        if isinstance(outcome, ProposalError):
            raise outcome
        return outcome

    async def read_barrier(self, *, timeout_ms: int) -> int:
        if not self.running:
            raise ReadFailed("the engine is not running")
        loop = asyncio.get_running_loop()
        read: asyncio.Future[int | ReadFailed] = loop.create_future()
        if not self._reads:
            loop.call_later(self._log.reply_time_s(self.replica), self._confirm, context=self.context)
        self._reads.append(read)
        error = ReadFailed(f"not confirmed within {timeout_ms} ms")
        timer = loop.call_later(timeout_ms / 1000, resolve, read, error)
        try:
            outcome = await read
        finally:
            timer.cancel()
        if isinstance(outcome, ReadFailed):
            raise outcome
        return outcome

    # -- called by SharedLog ---------- --------------------------------------------------------------------------------

    def on_elected(self, term: int) -> None:
        """Become leader, possibly before the whole log has been applied."""
        if self.running:
            self._set_leadership(Leadership(self.replica_id, term, is_local=True))

    def lose_leader(self) -> None:
        """Clear the known leader, stepping down if necessary."""
        if self.running:
            self._set_leadership(Leadership(None, self._feed.current.term, is_local=False))

    def on_message(self, leader: str, term: int, committed: int) -> None:
        """Handle a possibly stale message from the leader of `term`."""
        self.message_in_flight = False
        if not self.running:
            return
        if leader != self.replica_id and term >= self._feed.current.term:
            self._set_leadership(Leadership(leader, term, is_local=False))
        self.apply_upto(committed)
        if self.applied < self._log.last:
            self._log.send(self.replica)

    def apply_upto(self, position: int) -> None:
        """Apply committed entries and complete the local proposals among them."""
        log = self._log
        snapshot = log.snapshot_for(self)
        if snapshot is not None:
            log.seen[CoverageGoal.SNAPSHOT] += 1
            self._restore(snapshot)
        while self.applied < position and self.running:
            self.applied += 1
            entry = log.entry_at(self.applied)
            if entry is None:
                continue
            result = apply_safely(self._state_machine, self.applied, entry.command)
            if entry.proposer is self and not entry.reply.done():
                if log.reply_is_lost():
                    log.seen[CoverageGoal.REPLY_LOST] += 1
                    entry.reply.set_result(OutcomeUnknown("the response was lost"))
                else:
                    entry.reply.set_result(ApplyResult(self.applied, result))
        if self.running:
            log.has_applied(self)

    def take_snapshot(self) -> _Snapshot:
        """Snapshot the locally applied state."""
        return _Snapshot(self.applied, self._state_machine.snapshot())

    def fail(self, failure: EngineFailed) -> None:
        """Stop with a reason, which `wait_failed` returns."""
        if self.running:
            self._failure = failure
            self._has_failed.set()
            self._end(str(failure))

    # -- inside --------------------------------------------------------------------------------------------------------

    def _restore(self, snapshot: _Snapshot) -> None:
        self._state_machine.restore(snapshot.state)
        self.applied = snapshot.position

    def _set_leadership(self, leadership: Leadership) -> None:
        if not leadership.is_local:
            self._fail_all("leadership was lost")
        self._feed.publish(leadership)

    def _fail_all(self, reason: str) -> None:
        for entry in self._proposed:
            resolve(entry.reply, OutcomeUnknown(reason))

    def _confirm(self) -> None:
        self._reads = [read for read in self._reads if not read.done()]
        if not self._reads:
            return
        if self._log.has_live_leader(self):
            self.apply_upto(self._log.last)
            reads, self._reads = self._reads, []
            for read in reads:
                resolve(read, self.applied)
        else:
            retry_s = self._log.times.heartbeat_ms / 1000
            asyncio.get_running_loop().call_later(retry_s, self._confirm, context=self.context)

    def _end(self, reason: str) -> None:
        self._log.leave(self)
        self._fail_all(reason)
        for read in self._reads:
            resolve(read, ReadFailed(reason))
        self._feed.publish(Leadership(None, self._feed.current.term, is_local=False))
