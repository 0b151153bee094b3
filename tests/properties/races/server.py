"""Race machines for real replicas with reordered proposals, leader changes and slow or broken streams."""

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Any, cast
from unittest import mock

from attrs import define, evolve

from callboard.consensus.interface import Engine, NotApplied, OutcomeUnknown
from callboard.consensus.memory import MemoryEngine
from callboard.core.hosts.messages import Hello
from callboard.core.hosts.tables import patch
from callboard.core.state.commands import CommitHostBatch, CreateNamespace, Removal, StartEpoch
from callboard.core.state.slot_records import HostRecord
from callboard.core.state.table_view import TableView, build_view, empty_view
from callboard.core.state.versions import Policy
from callboard.protos import convert
from callboard.protos.generated import admin_pb2, host_pb2
from callboard.server.hosts import relay
from callboard.server.proposer import ProposalLimits, Proposer
from callboard.server.quorum_checks import QuorumChecks
from callboard.server.state_machine import ReplicatedStateMachine
from callboard.testing.simulated_cluster import ADMIN
from callboard.testing.virtual_time import advance, settle
from callboard.transport import Code, StatusError, StreamCall
from tests.support.races.group import NAMESPACES, TICK_MS, Group
from tests.support.races.held import Event, HeldEngine
from tests.support.races.machine import Machine

# -- proposals ------------------------------------------------------------------------------------------------------


class Proposals(Machine):
    """An acknowledged command is applied once, and a rejected one never.

    Every quorum check completes, and succeeds only through an entry that was committed after it was requested.
    """

    rule = "ApplyOnce"
    held = ("proposal",)
    pauses_ms = (50,)

    async def begin(self) -> None:
        self.state_machine = ReplicatedStateMachine()
        self.engine = MemoryEngine(self.state_machine)
        await self.engine.start()
        held = cast("Engine", HeldEngine(self.gate, self.engine))
        self.proposer = Proposer(held, observe_latency_s=lambda _: None, limits=ProposalLimits(attempts_max=2))
        epoch = (await self.proposer.propose_unprotected(StartEpoch("r1", "first"))).number
        await self.proposer.open()
        self.checks = QuorumChecks(self.proposer, epoch, lambda _: None)
        self.proposals: list[asyncio.Task[None]] = []
        self.not_applied: set[str] = set()
        self.unanswered = 0
        self.gate.held.add("proposal")

    def events(self) -> Iterator[Event]:
        yield "a command", len(self.proposals), lambda: self.proposals.append(self.start(self._propose()))
        yield "a leadership check", "", self._check
        for number, proposal in enumerate(self.proposals):
            if not proposal.done():
                yield "cancelled", number, proposal.cancel

    async def _propose(self) -> None:
        name = f"n{self.proposals.index(cast('Any', asyncio.current_task()))}"
        try:
            result, index = await self.proposer.propose_at(CreateNamespace(name))
        except NotApplied:
            self.not_applied.add(name)
        except OutcomeUnknown:
            assert self.gate.failed, "an outcome is unknown without a fault"
        else:
            assert result.code.name == "OK", "a retry does not get the original result"
            assert name in self.state_machine.state.namespaces
            assert index or self.gate.failed, "the command's log index is missing"

    def _check(self) -> None:
        asked_at = self.state_machine.state.applied_index

        def answered(confirmed: bool) -> None:
            self.unanswered -= 1
            if confirmed:
                self.require(
                    self.state_machine.state.applied_index > asked_at,
                    f"a quorum check requested at index {asked_at} was confirmed without a later entry",
                )
            else:
                self.require(self.gate.failed, f"a quorum check requested at index {asked_at} failed without a fault")

        self.unanswered += 1
        self.checks.request(answered)

    async def check(self) -> None:
        assert self.not_applied.isdisjoint(self.state_machine.state.namespaces), "a rejected command applied"

    async def end(self) -> None:
        await advance(200)
        await self.check()
        assert not self.unanswered, f"{self.unanswered} quorum checks never completed"
        await self.check_reuse()

    async def reuse(self) -> None:
        await self.proposer.propose(CreateNamespace("last"))
        (session,) = self.state_machine.state.sessions.values()
        assert len(session.answers) == 1, f"the session caches {len(session.answers)} responses; expected 1"


# -- operators' changes ----------------------------------------------------------------------------------------------

MARKS: tuple[dict[str, Any], ...] = ({"cordoned": True}, {"weight": 7}, {"draining": True})


