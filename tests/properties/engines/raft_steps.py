"""A random walk over the embedded engine's cores, which chooses each delivery, tick, election and crash.

Timeouts and pre-votes keep a running group away from most of Raft's hard cases, but safety must not depend on them.
This walk has no event loop. It starts elections at will, and ends each exchange of messages at a random point.
"""

import errno
import itertools
from collections import deque
from functools import partial
from random import Random

from callboard.consensus.interface import EngineFailed, EngineLimits, EngineStartError, NotApplied, ReadFailed
from callboard.consensus.pysyncobj_engine import codec
from callboard.consensus.pysyncobj_engine.core import Core, JoinState
from callboard.consensus.pysyncobj_engine.elections import _PreVote
from callboard.consensus.pysyncobj_engine.journal import JOURNAL_FILE, Journal
from callboard.consensus.pysyncobj_engine.options import CoreSettings
from callboard.consensus.pysyncobj_engine.raft_library import LEADER
from harness.checkers.violation import PropertyViolation
from harness.simulation.environment.disk import SimDisk, SimulatedCrash, no_fault
from harness.simulation.monitors.raft import Checkers, DurableBeforeSend
from tests.properties.engines.history import CheckedMachine, History
from tests.properties.engines.raft_rules import RaftRules

PHASES = 30
IN_A_TERM = codec.Append, codec.Acknowledge, codec.SnapshotChunk, codec.RequestVote, codec.Vote


def walk_raft_steps(seed):
    """Run one walk."""
    walk = StepWalk(Random(seed))
    for _ in range(PHASES):
        walk.run_phase()


