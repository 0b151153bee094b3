"""A timed model network that connects the leader and host protocols over the real replicated state.

`ProtocolNetwork` applies effects and gives each process a clock with its own rate. Messages on one connection arrive in
order or are lost; messages on different connections, or from a deposed leader, arrive in any order. A proposal may
commit late, even after its leader was deposed, or never. Every step is checked, and a violation raises
`PropertyViolation`.
"""

from __future__ import annotations

from collections import deque
from random import Random
from typing import Any

from attrs import Factory, define, evolve

from callboard.core.hosts.host import HostProtocol
from callboard.core.hosts.host_events import (
    CancelTurns,
    Connected,
    Disconnected,
    Drained,
    Ended,
    EndReason,
    GoneReceived,
    Granted,
    GrantsReceived,
    HeldGrant,
    HostEffect,
    HostEvent,
    NotAdmitted,
    ReplyReceived,
    ReportTurns,
    Retained,
    SendDeregistration,
    SendHello,
    SendRenewal,
    SendTableRequest,
    StopAdmitting,
    Stopped,
    TableInstalled,
    TableReceived,
    TurnScope,
    TurnsLeft,
    WelcomeReceived,
)
from callboard.core.hosts.leader import LeaderProtocol
from callboard.core.hosts.leader_events import (
    CloseStream,
    DeregistrationReceived,
    HelloReceived,
    LeaderEffect,
    LeaderEvent,
    ProbePort,
    ProposalDone,
    ProposalFailed,
    Propose,
    QuorumCheckFailed,
    QuorumConfirmed,
    RenewalReceived,
    RequestQuorumCheck,
    SendGone,
    SendGrants,
    SendReply,
    SendTable,
    SendWelcome,
    StateChanged,
    StreamEnded,
    TableRequested,
)
from callboard.core.hosts.messages import NO_INCARNATION, Gone, Tick
from callboard.core.state.commands import Command, CreateHostNamespace, Request, StartEpoch
from callboard.core.state.membership import apply
from callboard.core.state.records import CommandResult, ReplicatedState
from callboard.core.state.slot_records import HandoffSettings, HostNamespace, HostRecord
from callboard.core.state.table_view import build_view, make_view
from callboard.core.state.versions import Policy
from harness.checkers.violation import PropertyViolation
from tests.support.log_entries import check_fits
from tests.support.protocol.checks import check_grants
from tests.support.protocol.parts import (
    NAMESPACE,
    RATE_ERROR_PPM,
    SETTINGS,
    SLOT_BITS,
    STEP_MS,
    Clock,
    Entry,
    LeaderEpoch,
    Path,
    Process,
    Slot,
    Turn,
    slots_of,
)