class Changes(Group):
    """Acknowledged changes persist, rejected ones never apply, and a retry gets the original response.

    Three consecutive requests change different marks of one host.
    """

    rule = "LinearizableMembership"
    held = ("proposal", "read")
    pauses_ms = (60, 300)

    async def begin(self) -> None:
        await super().begin()
        self.operators = {name: self.dial(name) for name in self.names}
        self.requests = 0
        self.attempts = Counter[int]()
        self.rejections = Counter[int]()
        self.replies: dict[int, admin_pb2.ChangeReply] = {}
        self.namespace = "first"
        """The newest namespace whose creation was acknowledged."""
        self.namespaces: list[str] = []
        self.gate.held.add("proposal")

    def events(self) -> Iterator[Event]:
        yield from super().events()
        for name, replica in self.replicas.items():
            if replica.leads():
                yield "a request", name, partial(self._request, name, self.requests, 10_000)
                yield "a request with a deadline", name, partial(self._request, name, self.requests, 300)
                if self.requests:
                    yield "a request is repeated", name, partial(self._request, name, self.requests - 1, 10_000)
                if self.namespace == "first":
                    yield "a namespace is created", name, lambda name=name: self.start(self._create(name))  # type: ignore[misc]
        if self.gate.waiting:
            for how in ("refuses", "times out"):
                yield "the engine fails for a while", how, partial(self._fail_attempts, how)

    async def _fail_attempts(self, how: str) -> None:
        for _ in range(ProposalLimits().attempts_max):
            for suspended in list(self.gate.waiting):
                error = suspended.unknown if how == "times out" or suspended.outcome else suspended.rejection
                if error is not None:
                    self.gate.fail(suspended, error)
            await advance(ProposalLimits().pause_ms)

    def _request(self, replica: str, number: int, timeout_ms: int) -> asyncio.Task[None]:
        if number == self.requests:
            self.requests += 1
            self.namespaces.append(self.namespace)
        self.attempts[number] += 1
        return self.start(self._mark(replica, number, timeout_ms))

    async def _ask(self, replica: str, method: str, request: Any, timeout_ms: int) -> admin_pb2.ChangeReply:
        path, message = f"/{ADMIN}/{method}", request.SerializeToString()
        reply = await self.operators[replica].unary(path, message, timeout_ms=timeout_ms)
        return admin_pb2.ChangeReply.FromString(reply)

    async def _create(self, replica: str) -> None:
        with suppress(StatusError):
            request = admin_pb2.CreateNamespaceRequest(name="second", policy="exclusive", slot_bits=4)
            await self._ask(replica, "CreateNamespace", request, 10_000)
            self.namespace = "second"

    async def _mark(self, replica: str, number: int, timeout_ms: int) -> None:
        request = admin_pb2.MarkHostRequest(
            namespace=self.namespaces[number], host=f"h{number // 3}", request_id=str(number), **MARKS[number % 3]
        )
        try:
            reply = await self._ask(replica, "MarkHost", request, timeout_ms)
        except StatusError as error:
            if error.code not in {Code.UNAVAILABLE, Code.FAILED_PRECONDITION, Code.DEADLINE_EXCEEDED}:
                raise AssertionError(f"request {number} failed with unexpected status {error.code}") from error
            self.rejections[number] += error.had_no_effect
        else:
            assert self.replies.setdefault(number, reply) == reply, (
                f"a retry of request {number} got a different response"
            )

    def _is_applied(self, number: int) -> bool:
        mark = self.state.host_namespaces[self.namespaces[number]].marks.get(f"h{number // 3}")
        return all(getattr(mark, name, None) == value for name, value in MARKS[number % 3].items())

    async def check(self) -> None:
        for number, attempts in self.attempts.items():
            if self.rejections[number] == attempts:
                assert not self._is_applied(number), f"request {number} was rejected, but took effect"
            if number in self.replies:
                assert self._is_applied(number), f"request {number} was acknowledged, but had no effect"

    async def end(self) -> None:
        self.leader = await self.stabilize()
        await super().end()

    async def reuse(self) -> None:
        await self._request(self.leader.settings.replica_id, self.requests, 10_000)
        assert self.requests - 1 in self.replies, "the leader did not acknowledge a request after recovery"


# -- the streams of hosts --------------------------------------------------------------------------------------------


