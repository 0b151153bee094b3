"""Race machines for consensus engine components with late, duplicate and missing responses."""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import grpc

from callboard.consensus.etcd_engine.client import EtcdClient
from callboard.consensus.etcd_engine.election import Election
from callboard.consensus.etcd_engine.errors import EtcdRejected, EtcdUnreachable
from callboard.consensus.etcd_engine.layout import Candidate, Keys, encode
from callboard.consensus.interface import ReadFailed
from callboard.consensus.pysyncobj_engine import codec
from callboard.consensus.pysyncobj_engine.reads import LinearizableReads, ReadTicket
from callboard.protos.generated.etcd_kv_pb2 import Event as EtcdEvent
from callboard.protos.generated.etcd_kv_pb2 import KeyValue
from callboard.testing.virtual_time import advance
from tests.support.races.held import Event
from tests.support.races.machine import Machine


class Reads(Machine):
    """Every linearizable read completes, and is confirmed by an entry that was appended after it began."""

    rule = "LinearizableMembership"

    async def begin(self) -> None:
        self.leader, self.follower = (
            LinearizableReads(retry_s=1, last_number=0),
            LinearizableReads(retry_s=1, last_number=0),
        )
        self.appended = self.committed = self.followed = self.waiting = 0
        self.now_s = 0.0
        self.questions: list[codec.ReadIndex] = []
        self.replies: list[codec.ReadIndexReply] = []

    def events(self) -> Iterator[Event]:
        yield "a read begins", "at the leader", partial(self._read, self.leader)
        yield "a read begins at the follower", "and it asks", self._read_and_ask
        yield "the leader appends", "a command", partial(self._append, command=True)
        yield "the leader appends", "what reads need", self._append
        yield "the log goes on", "", self._commit
        yield "the follower applies", "", self._follow
        for reads in (self.leader, self.follower):
            yield "the leader changes", "", reads.on_leader_changed
        for question in self.questions[-3:]:
            yield "a question arrives", question, partial(self._arrive, question)
        for reply in self.replies[-3:]:
            yield "an answer arrives", reply, partial(self._answered, reply)

    def _read(self, reads: LinearizableReads) -> None:
        appended = self.appended

        def done(outcome: int | ReadFailed) -> None:
            self.waiting -= 1
            self.require(
                isinstance(outcome, int) and outcome > appended,
                f"a read that started at index {appended} returned {outcome}",
            )
            self.require(
                reads is self.leader or outcome == self.followed,
                f"a follower returned index {outcome}, but applied {self.followed}",
            )

        self.waiting += 1
        reads.add(ReadTicket(done))

    def _read_and_ask(self) -> None:
        self._read(self.follower)
        self._ask()

    def _ask(self) -> None:
        self.now_s += 0.6
        if (question := self.follower.ask_leader(self.now_s)) is not None:
            self.questions.append(question)

    def _arrive(self, question: codec.ReadIndex) -> None:
        self.leader.add_remote("follower", question.number, self._reply)
        self._append()

    def _reply(self, _peer: str, reply: codec.Message) -> None:
        assert isinstance(reply, codec.ReadIndexReply)
        self.replies.append(reply)

    def _answered(self, reply: codec.ReadIndexReply) -> None:
        self.follower.on_confirmed(reply.number, reply.index)
        self.follower.on_applied(self.followed)

    def _append(self, *, command: bool = False) -> None:
        self.appended += command
        self.appended += self.leader.attach(self.appended if command else None, self.appended + 1)

    def _commit(self) -> None:
        while self.committed < self.appended:
            self.committed += 1
            self.leader.on_committed(self.committed)

    def _follow(self) -> None:
        self.followed = self.committed
        self.follower.on_applied(self.followed)

    async def end(self) -> None:
        for _ in range(2):
            self.now_s += 1
            self._ask()
            for question in self.questions[-1:]:
                self._arrive(question)
            self._commit()
            self._append()
            self._commit()
            self._follow()
            for reply in self.replies[-1:]:
                self._answered(reply)
        assert self.waiting == self.leader.waiting_count == self.follower.waiting_count == 0, "a read never completed"


# -- etcd ------------------------------------------------------------------------------------------------------------


