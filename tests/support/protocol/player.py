"""Runs transcript commands against the host and leader protocols and records their messages.

Leader, hosts and replicated state are the real ones. Messages arrive instantly and in order, clocks agree, and times
are the defaults of a new namespace. Each line of the output begins with the time in milliseconds.

    given a,b cart              these hosts started three seconds ago and are serving
    start a cart,user           host a starts with these actor types; an earlier process named a keeps running
    turn a cart/3 ada           a call begins a turn of actor ada in slot 3; `end a ada` ends it
    leave a | drain a           host a stops gracefully | an operator drains it
    kill a                      the process dies
    freeze a | thaw a           the process pauses | resumes
    cut a | connect a           its network fails | it opens a new stream
    elect                       another replica becomes the leader, and open streams are relayed to it
    wait 500                    500 milliseconds pass
"""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

from callboard.core.hosts.host_events import (
    Drained,
    Ended,
    EndReason,
    GoneReceived,
    Granted,
    GrantsReceived,
    HeldGrant,
    HostEffect,
    HostEvent,
    LeaveRequested,
    ReplyReceived,
    StopAdmitting,
    Stopped,
    TableReceived,
    WelcomeReceived,
)
from callboard.core.hosts.leader_events import (
    DeregistrationReceived,
    HelloReceived,
    LeaderEvent,
    RenewalReceived,
    TableRequested,
)
from callboard.core.hosts.messages import HeldSpan, Hello, Renewal, RenewalReply, SlotRun
from callboard.core.hosts.slot_index import merge_slot_runs
from callboard.core.state.commands import Command, CommitHostBatch, StartEpoch
from callboard.core.state.records import CommandResult
from callboard.core.state.slot_records import HandoffSettings, HostMark, HostNamespace
from callboard.core.state.versions import Version
from tests.support.protocol.network import ProtocolNetwork
from tests.support.protocol.parts import NAMESPACE, Path, Process, Slot, Turn, slots_of