@define(eq=False)
class ScriptedHost:
    """Sends a host's messages as the script directs, and checks the leader's responses."""

    machine: HostStreams
    name: str
    namespace: str
    stream: StreamCall | None = None
    connection: int = 0
    welcome: host_pb2.Welcome | None = None
    """The latest welcome on this stream."""
    welcomes: int = 0
    incarnation: int = 0
    number: int = 0
    first_number: int = 0
    """The number of the first renewal since that welcome. Each later renewal is based on the previous one."""
    answered: int = 0

    async def connect(self, replica: str) -> None:
        self.disconnect()
        self.stream, self.connection = self.machine.dial(replica).stream(SESSION), self.connection + 1
        self.machine.start(self._read(self.stream))
        await self.say_hello()

    def disconnect(self) -> None:
        if self.stream is not None:
            self.stream.close()
        self.stream = self.welcome = None

    async def say_hello(self) -> None:
        record = HostRecord(self.name, f"{self.name}:1", ("Cart",), process="token")
        hello = convert.encode_hello(Hello(self.namespace, Policy.EXCLUSIVE, record))
        hello.connection, hello.incarnation = self.connection, self.incarnation
        await self._write(host_pb2.HostMessage(hello=hello))

    async def renew(self, *, news: bool = False) -> None:
        """Send a renewal. Without `news` it repeats the previous one, so replicas may batch it."""
        assert self.welcome is not None
        base, self.number = self.number if self.number >= self.first_number else 0, self.number + 1
        self.machine.epochs[self, self.number] = self.machine.state.epoch
        renewal = host_pb2.Renewal(
            number=self.number,
            incarnation=self.incarnation,
            connection=self.connection,
            epoch=self.welcome.epoch,
            base_number=base,
            load=host_pb2.Load(moved=[host_pb2.MovedTurn()] * news),
        )
        await self._write(host_pb2.HostMessage(renewal=renewal))

    async def _write(self, message: host_pb2.HostMessage) -> None:
        assert self.stream is not None
        with suppress(StatusError):  # `_read` checks the error
            await self.stream.write(message.SerializeToString())

    async def _read(self, stream: StreamCall) -> None:
        try:
            while (payload := await stream.read()) is not None:
                self._received(host_pb2.ServerMessage.FromString(payload))
        except StatusError as error:
            if stream is self.stream and error.code is not Code.ABORTED:  # by an older stream, or a deposed leader
                raise AssertionError(f"the stream of {self.name} failed without a fault") from error
        if stream is self.stream:
            self.disconnect()

    def _received(self, message: host_pb2.ServerMessage) -> None:
        assert not message.HasField("gone"), f"{self.name} is removed"
        if message.HasField("welcome"):
            self.welcome, self.incarnation = message.welcome, message.welcome.incarnation
            self.welcomes, self.first_number = self.welcomes + 1, self.number + 1
        elif message.HasField("reply"):
            reply, self.answered = message.reply, message.reply.number
            assert reply.epoch >= self.machine.epochs[self, reply.number], "a deposed leader renews a lease"
            assert reply.holding_known or reply.number < self.first_number, "a renewal is lost or overtaken"


SESSION = "/callboard.host.v1.Placement/Session"


class HostStreams(Group):
    """A host's stream stays open and reaches each new leader.

    Renewals arrive in order, only the leader answers them, and it forgets closed streams.
    """

    rule = "Convergence"
    held = ("proposal", "r1 reads", "r1 writes", "r2 reads", "r2 writes")
    pauses_ms = (20, 60, TICK_MS)

    async def play(self, script: bytes, steps: list[str]) -> None:
        """Shrink the relay queue, so that one script writes more than its capacity."""
        with mock.patch.object(relay, "WAITING_BYTES", 1000):
            await super().play(script, steps)

    async def begin(self) -> None:
        await super().begin()
        self.hosts = [
            ScriptedHost(self, "h1", "first"),
            ScriptedHost(self, "h2", "first"),
            ScriptedHost(self, "h3", "second"),
        ]
        self.epochs: dict[tuple[ScriptedHost, int], int] = {}
        """The epoch in the log when a host sent a renewal."""
        for host, replica in zip(self.hosts, self.names, strict=False):
            await host.connect(replica)
        await advance(TICK_MS)
        for host in self.hosts[:2] * 2:
            await host.renew()

    def events(self) -> Iterator[Event]:
        yield from super().events()
        yield "the relay's connection breaks", "", partial(self.network.reset, "r1", "r2")
        for host in self.hosts:
            if host.stream is None:
                for name in self.names:
                    yield "a host connects", f"{host.name} to {name}", partial(host.connect, name)
            else:
                yield "a host disconnects", host.name, host.disconnect
            if host.welcome is not None:
                yield "a renewal", host.name, host.renew
                yield "two renewals, the second with news", host.name, partial(self._renew_twice, host)

    async def _renew_twice(self, host: ScriptedHost) -> None:
        await host.renew()
        await host.renew(news=True)

    async def end(self) -> None:
        self.leader = await self.stabilize()
        await advance(1000)  # the longest pause of a relay
        if any(host.stream is not None and host.welcome is None and host.namespace != "first" for host in self.hosts):
            # An election may have lost a proposal to create the namespace, even if another leader has created it.
            await advance(ProposalLimits().attempt_timeout_ms)
        for host in self.hosts:
            if host.stream is not None and not host.incarnation:
                await host.say_hello()  # only the host's own hello lets it join
        await advance(2 * TICK_MS)
        await super().end()

    async def reuse(self) -> None:
        connected = [host for host in self.hosts if host.stream is not None]
        welcomes = [host.welcomes for host in connected]
        for host in connected:
            assert host.welcome is not None, f"{host.name} reaches no leader"
            assert host.welcome.epoch == self.state.epoch, f"{host.name} stays with a former leader"
            await host.renew()
            await host.renew()
        await advance(2 * TICK_MS)
        assert [host.answered for host in connected] == [host.number for host in connected], "a renewal is unanswered"
        assert welcomes == [host.welcomes for host in connected], "a host was welcomed again without a fault"
        assert sum(each.stream_count() for each in self.leader.epochs.leader_runners().values()) == len(connected)
        for host in self.hosts:
            host.stream = None  # the replicas end the streams now


