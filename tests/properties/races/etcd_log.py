"""Race machines for the etcd engine's proposals, reads, watches and snapshots, with every request to etcd held.

etcd is replaced by a model of its transactions, because a script must choose when each request takes effect.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

from callboard.consensus.etcd_engine.election import Election
from callboard.consensus.etcd_engine.errors import EtcdRejected, EtcdUnreachable
from callboard.consensus.etcd_engine.follower import LogFollower
from callboard.consensus.etcd_engine.layout import Head, LogEntry, decode, encode, end_of
from callboard.consensus.etcd_engine.proposer import EtcdProposer, LeaderTerm
from callboard.consensus.etcd_engine.reads import LinearizableReads
from callboard.consensus.etcd_engine.snapshots import Fence, SnapshotWriter
from callboard.consensus.interface import EngineLimits, NotApplied, OutcomeUnknown, ReadFailed
from callboard.protos.generated import etcd_rpc_pb2 as rpc
from callboard.protos.generated.etcd_kv_pb2 import Event as EtcdEvent
from callboard.protos.generated.etcd_kv_pb2 import KeyValue
from callboard.testing.virtual_time import advance
from tests.support.consensus.etcd_store import KEYS, Store, is_serializable
from tests.support.consensus.state_machine import ListMachine
from tests.support.races.held import Event, Gate, do_nothing
from tests.support.races.machine import Machine


class Etcd(Store):
    """Also keeps the history of the log for watches."""

    def __init__(self) -> None:
        super().__init__()
        self.history: list[KeyValue] = []
        self.changed = asyncio.Condition()

    async def run(self, request: rpc.TxnRequest) -> rpc.TxnResponse:
        if is_serializable(request):  # a member that lags can answer it
            return self.at(self.revision - 1).txn(request)
        response = self.txn(request)
        self.history += [kv for kv in self.range(KEYS.log, end_of(KEYS.log)) if kv not in self.history]
        async with self.changed:
            self.changed.notify_all()
        return response

    def list_commands(self) -> list[bytes]:
        return [command for kv in self.history for command in decode(LogEntry, kv.key, kv.value).commands]


class HeldClient:
    """The part of `EtcdClient` that the log uses. Requests, responses and watch events are held separately."""

    def __init__(self, name: str, etcd: Etcd, gate: Gate) -> None:
        self.name, self.etcd, self.gate = name, etcd, gate

    async def send(self, work: Any) -> Any:
        unknown = EtcdUnreachable("no response", may_have_run=True)
        response = await self.gate.run(f"{self.name} request", work, rejection=EtcdRejected("busy"), unknown=unknown)
        await self.gate.run(f"{self.name} response", do_nothing)
        return response

    async def txn(self, compare: Iterable[Any], success: Iterable[Any], failure: Iterable[Any] = (), **_: int) -> Any:
        return await self.send(
            partial(self.etcd.run, rpc.TxnRequest(compare=compare, success=success, failure=failure))
        )

    async def range(self, key: bytes, range_end: bytes = b"", **_: int) -> Any:
        async def read_page() -> rpc.RangeResponse:
            found, header = self.etcd.range(key, range_end), rpc.ResponseHeader(revision=self.etcd.revision)
            return rpc.RangeResponse(header=header, kvs=found[:2], more=len(found) > 2)

        return await self.send(read_page)

    async def watch(self, _key: bytes, _end: bytes, revision: int, **_: bool) -> AsyncIterator[rpc.WatchResponse]:
        def list_unseen() -> list[KeyValue]:
            return [kv for kv in self.etcd.history if kv.mod_revision >= revision]

        while True:
            async with self.etcd.changed:
                unseen = await self.etcd.changed.wait_for(list_unseen)
            await self.gate.run("watch", do_nothing, rejection=EtcdUnreachable("the watch broke"))
            yield rpc.WatchResponse(events=[EtcdEvent(kv=kv) for kv in unseen])
            revision = unseen[-1].mod_revision + 1


class Replica:
    """The engine's components, without its election."""

    def __init__(self, client: Any) -> None:
        self.state = ListMachine()
        self.proposer = EtcdProposer(client, KEYS, EngineLimits(), batch_bytes=4, deliver=self.deliver, leader=str)
        self.log = LogFollower(client, KEYS, self.state, self.proposer.on_entry)
        election = Election(
            client,
            KEYS,
            client.name,
            ttl_s=3,
            on_lease=lambda *_: None,
            on_change=lambda: None,
            on_head=self.log.note_head,
            applied_index=int,
        )
        self.reads = LinearizableReads(client, KEYS, election, self.log)
        self.snapshots = SnapshotWriter(client, KEYS, chunk_bytes=100, compact=False, timeout_ms=1000)

    async def deliver(self, entry: LogEntry) -> None:
        assert self.log.offer(entry)