@define(eq=False)
class ProtocolNetwork:
    """Everything there is. `policy` and `settings` are those of its one namespace.

    `random` picks clocks, and the streams that relays move to a new leader immediately. Without it clocks agree, and
    relays move all streams.
    """

    random: Random | None = None
    policy: Policy = Policy.EXCLUSIVE
    settings: HandoffSettings = SETTINGS
    true_ms: int = 0
    state: ReplicatedState = Factory(ReplicatedState)
    leader_epochs: list[LeaderEpoch] = Factory(list)
    processes: list[Process] = Factory(list)
    paths: list[Path] = Factory(list)
    entries: list[Entry] = Factory(list)
    digests: dict[int, bytes] = Factory(dict)
    highest_fence: dict[Slot, int] = Factory(dict)
    stored: dict[tuple[Slot, str], int] = Factory(dict)
    removed: set[int] = Factory(set)
    members: set[int] = Factory(set)
    streams: int = 0
    tokens: int = 0
    grants_seen: int = 0
    rejoins: int = 0
    retentions: int = 0

    def __attrs_post_init__(self) -> None:
        self._apply(StartEpoch("r", "0"))
        result = self._apply(CreateHostNamespace(NAMESPACE, self.policy, SLOT_BITS, self.settings))
        assert result.succeeded, result
        self._open_epoch()

    # ---- the log

    @property
    def namespace(self) -> HostNamespace:
        return self.state.host_namespaces[NAMESPACE]

    @property
    def leader_epoch(self) -> LeaderEpoch:
        """The current one."""
        return self.leader_epochs[-1]

    def _apply(self, command: Command) -> CommandResult:
        self.state, result = apply(self.state, self.state.applied_index + 1, Request(command))
        if NAMESPACE in self.state.host_namespaces:
            namespace = self.namespace
            digest = build_view(namespace).digest
            assert self.digests.setdefault(namespace.version.wire, digest) == digest
            members = {member.incarnation for member in namespace.members.values()}
            self.removed |= self.members - members
            self.members = members
        return result

    def _clock(self) -> Clock:
        if self.random is None:
            return Clock(0, 0)
        return Clock(self.random.randrange(10_000), self.random.choice([-RATE_ERROR_PPM, 0, RATE_ERROR_PPM]))

    def _open_epoch(self) -> None:
        clock = self._clock()
        epoch = self.state.epoch
        protocol = LeaderProtocol(NAMESPACE, epoch, self.namespace, clock.read(self.true_ms))
        self.leader_epochs.append(LeaderEpoch(epoch, clock, protocol))
        del self.leader_epochs[:-3]

    def start_epoch(self, *, follows: bool = False) -> None:
        """Another leader. Relays move some connections over immediately; the others break some time.

        `follows`: the old one goes on following the log.
        """
        old = self.leader_epoch
        self._apply(StartEpoch("r", str(self.state.epoch)))
        old.follows = follows
        if follows:
            old.inbox.append(StateChanged(self.namespace, self.state.epoch))
        self._open_epoch()
        for path in list(self.paths):
            current = path.process.protocol._connection == path.connection and path.hello is not None
            if current and (self.random is None or self.random.random() < 0.7):
                self._move(path)

    def _move(self, path: Path) -> None:
        """A relay attaches a connection to the newest leader, repeating its hello."""
        assert path.hello is not None
        moved = self._path(path.process, path.connection)
        moved.hello = path.hello
        self._send(moved, moved.up, HelloReceived(moved.stream_id, evolve(path.hello, by_relay=True)))

    def commit(self, entry: Entry, *, lost: bool = False) -> None:
        """An entry of the log commits, or never will."""
        self.entries.remove(entry)
        leader_epoch = entry.leader_epoch
        current = leader_epoch.number == self.state.epoch
        if entry.command is None:
            leader_epoch.inbox.append(
                QuorumConfirmed(entry.number) if current and not lost else QuorumCheckFailed(entry.number)
            )
            return
        if lost:
            leader_epoch.inbox.append(ProposalFailed(entry.number))
            return
        result = self.change(entry.command)
        if leader_epoch.follows:
            leader_epoch.inbox.append(ProposalDone(entry.number, result))

    def change(self, command: Command) -> CommandResult:
        """Apply a command, and let the leaders know."""
        result = self._apply(command)
        for each in self.leader_epochs:
            if each.follows:
                each.inbox.append(StateChanged(self.namespace, self.state.epoch))
        return result

    def hear_log(self, leader_epoch: LeaderEpoch) -> None:
        """A leader takes in the oldest event of the log that is on its way to it."""
        self.tell_leader(leader_epoch, leader_epoch.inbox.popleft())

    # ---- processes and connections

    def start(self, name: str, kinds: tuple[str, ...]) -> None:
        """A new process. One of the same name may still run."""
        process = Process(name, kinds, self._clock(), self._protocol(name, kinds))
        self.processes.append(process)
        self.connect(process)

    def _protocol(self, name: str, kinds: tuple[str, ...]) -> HostProtocol:
        self.tokens += 1
        record = HostRecord(name, f"{name}:{self.tokens}", kinds, f"token-{self.tokens}")
        return HostProtocol(NAMESPACE, self.policy, record)

    def connect(self, process: Process, leader_epoch: LeaderEpoch | None = None) -> None:
        """A new session, whatever became of the one before. `epoch`: that a relay still takes for the leader's."""
        if process.crashed or process.stopped or process.paused:
            return
        process.connections += 1
        self._path(process, process.connections, leader_epoch)
        self.tell_host(process, Connected(process.connections))

    def _path(self, process: Process, connection: int, leader_epoch: LeaderEpoch | None = None) -> Path:
        self.streams += 1
        path = Path(self.streams, leader_epoch or self.leader_epoch, process, connection)
        self.paths.append(path)
        return path

    def break_path(self, path: Path) -> None:
        """Both ends will notice, after what is on its way."""
        if path in self.paths and (not path.up or path.up[-1] is not None):
            path.up.append(None)
            path.down.append(None)

    def crash(self, process: Process) -> None:
        process.crashed = True
        process.turns.clear()
        for path in list(self.paths):
            if path.process is process:
                path.up.append(None)

    def deliver_up(self, path: Path) -> None:
        event = path.up.popleft()
        if event is None:
            self.tell_leader(path.leader, StreamEnded(path.stream_id))
            if path in self.paths:
                self.paths.remove(path)
        else:
            self.tell_leader(path.leader, event)

    def deliver_down(self, path: Path) -> None:
        event = path.down.popleft()
        process = path.process
        if process.crashed:
            return
        self.tell_host(process, Disconnected(path.connection) if event is None else event)

    def corrupt_down(self, path: Path) -> None:
        """A table is damaged on its way."""
        event = path.down[0] if path.down else None
        if isinstance(event, TableReceived) and event.delta.changes:
            path.down[0] = evolve(event, delta=evolve(event.delta, changes=event.delta.changes[1:]))

    # ---- time

    def advance(self, duration_ms: int, *, settle: bool = False) -> None:
        """Let true time pass, with ticks for everybody who is due and not paused. `settle`: and everything flows."""
        until_ms = self.true_ms + duration_ms
        while self.true_ms < until_ms:
            self.true_ms = self._next_ms(until_ms)
            if settle:
                self.flow_all()
            for leader_epoch in self.leader_epochs:
                due_ms = leader_epoch.protocol.next_deadline_ms()
                if due_ms is not None and leader_epoch.clock.read(self.true_ms) >= due_ms:
                    self.tell_leader(leader_epoch, Tick())
            for process in self.processes:
                self.tick(process)
            check_grants(self)

    def _next_ms(self, until_ms: int) -> int:
        return min(self.true_ms + STEP_MS, until_ms)

    def tick(self, process: Process) -> None:
        if process.paused or process.crashed:
            return
        due_ms = process.protocol.next_deadline_ms()
        now_ms = process.clock.read(self.true_ms)
        if due_ms is not None and now_ms >= due_ms:
            self.tell_host(process, Tick())
            following = process.protocol.next_deadline_ms()
            if following is not None and following <= now_ms:
                raise PropertyViolation("Convergence", f"host {process.name} wants ticks for ever at {now_ms}")

    def flow_all(self) -> None:
        """Everything that is on its way arrives, everything that may drain drains."""
        for _ in range(200):
            busy = False
            for entry in list(self.entries):
                self.commit(entry)
                busy = True
            for leader_epoch in self.leader_epochs:
                while leader_epoch.inbox:
                    self.hear_log(leader_epoch)
                    busy = True
            for path in list(self.paths):
                while path.up and path in self.paths:
                    self.deliver_up(path)
                    busy = True
                while path.down and not path.process.paused:
                    self.deliver_down(path)
                    busy = True
            for process in self.processes:
                busy = self.drain(process) or busy
            if not busy:
                return
        raise PropertyViolation("Convergence", "protocols keep each other busy for ever")

    # ---- turns

    def admit(
        self, process: Process, kind: str, slot: int, actor_id: str, *, stubborn: bool = False
    ) -> HeldGrant | NotAdmitted | None:
        """A call comes. The protocol says whether it may start a turn. None: the process does nothing at all."""
        now_ms = process.clock.read(self.true_ms)
        if process.crashed or process.paused:
            return None
        grant = process.protocol.admit(kind, slot, now_ms, actor_id)
        if not isinstance(grant, HeldGrant):
            return grant
        view = process.protocol.view
        assert view is not None
        table = view.tables[kind]
        if table.owners[slot] != process.protocol.incarnation or table.since[slot] != grant.since:
            text = f"{process.name} admits to {kind}/{slot} at version {view.version}, which is not its own"
            raise PropertyViolation("TurnsInsideGrants", text)
        process.turns.append(Turn(grant, now_ms, stubborn, actor_id))
        return grant

    def effect(self, process: Process, turn: Turn) -> None:
        """A turn wants to write to the store, which compares fences."""
        now_ms = process.clock.read(self.true_ms)
        if process.crashed or not process.protocol.passes_lease_check(turn.grant, now_ms):
            return
        key = (turn.slot, turn.actor_id)
        if turn.cut_off:
            raise PropertyViolation("TurnsInsideGrants", f"{process.name} writes to {key} under a right that ended")
        if self.policy is Policy.EXCLUSIVE:
            if turn.grant.fence < self.stored.get(key, 0):
                raise PropertyViolation("FenceMonotonic", f"{process.name} is refused at {key} though its gate is open")
            self.stored[key] = turn.grant.fence

    def drain(self, process: Process) -> bool:
        """The runtime reports busy actors, and slots in which nothing runs any more."""
        if process.paused or process.crashed:
            return False
        reports, process.reports = process.reports, []
        for grant in reports:
            actor_ids = {turn.actor_id for turn in process.turns if turn.grant is grant}
            self.tell_host(process, TurnsLeft(grant, tuple(sorted(actor_ids))))
        busy = {turn.slot for turn in process.list_turns(process.draining, retained=False)}
        done = sorted(process.draining - busy)
        process.draining &= busy
        self._drained(process, done)
        return bool(done or reports)

    def _drained(self, process: Process, slots: list[Slot]) -> None:
        for kind, slot in slots:
            self.tell_host(process, Drained(kind, (slot,)))

    # ---- carrying out effects

    def tell_leader(self, leader_epoch: LeaderEpoch, event: LeaderEvent) -> None:
        """The leader takes in an event, and the network carries its effects out."""
        for effect in leader_epoch.protocol.handle(event, leader_epoch.clock.read(self.true_ms)):
            if isinstance(effect, SendReply) and not isinstance(event, QuorumConfirmed):
                text = f"a leader answers a renewal at {type(event).__name__}, without a leadership check"
                raise PropertyViolation("SingleActivation", text)
            self._carry_out_leader(leader_epoch, effect)

    def _carry_out_leader(self, leader_epoch: LeaderEpoch, effect: LeaderEffect) -> None:
        match effect:
            case RequestQuorumCheck(check_id):
                self.entries.append(Entry(leader_epoch, check_id, None))
                return
            case Propose(proposal_id, command):
                check_fits(command)
                self.entries.append(Entry(leader_epoch, proposal_id, command))
                return
            case ProbePort():
                raise AssertionError("no host in this network reports an unreachable peer")
            case _:
                pass
        path = next((each for each in self.paths if each.stream_id == effect.stream_id), None)
        if path is None:
            return
        match effect:
            case SendWelcome(_, welcome):
                self._send(path, path.down, WelcomeReceived(path.connection, welcome))
            case SendTable(_, delta):
                self._send(path, path.down, TableReceived(path.connection, delta))
            case SendReply(_, reply):
                self._send(path, path.down, ReplyReceived(path.connection, reply))
            case SendGrants(_, grants):
                self._send(path, path.down, GrantsReceived(path.connection, grants))
            case SendGone(_, gone):
                self.is_true(gone, leader_epoch.protocol._streams[path.stream_id].host)
                self._send(path, path.down, GoneReceived(path.connection, gone))
            case CloseStream(_, status, text):
                # Walks lose hellos and welcomes, which no stream does. A host that missed the welcome of a later leader
                # may report that leader's table to a deposed one.
                missed_hello = text.endswith(" before the hello")
                missed_welcome = leader_epoch is not self.leader_epoch and " is above the newest, " in text
                if status != "ABORTED" and not missed_hello and not missed_welcome:
                    raise PropertyViolation("Convergence", f"{path.process.name} did nothing wrong: {status}: {text}")
                self.break_path(path)

    def _send(self, path: Path, queue: deque[Any], event: LeaderEvent | HostEvent) -> None:
        """A message gets on its way. `queue`: of the path, up to the leader or down to the host."""
        queue.append(event)

    def is_true(self, gone: Gone, host: HostRecord) -> None:
        """Whichever leader says it to this host, deposed or not: the log has no such member."""
        member = self.namespace.members.get(host.name)
        is_member = member is not None and member.host.process == host.process
        if gone.incarnation in self.members or (gone.incarnation == NO_INCARNATION and is_member):
            raise PropertyViolation("Convergence", f"the leader sends a member GONE: {gone.text}")

    def tell_host(self, process: Process, event: HostEvent) -> None:
        """The host takes in an event, and the network carries its effects out."""
        if process.stopped and not isinstance(event, Tick):
            return
        for effect in process.protocol.handle(event, process.clock.read(self.true_ms)):
            self._carry_out_host(process, effect)

    def _check_table(self, process: Process) -> None:
        """The host has installed a table: it must be newer than the one before, and the committed one."""
        view = process.protocol.view
        assert view is not None
        if view.version < process.version:
            text = f"{process.name} installs {view.version} after {process.version}"
            raise PropertyViolation("TableMonotonic", text)
        actual = make_view(view.version, view.slot_bits, view.hosts, view.tables).digest
        if not actual == view.digest == self.digests[view.version]:
            raise PropertyViolation("TableAgreement", f"{process.name} has another table {view.version}")
        process.version = view.version

    def _carry_out_host(self, process: Process, effect: HostEffect) -> None:
        match effect:
            case SendHello() | SendRenewal() | SendDeregistration() | SendTableRequest():
                self._send_up(process, effect)
            case TableInstalled():
                self._check_table(process)
            case Granted(spans, again) if not again:
                for span in spans:
                    for slot in slots_of(span):
                        self._grant_begins(process, slot, span.fence)
            case Stopped(returns=True):
                self._reborn(process)
            case Stopped():
                process.stopped = True
            case _:
                self._tell_runtime(process, effect)

    def _tell_runtime(self, process: Process, effect: HostEffect) -> None:
        match effect:
            case StopAdmitting(spans):
                process.draining.update(slots_of(*spans))
            case ReportTurns(spans):
                turns = process.list_turns(slots_of(*spans), retained=False)
                process.reports.extend(dict.fromkeys(turn.grant for turn in turns))
            case Retained(grant):
                self.retentions += 1
                process.draining.discard((grant.actor_type, grant.slot))
            case CancelTurns(spans, turns_of=scope):
                for turn in process.list_turns(slots_of(*spans), retained=scope is TurnScope.ALL):
                    self._cancel(process, turn)
            case Ended(spans, reason):
                for turn in process.list_turns(slots_of(*spans), retained=reason is not EndReason.RELEASED):
                    turn.cut_off = True
                process.draining.difference_update(slots_of(*spans))

    def _send_up(
        self, process: Process, effect: SendHello | SendRenewal | SendDeregistration | SendTableRequest
    ) -> None:
        """A host's message takes the newest path of its connection."""
        paths = [each for each in self.paths if each.process is process and each.connection == effect.connection]
        if not paths or None in paths[-1].up:
            return
        path = paths[-1]
        match effect:
            case SendHello(_, hello):
                path.hello = hello
                self._send(path, path.up, HelloReceived(path.stream_id, hello))
            case SendRenewal(_, renewal):
                self._send(path, path.up, RenewalReceived(path.stream_id, renewal))
            case SendDeregistration(_, deregistration):
                self._send(path, path.up, DeregistrationReceived(path.stream_id, deregistration))
            case SendTableRequest(_, request):
                self._send(path, path.up, TableRequested(path.stream_id, request))

    def _reborn(self, process: Process) -> None:
        process.protocol = self._protocol(process.name, process.kinds)
        process.version, process.draining = 0, set()
        self.rejoins += 1
        self.connect(process)

    def _grant_begins(self, process: Process, key: Slot, fence: int) -> None:
        self.grants_seen += 1
        if self.policy is not Policy.EXCLUSIVE:
            return
        if fence <= self.highest_fence.get(key, 0):
            text = f"{process.name} takes {key} under fence {fence}, after {self.highest_fence[key]}"
            raise PropertyViolation("FenceMonotonic", text)
        self.highest_fence[key] = fence

    def _cancel(self, process: Process, turn: Turn) -> None:
        ran_ms = process.clock.read(self.true_ms) - turn.admitted_ms
        if ran_ms <= self.settings.drain_ms:
            raise PropertyViolation("DrainIsGiven", f"a turn of {process.name} is cancelled after {ran_ms} ms")
        if not turn.stubborn:
            process.end_turn(turn)

    def alive(self) -> list[Process]:
        return [each for each in self.processes if not each.crashed and not each.stopped]