class StepWalk:
    """In each phase, some replicas exchange some messages, while those of the others wait or are lost."""

    def __init__(self, random):
        self.random = random
        self.names = [f"r{number}" for number in range(1, random.choice([1, *[3] * 12, *[5] * 3]) + 1)]
        self.settings = CoreSettings(
            fallback_ms=random.choice([2500, 100_000]),
            snapshot_entries=random.choice([4, 1000, 1000]),
            snapshot_bytes=random.choice([200, 1 << 26, 1 << 26, 1 << 26]),
            keep_entries=random.choice([0, 2]),
            batch_bytes=random.choice([40, 40, 100, 10_000]),
            chunk_bytes=random.choice([70, 1000]),
        )
        self.limits = EngineLimits(pending_proposals=random.choice([1, 3, 4096, 4096]))
        self.now_s = 0.0
        self.violations = []
        self.disks = {name: _make_disk() for name in self.names}
        self.cores, self.state_machines, self.joining = {}, {}, {}
        self.links = {pair: deque() for pair in itertools.permutations(self.names, 2)}
        self.sent = {name: {} for name in self.names}
        """The sender and payload of all messages to each replica, by their kind."""
        self.history = History(self.report, snapshot_bytes=32, command_bytes=40)
        self.rules = RaftRules(self.report, self.disks, lambda: self.cores)
        self.invariants, self.durability = Checkers(), DurableBeforeSend()
        faults = [self._crash, self._crash_during_write, self._lack_descriptors, self._compact, self._compact]
        self.faults = [self._reset, *random.sample([*faults, self._lose_disk, self._hand_over], random.randrange(6))]
        self.reads, self.replays = random.choice([0, 0.1, 0.3]), random.choice([0, 0.1, 0.4])
        for name in self.names:
            self._start(name)

    def report(self, name, text):
        """Record a violation. The core would turn an exception into its own failure."""
        self.violations.append(PropertyViolation(name, text))

    def run_phase(self):
        """Inject a fault, perhaps start an election, and let a part of the group work for a while."""
        random, names = self.random, self.names
        if random.random() < 0.5:
            random.choice(self.faults)(random.choice(names))
        group = random.sample(names, random.choice([len(names), *[len(names) // 2 + 1] * 3, max(1, len(names) // 2)]))
        if random.random() < (0.2 if self._list_leaders(group) else 0.9):
            self._campaign(group[0])
        links = [pair for pair in self.links if set(pair) <= set(group) and random.random() < 0.95]
        for pair, messages in self.links.items():
            if pair not in links and random.random() < 0.4:
                messages.clear()
        for _ in range(random.choice([2, 4, 6, 10, 16, 30]) * len(group) // 2):
            self._run_round(group, [pair for pair in links if self.links[pair]])
        for name in self._list_leaders(names) if random.random() < 0.3 else ():  # leaves an uncommitted tail
            self._propose(name, random.choice([0, 1, 3, 8]))
            self._read(name)
            self.step(name, Core.tick)

    def _run_round(self, group, busy_links):
        random = self.random
        if random.random() < self.reads:
            self._read(random.choice(self.names if random.random() < 0.2 else group))
        if random.random() < 0.15 and (leaders := self._list_leaders(group)):
            self._propose(random.choice(leaders), random.choice([1, 1, 3]))
        if random.random() < self.replays and (kinds := self.sent[name := random.choice(group)]):
            # A message can arrive very late, for example over a connection that was since replaced.
            sent = random.choice(list(kinds.values()))
            self._deliver(name, *random.choice(sent[-random.choice([3, 1000]) :]))
        if random.random() < self.replays / 4 and (leaders := self._list_leaders(group)):
            self._rewind(random.choice(leaders))
        if not busy_links:
            self.now_s += self.settings.heartbeat_ms / 1000 + 0.001
            for name in group:
                self.step(name, Core.tick)
            return
        sender, receiver = pair = random.choice(busy_links)
        for _ in range(random.choice([1, 1, 2, 20])):
            if self.links[pair]:
                self._deliver(receiver, sender, self.links[pair].popleft())
        if random.random() < 0.8:  # otherwise further messages share the sync
            self.step(receiver, Core.tick)

    def step(self, name, action, *arguments):
        """Call a replica's core, and check all rules. A replica that crashes restarts."""
        try:
            action(self.cores[name], *arguments)
        except SimulatedCrash:
            self._crash(name)
        except EngineFailed as failure:
            self.report("EngineFailed", f"{name}: {failure}")
        if not self.violations:
            self.invariants.observe(name, self.cores[name].inspect())
            self.rules.check_replica(name)
            self.history.check_state(self.state_machines[name], self.cores[name].applied_index)
        if self.violations:
            raise self.violations[0]

    def _deliver(self, name, sender, payload):
        core, message = self.cores[name], codec.decode(payload)
        is_stale = isinstance(message, IN_A_TERM) and message.term < core._raft.term()
        before = _summarize(core) if is_stale else None
        self.step(name, Core.receive, sender, payload)
        if is_stale and _summarize(core) != before:
            text = f"{name} acts on {type(message).__name__} of term {message.term}, which is over"
            raise PropertyViolation("LeaderCompleteness", text)

    def _list_leaders(self, names):
        return [name for name in names if self.cores[name]._raft.role() == LEADER]

    def _start(self, name):
        self.state_machines[name] = CheckedMachine(self.history, name)
        self.invariants.on_started(name)
        try:
            self.cores[name] = Core(
                name,
                tuple(each for each in self.names if each != name),
                disk=self.disks[name],
                state_machine=self.state_machines[name],
                send=partial(self._send, name),
                clock=lambda: self.now_s,
                generator=self.random,
                settings=self.settings,
                limits=self.limits,
                congested=lambda _peer: self.random.random() < 0.1,
                joining=self.joining.get(name),
            )
        except EngineStartError as error:
            raise PropertyViolation("DurableMembership", f"{name} does not start after a crash: {error}") from None
        for peer in self.cores[name]._raft.nodes:
            self.cores[name].on_connected(peer)

    def _send(self, sender, receiver, payload):
        message = codec.decode(payload)
        try:
            self.durability.observe(sender, receiver, message, self.disks[sender].read_durable(JOURNAL_FILE))
        except PropertyViolation as violation:
            self.violations.append(violation)
        self.rules.check_message(sender, receiver, message)
        if len(self.links[sender, receiver]) > 12:  # a congested link drops messages
            return False
        self.links[sender, receiver].append(payload)
        self.sent[receiver].setdefault(type(message), []).append((sender, payload))
        return True

    # -- clients -------------------------------------------------------------------------------------------------------

    def _propose(self, name, count):
        core = self.cores[name]
        for _ in range(count):
            command = self.history.make_command()
            proposal = core.propose(command, partial(self.history.check_outcome, name, command))
            if self.random.random() < 0.05:  # its caller times out
                if self.random.random() < 0.5:
                    self.step(name, Core.tick)
                if core.withdraw(proposal):
                    self.history.check_outcome(name, command, NotApplied("it was withdrawn"))

    def _read(self, name):
        core, state_machine = self.cores[name], self.state_machines[name]
        length, ends = len(self.history.log), self.rules.begin_read()

        def check(index):
            if not isinstance(index, ReadFailed):
                self.history.check_read(state_machine, length, index)
                self.rules.check_read(name, core, ends, index)

        core.read_barrier(check)

    # -- faults --------------------------------------------------------------------------------------------------------

    def _campaign(self, name):
        """Start an election as if a pre-vote had been won long ago."""
        raft = self.cores[name]._raft
        raft._pre_vote = _PreVote(raft.term() + 1, won=True)
        raft.campaign_now()
        self.step(name, Core.tick)

    def _rewind(self, leader):
        """Resend from an earlier position, as after a late rejection. That may take a snapshot."""
        raft, journal = self.cores[leader]._raft, self.cores[leader].journal
        for node in raft.nodes.values():
            raft.set_next_index(node, self.random.choice([2, self.random.randint(2, journal.last_index + 1)]))
            raft.restart_transmission(node)
        self.step(leader, Core.tick)

    def _hand_over(self, name):
        self.cores[name].set_eligible(not self.cores[name]._raft.eligible)

    def _reset(self, name):
        for peer in self.cores[name]._raft.nodes:
            for one, other in ((name, peer), (peer, name)):
                self.step(one, Core.on_disconnected, other)
                self.step(one, Core.on_connected, other)
                self.links[one, other].clear()

    def _crash(self, name):
        self.cores[name].close()  # only answers its callers
        self.disks[name].fault = no_fault
        self.disks[name].revive(power_lost=self.random.random() < 0.7, choice=self.random)
        self._start(name)

    def _crash_during_write(self, name):
        self.disks[name].crash_after(self.random.randrange(14))

    def _lack_descriptors(self, name):
        def fault(operation, _file):
            return errno.EMFILE if operation == "create" and self.random.random() < 0.4 else None

        self.disks[name].fault = fault

    def _compact(self, _name):
        for core in self.cores.values():
            core.compact_now()

    def _lose_disk(self, name):
        """Replace a replica's disk as `callboard replica replace` does."""
        survivors = list(self.cores[name]._raft.nodes)
        if self.joining or not survivors:
            return
        self.joining[name] = JoinState(self.cores[survivors[0]].commit_index, partial(self._end_joining, name))
        for survivor in survivors:
            self.step(survivor, Core.forget_peers)
        for messages in (*self.links.values(), *self.sent.values()):
            messages.clear()
        self.rules.on_disk_lost(name)
        self.disks[name] = _make_disk()
        self._start(name)

    def _end_joining(self, name):
        del self.joining[name]
        if Journal.read(self.disks[name], "").getVotedForNodeId() is None:
            self.report("ElectionSafety", f"the new {name} may vote in a term in which the old one may have voted")


def _summarize(core):
    raft = core._raft
    matched = [raft.match_index(node) for node in raft.nodes.values() if raft.role() == LEADER]
    return core.inspect(), matched, raft._SyncObj__votesCount


def _make_disk():
    disk = SimDisk()
    Journal.create(disk, "").close()
    return disk