# -- watches ---------------------------------------------------------------------------------------------------------

WATCH = "/callboard.host.v1.Placement/Watch"


class Watches(Group):
    """Even a slow watcher gets its namespace's newest table without a timer. A closed watch frees its permit."""

    rule = "Convergence"
    names = ("r1",)
    host_service = evolve(Group.host_service, streams_max=3)
    held = ("r1 writes",)

    async def begin(self) -> None:
        await super().begin()
        self.leader = await self.replicas["r1"].wait_for_leader_epoch()
        await self.leader.leader_runner("second")
        self.views = [empty_view(4)] * self.host_service.streams_max
        self.watches: dict[int, asyncio.Task[None]] = {}
        self.closing = 0
        """Watches that have ended, though the replica may not know it yet."""

    def events(self) -> Iterator[Event]:
        for name in NAMESPACES:
            yield "a table changes", name, partial(self._change, name)
        for watcher in range(len(self.views)):
            if watcher in self.watches:
                yield "a watch ends", watcher, partial(self._close, watcher)
            elif len(self.watches) + self.closing < self.host_service.streams_max:
                yield "a watch begins", watcher, partial(self._open, watcher)

    def _change(self, name: str) -> None:
        members = list(self.state.host_namespaces[name].members.values())
        host = HostRecord(f"{name}-{self.state.applied_index}", "h:1", ("Cart",), process="token")
        removals = tuple(Removal(each.name, each.incarnation) for each in members[1:])
        self.start(self.leader.proposer.propose(CommitHostBatch(self.leader.number, name, (host,), removals=removals)))

    def _open(self, watcher: int) -> None:
        self.watches[watcher] = self.start(self._watch(watcher))

    def _close(self, watcher: int) -> None:
        self.watches.pop(watcher).cancel()
        self.closing += 1

    async def _watch(self, watcher: int) -> None:
        view: TableView = self.views[watcher]
        request = host_pb2.WatchRequest(
            namespace=NAMESPACES[watcher % 2],
            protocol_version=convert.PROTOCOL_VERSION,
            have_version=view.version,
            have_digest=view.digest,
        )
        stream = self.dial("r1").stream(WATCH)
        try:
            await stream.write(request.SerializeToString())
            await stream.end_writing()
            while (payload := await stream.read()) is not None:
                update = host_pb2.WatchUpdate.FromString(payload)
                if update.table.to_version:
                    self.views[watcher] = patch(self.views[watcher], convert.decode_delta(update.table))
        except StatusError:
            assert self.replicas["r1"].epochs.stopped, "a watch failed without a fault"
        finally:
            stream.close()

    def check_at_rest(self) -> None:
        self.closing = 0
        for watcher in self.watches:
            newest = build_view(self.state.host_namespaces[NAMESPACES[watcher % 2]])
            assert self.views[watcher].hosts == newest.hosts, f"watcher {watcher} does not have the newest table"

    async def reuse(self) -> None:
        for watcher in set(range(len(self.views))) - self.watches.keys():
            self._open(watcher)
        for name in NAMESPACES:
            self._change(name)
        await settle()
        self.check_at_rest()