class EtcdLog(Machine):
    """Proposals report their true outcome, reads see all earlier commits, and replicas only advance through one log."""

    rule = "LinearizableMembership"
    held = ("leader request", "leader response", "follower request", "follower response", "watch")
    pauses_ms = (100, 300)

    async def begin(self) -> None:
        self.etcd, head = Etcd(), Head(0, b"")
        self.etcd.put(KEYS.head, encode(head))
        self.etcd.put(b"leader", b"")
        self.fence = Fence(b"leader", self.etcd.revision)
        self.replicas = {name: Replica(HeldClient(name, self.etcd, self.gate)) for name in ("leader", "follower")}
        self.leader = self.replicas["leader"]
        self.leader.proposer.open(LeaderTerm(self.fence, head, self.etcd.keys[KEYS.head].mod_revision))
        self.loops = [self.start(part.run()) for each in self.replicas.values() for part in (each.log, each.reads)]
        self.loops.append(self.start(self.leader.proposer.run()))
        self.applied = dict.fromkeys(self.replicas, 0)
        self.proposed, self.rejected = 0, set[bytes]()
        self.snapshot = self.start(do_nothing())
        self.gate.held.add("watch")

    def events(self) -> Iterator[Event]:
        yield "a proposal", self.proposed, lambda: self.start(self.propose())
        yield "a read", "leader", lambda: self.start(self.read(self.leader))
        yield "a follower read", "", lambda: self.start(self.read(self.replicas["follower"]))
        if self.snapshot.done() and self.leader.log.applied_index:
            yield "a snapshot", "", lambda: setattr(self, "snapshot", self.start(self.write_snapshot()))

    async def propose(self) -> None:
        self.proposed += 1
        command = b"%02d" % self.proposed
        try:
            applied = await self.leader.proposer.propose(command, timeout_ms=300)
        except NotApplied:
            self.rejected.add(command)
        except OutcomeUnknown:
            pass
        else:
            assert self.etcd.list_commands()[applied.index - 1] == command, "an acknowledged command is not in the log"
            assert applied.result == applied.index, "a proposal got the result of another command"

    async def read(self, replica: Replica) -> None:
        committed = len(self.etcd.list_commands())
        with suppress(ReadFailed):
            assert committed <= await replica.reads.wait(timeout_ms=2000) <= len(replica.state.entries), "a stale read"

    async def write_snapshot(self) -> None:
        with suppress(EtcdRejected, EtcdUnreachable):
            await self.leader.snapshots.write(self.fence, self.leader.log.applied_index, self.leader.state.snapshot())

    async def check(self) -> None:
        log = self.etcd.list_commands()
        assert self.rejected.isdisjoint(log), "a rejected command was committed"
        assert len(set(log)) == len(log), "a command was committed twice"
        for name, replica in self.replicas.items():
            assert replica.log.applied_index >= self.applied[name], f"the {name} went back to an older state"
            self.applied[name] = replica.log.applied_index
            assert replica.state.commands == log[: self.applied[name]], f"the {name} diverges from the log"
            replica.state.assert_order()

    async def reuse(self) -> None:
        newcomer = Replica(HeldClient("newcomer", self.etcd, self.gate))
        await newcomer.log.load()
        assert newcomer.state.commands == self.etcd.list_commands(), "the snapshot and the log lack a command"
        for replica in self.replicas.values():
            assert await replica.reads.wait(timeout_ms=2000) == newcomer.log.applied_index

    async def end(self) -> None:
        await advance(3000)
        await self.check_reuse()
        for loop in self.loops:
            loop.cancel()