class EtcdCalls(Machine):
    """The etcd client retries until an endpoint responds, and reports whether any attempt may have run.

    The machine acts as the endpoints.
    """

    rule = "ApplyOnce"
    held = ("attempt",)
    pauses_ms = (50,)

    async def begin(self) -> None:
        self.client = EtcdClient(["a:1", "b:1"])
        self.client._endpoints = [
            cast("Any", SimpleNamespace(address=each, unary=self._unary, keep_open=nullcontext)) for each in "ab"
        ]
        self.client._redial = AsyncMock()  # type: ignore[method-assign]  # the network allows no new connection
        self.calls = 0
        self.ran: set[bytes] = set()
        self.not_run: set[bytes] = set()
        self.gate.held.add("attempt")

    def _unary(self, _path: str, reply: Any) -> Callable[..., Awaitable[Any]]:
        def failure(code: grpc.StatusCode, text: str) -> Exception:
            return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), text)

        async def run(request: Any) -> Any:
            self.ran.add(request.key)
            return reply()

        return lambda request, **_: self.gate.run(
            "attempt",
            partial(run, request),
            rejection=failure(grpc.StatusCode.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded"),
            unknown=failure(grpc.StatusCode.UNAVAILABLE, "Socket closed"),
        )

    def events(self) -> Iterator[Event]:
        yield "a call", self.calls, lambda: self.start(self._call())

    async def _call(self) -> None:
        self.calls += 1
        key, deadline_s = b"%d" % self.calls, self.loop.time() + 0.2
        try:
            await self.client.range(key, timeout_ms=200)
        except (EtcdRejected, EtcdUnreachable) as error:
            if not error.may_have_run:
                self.not_run.add(key)
            if isinstance(error, EtcdUnreachable) and self.loop.time() < deadline_s - 0.001:
                early_s = deadline_s - self.loop.time()
                raise AssertionError(f"call {key!r} was abandoned {early_s:.3f} s before its deadline") from error

    async def check(self) -> None:
        assert self.ran.isdisjoint(self.not_run), (
            f"calls {self.ran.intersection(self.not_run)} ran despite a definite error"
        )

    async def reuse(self) -> None:
        await self.client.range(b"again", timeout_ms=200)

    async def end(self) -> None:
        await advance(200)
        await self.check_reuse()


class Candidates(Machine):
    """A replica keeps the candidates of the newest revision, despite late lists and duplicate watch events."""

    rule = "Convergence"

    async def begin(self) -> None:
        self.keys, client = Keys("/test"), cast("Any", None)
        self.election = Election(
            client, self.keys, "me", ttl_s=3, on_lease=Mock(), on_change=Mock(), on_head=Mock(), applied_index=int
        )
        self.history: list[dict[str, KeyValue]] = [{}]
        """The candidates at each revision."""
        self.changes: list[EtcdEvent] = []
        self.heard = self.watched = 0

    def events(self) -> Iterator[Event]:
        for name in "abc":
            yield "a candidate comes or goes", name, partial(self._change, name)
        for revision in range(len(self.history))[-4:]:
            yield "a list arrives", revision, partial(self._list, revision)
        if self.watched < len(self.changes):
            yield "the watch reports", self.watched + 1, self._report

    def _change(self, name: str) -> None:
        revision, present = len(self.history), dict(self.history[-1])
        value = encode(Candidate(replica_id=name, lease_id=revision))
        kv = KeyValue(key=self.keys.candidate(name), value=value, create_revision=revision, mod_revision=revision)
        goes = present.pop(name, None) is not None
        self.history.append(present if goes else {**present, name: kv})
        self.changes.append(EtcdEvent(type=EtcdEvent.DELETE if goes else EtcdEvent.PUT, kv=kv))

    def _list(self, revision: int) -> None:
        self.heard = max(self.heard, revision)
        self.election.set_candidates(list(self.history[revision].values()), revision)

    def _report(self) -> None:
        self.election._apply_event(self.changes[self.watched])
        self.watched += 1
        self.heard = max(self.heard, self.watched)

    async def check(self) -> None:
        known = self.history[self.heard]
        assert self.election.candidates() == tuple(sorted(known))
        assert self.election.leader() == next(((name, kv.create_revision) for name, kv in known.items()), None)