class ProtocolPlayer(ProtocolNetwork):
    """Plays transcript commands in one namespace with the `exclusive` policy."""

    def __init__(self) -> None:
        self.output: list[str] = []
        self._routine = 0
        super().__init__(settings=HandoffSettings())
        self.output = []

    # -- commands

    def play(self, line: str) -> None:
        word, *arguments = line.split()
        command: Callable[..., None] = getattr(self, "do_" + word)
        command(*arguments)
        self.deliver_all()
        if self._routine:
            self._write(f"(renewals answered without news: {self._routine})")
            self._routine = 0

    def do_start(self, name: str, types: str) -> None:
        self.start(name, tuple(sorted(types.split(","))))

    def do_given(self, names: str, types: str) -> None:
        for name in names.split(","):
            self.do_start(name, types)
        self.do_wait("3000")
        self.output, self._routine = [], 0
        self._write(f"table {self.namespace.version.counter}: {self._owners()}")

    def do_turn(self, label: str, place: str, actor_id: str) -> None:
        kind, _, slot = place.partition("/")
        grant = self.admit(self._process(label), kind, int(slot), actor_id)
        if isinstance(grant, HeldGrant):
            self._write(f"{label} begins a turn of {actor_id} under fence {_fence(grant.fence)}")
        elif grant is not None:
            self._write(f"{label} begins no turn of {actor_id}: {grant.value}")

    def do_end(self, label: str, actor_id: str) -> None:
        process = self._process(label)
        turn = next(each for each in process.turns if each.actor_id == actor_id)
        passes = process.protocol.passes_lease_check(turn.grant, self.true_ms)
        self._write(f"{label} ends the turn of {actor_id}, which {'may' if passes else 'may not'} answer")
        process.end_turn(turn)

    def do_leave(self, label: str) -> None:
        self.dispatch_to_host(self._process(label), LeaveRequested("the application stops"))

    def do_drain(self, name: str) -> None:
        self.change(CommitHostBatch(self.state.epoch, NAMESPACE, marks=(HostMark(name, draining=True),)))

    def do_kill(self, label: str) -> None:
        self.crash(self._process(label))

    def do_freeze(self, label: str) -> None:
        self._process(label).paused = True

    def do_thaw(self, label: str) -> None:
        process = self._process(label)
        process.paused = False
        self.tick(process)
        for path in self.paths:
            while path.process is process and path.down:
                self.deliver_to_host(path)

    def do_cut(self, label: str) -> None:
        process = self._process(label)
        self.break_path(next(each for each in reversed(self.paths) if each.process is process))

    def do_connect(self, label: str) -> None:
        self.connect(self._process(label))

    def do_elect(self) -> None:
        self.start_epoch(follows=True)

    def do_wait(self, milliseconds: str) -> None:
        self.advance(int(milliseconds), settle=True)

    # -- messages arrive immediately, and time passes from one deadline to the next

    def _next_ms(self, until_ms: int) -> int:
        self.deliver_all()
        due = [each.protocol.next_deadline_ms() for each in self.leader_epochs]
        due += [each.protocol.next_deadline_ms() for each in self.processes if not each.crashed and not each.paused]
        return max(self.true_ms, min(until_ms, *(each for each in due if each is not None)))

    def _drained(self, process: Process, slots: list[Slot]) -> None:
        for run in merge_slot_runs(slots):
            self.dispatch_to_host(process, Drained(run.actor_type, tuple(range(run.first, run.first + run.count))))

    # -- output

    def _apply(self, command: Command) -> CommandResult:
        before = self.state.host_namespaces.get(NAMESPACE)
        result = super()._apply(command)
        if isinstance(command, StartEpoch):
            self._write(f"another replica leads, in epoch {self.state.epoch}")
        elif before is not None:
            self._write("log: " + "; ".join(self._changes(before) or [type(command).__name__]))
        return result

    def _changes(self, before: HostNamespace) -> list[str]:
        after = self.namespace
        old = {each.incarnation: each for each in before.members.values()}
        new = {each.incarnation: each for each in after.members.values()}
        done = [f"{new[each].name} joins as incarnation {each}" for each in new if each not in old]
        done += [f"incarnation {each} of {old[each].name} is removed" for each in old if each not in new]
        if after.version != before.version:
            done.append(f"table {after.version.counter}: {self._owners()}")
        waiting, waited = _pending(after), _pending(before)
        if waiting and waiting != waited:
            done.append("waiting for earlier owners: " + _slots(waiting))
        elif waited and not waiting:
            done.append("no slot waits for an earlier owner")
        forgotten = sorted(before.tombstones.keys() - after.tombstones)
        return done + [f"the tombstone of incarnation {each} is removed" for each in forgotten]

    def _owners(self) -> str:
        names = {each.incarnation: each.name for each in self.namespace.members.values()}
        found = []
        for kind, table in self.namespace.tables.items():
            for owner in dict.fromkeys(table.owners):
                slots = [(kind, slot) for slot, each in enumerate(table.owners) if each == owner]
                found.append(f"{_slots(slots)} of {names.get(owner, 'nobody')}")
        return ", ".join(found)

    def _send(self, path: Path, queue: deque[Any], event: LeaderEvent | HostEvent) -> None:
        if queue is path.down and path.connection != path.process.connections:
            return  # the host has a newer stream
        super()._send(path, queue, event)
        label, text = self._label(path.process), _describe_message(event)
        if isinstance(event, HelloReceived) and event.hello.by_relay:
            self._write(f"the relay repeats the hello of {label}")
        elif text:
            self._write(f"{label} to leader: {text}" if queue is path.up else f"leader to {label}: {text}")
        elif isinstance(event, ReplyReceived):
            self._routine += 1

    def _apply_host_effect(self, process: Process, effect: HostEffect) -> None:
        label = self._label(process)
        match effect:
            case Stopped(reason, returns=True, replaced=replaced):
                self._write(f"{label} ends this incarnation: {reason}")
                if replaced:
                    return
            case Stopped(reason):
                self._write(f"{label} has stopped: {reason}")
            case Granted(spans):
                self._write(f"{label} serves {_held(spans)}")
            case StopAdmitting(spans):
                self._write(f"{label} admits no calls to {_runs(spans)}")
            case Ended(spans, reason):
                self._write(f"{label} serves {_runs(spans)} no more: {reason.value}")
                if reason is not EndReason.RELEASED:
                    for turn in process.list_turns(slots_of(*spans), retained=True):
                        self._write(f"{label} cuts off the turn of {turn.actor_id}, which can neither write nor answer")
                        process.turns.remove(turn)
        super()._apply_host_effect(process, effect)

    def _cancel(self, process: Process, turn: Turn) -> None:
        self._write(f"{self._label(process)} cancels the turn of {turn.actor_id}")
        super()._cancel(process, turn)

    def _process(self, label: str) -> Process:
        return next(each for each in self.processes if self._label(each) == label)

    def _label(self, process: Process) -> str:
        """Return the host's name, with a prime (') for each earlier process of that name."""
        earlier = self.processes[: self.processes.index(process)]
        return process.name + "'" * sum(each.name == process.name for each in earlier)

    def _write(self, text: str) -> None:
        self.output.append(f"{self.true_ms:>6}  {text}")


def _describe_message(event: LeaderEvent | HostEvent) -> str:
    """Describe a message. Return an empty string for a routine renewal or reply."""
    match event:
        case HelloReceived(_, hello):
            return _describe_hello(hello)
        case RenewalReceived(_, renewal):
            return _describe_renewal(renewal)
        case DeregistrationReceived(_, deregistration):
            return f"deregistration from incarnation {deregistration.incarnation}"
        case TableRequested():
            return "send me the whole table"
        case WelcomeReceived(_, welcome):
            return f"welcome, you are incarnation {welcome.incarnation}"
        case TableReceived(_, delta):
            return f"table {Version.from_wire(delta.to_version).counter}"
        case ReplyReceived(_, reply):
            return _describe_reply(reply)
        case GrantsReceived(_, grants):
            return f"I grant {_held(grants.grants)}"
        case GoneReceived(_, gone):
            return f"gone: {gone.text}"
    return ""


def _describe_hello(hello: Hello) -> str:
    known = f", I am incarnation {hello.incarnation}" if hello.incarnation else ""
    leaves = ", and I want to leave" if hello.host.leaving else ""
    return f"hello, I host {', '.join(hello.host.actor_types)}{known}{leaves}"


def _describe_reply(reply: RenewalReply) -> str:
    news = [f"I grant {_held(reply.grants)}"] if reply.grants else []
    news += [] if reply.holding_known else ["tell me all that you hold"]
    return "; ".join(["your lease is renewed", *news]) if news else ""


def _fence(fence: int) -> int:
    return Version.from_wire(fence).counter


def _pending(namespace: HostNamespace) -> list[tuple[str, int]]:
    return [(kind, slot) for kind, grants in namespace.grants.items() for slot in grants.pending]


def _slots(slots: Iterable[tuple[str, int]]) -> str:
    """Format slots like `cart 0-7 12`."""
    return _runs(merge_slot_runs(slots))


def _runs(spans: Iterable[SlotRun | HeldSpan]) -> str:
    by_type: dict[str, list[str]] = {}
    for span in spans:
        last = span.first + span.count - 1
        by_type.setdefault(span.actor_type, []).append(f"{span.first}-{last}" if span.count > 1 else f"{span.first}")
    return ", ".join(f"{kind} {' '.join(runs)}" for kind, runs in by_type.items())


def _held(spans: Iterable[HeldSpan]) -> str:
    """Format slots by fencing token, like `cart 0-7 (fence 1), cart 8 without ada (fence 2)`."""
    groups: dict[tuple[int, tuple[str, ...]], list[HeldSpan]] = {}
    for span in spans:
        groups.setdefault((span.fence, span.without), []).append(span)
    return ", ".join(
        f"{_runs(held)}{' without ' + ' '.join(without) if without else ''} (fence {_fence(fence)})"
        for (fence, without), held in groups.items()
    )


def _describe_renewal(renewal: Renewal) -> str:
    """Describe the changes that a renewal reports. Return an empty string if there are none."""
    news = [f"I hold {_held(renewal.taken)}"] if renewal.taken else []
    news += [f"I released {_runs(renewal.dropped)}"] if renewal.dropped else []
    for each in renewal.retained:
        actors = " ".join(each.actor_ids) or "nobody"
        news.append(f"in {each.actor_type} {each.slot} still busy: {actors}")
    news += [f"I need a new grant for {_runs(renewal.requests)}"] if renewal.requests else []
    return "; ".join(["renew my lease", *news]) if news else ""
