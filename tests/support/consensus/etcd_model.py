"""A model of an etcd cluster on virtual time. It replaces gRPC's channels, so the real `EtcdClient` runs against it.

All members share one `Store`, which stands for etcd's committed state. A member applies it after its lag, and only
while it belongs to a quorum. It answers serializable reads and watches from what it has applied.
"""

import asyncio
from collections import deque
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace
from unittest.mock import patch

import grpc
from attrs import define, frozen

from callboard.consensus.etcd_engine import client
from callboard.protos.generated import etcd_rpc_pb2 as rpc
from callboard.protos.generated.etcd_kv_pb2 import Event
from callboard.testing.virtual_time import call_outside, current_process
from tests.support.consensus.etcd_store import Store, is_serializable, is_within, make_error

CLUSTER_ID = 7
TTL_MIN_S = 1
GIVE_UP_S = 3
"""How long a member without a quorum keeps requests and watches waiting."""


@frozen
class Fate:
    """What happens to one request, or to one response of a watch."""

    request_s: float = 0.001
    response_s: float = 0.001
    error: Exception | None = None
    """Replaces the response."""
    runs: bool = True
    """Whether the request takes effect."""


@define(eq=False)
class Member:
    """One member of the cluster."""

    name: str
    applied: int = 1
    lag_s: float = 0
    is_isolated: bool = False
    """Whether it is cut off from the other members. Clients still reach it."""


class EtcdModel:
    """The members, their leases and their watches. `links` connects them to clients, which are simulated processes."""

    def __init__(self, links, size=3):
        self.loop = asyncio.get_running_loop()
        self.links = links
        self.store = Store()
        self.members = {f"e{number}": Member(f"e{number}") for number in range(1, size + 1)}
        self.endpoints = tuple(f"{name}:2379" for name in self.members)
        self.choose_fate = lambda _client, _request: Fate()
        self.on_change = lambda _client, _events: None
        """Sees the events of each revision. The client is empty if a lease has expired."""
        self.on_response = lambda _client, _sent_s, _request: None
        self.watches = {}
        """The open watches, as an ordered set."""
        self._expiries = {}
        self._undecided = []
        """Requests that reached a member without a quorum, and still take effect once it has one."""

    @contextmanager
    def serve(self):
        """Connect the etcd clients that open during the block to this model."""
        with patch.object(client, "grpc_factories", SimpleNamespace(insecure_channel=partial(_Channel, self))):
            yield

    def later(self, delay_s, function, *arguments):
        """Set a timer that no client's freeze or crash affects."""
        return call_outside(self.loop.call_later, delay_s, function, *arguments)

    def has_quorum(self, member=None):
        """Return whether a majority is connected, and `member` belongs to it."""
        connected = sum(not each.is_isolated for each in self.members.values())
        return 2 * connected > len(self.members) and not (member and member.is_isolated)

    def isolate(self, member):
        """Cut a member off from the others."""
        member.is_isolated = True
        self.later(GIVE_UP_S, self._feed_watches)

    def heal(self):
        """Reconnect all members."""
        had_quorum = self.has_quorum()
        for member in self.members.values():
            member.is_isolated = False
        for lease_id in () if had_quorum else self.store.leases:  # a new leader restarts all leases
            self._renew(lease_id)
        undecided, self._undecided = self._undecided, []
        for arguments in undecided:
            self.handle(*arguments, lambda _response: None)
        self._replicate()

    def revoke(self, lease_id, sender=""):
        """End a lease."""
        with self._commit(sender):
            self.store.revoke(lease_id)

    def restore(self, revision, *, bump):
        """Restore a backup of `revision`. With `bump`, as with etcdutl's --bump-revision, revisions keep rising."""
        newest, self.store = self.store.revision, self.store.at(revision)
        self.store.leases = {kv.lease: TTL_MIN_S for kv in self.store.keys.values() if kv.lease}
        for lease_id in self.store.leases:
            self._renew(lease_id)
        if bump:
            self.store.revision = self.store.compacted = newest + 1000
        for member in self.members.values():
            member.applied = self.store.revision
        for watch in list(self.watches):
            watch.fail(make_error("UNAVAILABLE", "server stopped"))

    def handle(self, sender, member, request, respond):
        """Serve a request that has reached a member."""
        if isinstance(request, rpc.StatusRequest):
            respond(self.sign(rpc.StatusResponse(version="model"), member.applied))
        elif isinstance(request, rpc.RangeRequest) and request.serializable:
            respond(self.sign(self.store.at(member.applied).read(request), member.applied))
        elif isinstance(request, rpc.TxnRequest) and is_serializable(request):
            respond(self.sign(self.store.at(member.applied).txn(request), member.applied))
        elif not self.has_quorum(member):
            if not member.is_isolated and not isinstance(request, rpc.LeaseKeepAliveRequest):
                self._undecided.append((sender, member, request))
            self.later(GIVE_UP_S, respond, make_error("UNAVAILABLE", "request timed out"))
        elif isinstance(request, rpc.LeaseKeepAliveRequest):
            respond(self.sign(rpc.LeaseKeepAliveResponse(ID=request.ID, TTL=self._renew(request.ID)), member.applied))
        else:
            try:
                with self._commit(sender):
                    response = self.sign(self._run(request), self.store.revision)
            except grpc.aio.AioRpcError as error:
                response = error
            if member.applied < self.store.revision:
                self.later(member.lag_s, respond, response)
            else:
                respond(response)

    def sign(self, response, revision):
        """Fill in a response's header."""
        response.header.cluster_id, response.header.revision = CLUSTER_ID, revision
        return response

    def _run(self, request):
        match request:
            case rpc.RangeRequest():
                return self.store.read(request)
            case rpc.TxnRequest():
                return self.store.txn(request)
            case rpc.CompactionRequest():
                self.store.compact(request.revision)
                return rpc.CompactionResponse()
            case rpc.LeaseGrantRequest():
                self.store.grant(request.ID, max(request.TTL, TTL_MIN_S))
                return rpc.LeaseGrantResponse(ID=request.ID, TTL=self._renew(request.ID))
            case _:
                self.store.revoke(request.ID)
                return rpc.LeaseRevokeResponse()

    @contextmanager
    def _commit(self, sender):
        known = len(self.store.events)
        yield
        if events := self.store.events[known:]:
            self.on_change(sender, events)
            self._replicate()

    def _replicate(self):
        for member in self.members.values():
            if not self.has_quorum(member):
                continue
            if member.lag_s:
                self.later(member.lag_s, self._apply, member, self.store, self.store.revision)
            else:
                member.applied = self.store.revision
        self._feed_watches()

    def _apply(self, member, store, revision):
        if store is self.store:  # unless a backup was restored meanwhile
            member.applied = max(member.applied, revision)
            self._feed_watches()

    def _feed_watches(self):
        for watch in list(self.watches):
            watch.feed()

    def _renew(self, lease_id):
        ttl_s = self.store.leases.get(lease_id, 0)
        if ttl_s:
            if lease_id in self._expiries:
                self._expiries[lease_id].cancel()
            self._expiries[lease_id] = self.later(ttl_s, self._expire, lease_id)
        return ttl_s

    def _expire(self, lease_id):
        if lease_id in self.store.leases and self.has_quorum():
            self.revoke(lease_id)


class _Channel:
    """The part of `grpc.aio.Channel` that the client uses."""

    def __init__(self, etcd, address, **_options):
        self.etcd = etcd
        self.member = etcd.members[address.partition(":")[0]]
        self.client = process.name if (process := current_process()) else "client"

    async def channel_ready(self):
        await asyncio.sleep(0.001)

    async def close(self):
        """Leave the requests in flight, which may still take effect."""

    def unary_unary(self, *_codecs):
        return self.call

    def stream_stream(self, path, *_codecs):
        return partial(_Watch if path.endswith("/Watch") else _KeepAlive, self)

    async def call(self, request, *, timeout, metadata=()):
        etcd, fate = self.etcd, self.etcd.choose_fate(self.client, request)
        outcome, sent_s = etcd.loop.create_future(), etcd.loop.time()

        def finish(response):
            if not outcome.done():
                outcome.set_result(response)

        def respond(response):
            if etcd.links.reachable(self.member.name, self.client):
                etcd.later(fate.response_s, finish, fate.error or response)

        def arrive(store=etcd.store):
            if etcd.store is not store:
                return  # a restore restarts etcd, which ends its connections
            if fate.runs:
                etcd.handle(self.client, self.member, request, respond)
            else:
                respond(None)

        if etcd.links.reachable(self.client, self.member.name):
            etcd.later(fate.request_s, arrive)
        deadline = etcd.later(timeout, finish, None)
        response = await outcome
        deadline.cancel()
        if response is None:
            raise grpc.aio.AioRpcError(grpc.StatusCode.DEADLINE_EXCEEDED, details="Deadline Exceeded")
        if isinstance(response, Exception):
            raise response
        etcd.on_response(self.client, sent_s, request)
        return response


class _KeepAlive:
    """A stream with one request and one response."""

    def __init__(self, channel, **options):
        self._call = partial(channel.call, **options)

    async def write(self, request):
        self.read = partial(self._call, request)

    def cancel(self):
        """Leave the request in flight."""


class _Watch:
    """A stream with one watch."""

    def __init__(self, channel, metadata):
        self._channel, self._etcd, self._member = channel, channel.etcd, channel.member
        self._needs_leader = ("hasleader", "true") in metadata
        self._in_flight = deque()
        self._arrived = deque()
        self._waiting = None

    def __hash__(self):
        return 0  # the client keeps watches in a set, whose order must not depend on addresses

    async def write(self, request):
        self._request = request.create_request
        self._next = self._request.start_revision or self._member.applied + 1
        self._etcd.watches[self] = None
        self._etcd.later(0.001, self._arrive, self._etcd.sign(rpc.WatchResponse(created=True), self._member.applied))
        self.feed()

    async def read(self):
        if not self._arrived:
            self._waiting = self._etcd.loop.create_future()
            await self._waiting
        response = self._arrived.popleft()
        if isinstance(response, BaseException):
            raise response
        return response

    def cancel(self):
        self._etcd.watches.pop(self, None)
        self._arrive(asyncio.CancelledError())

    def fail(self, error, delay_s=0):
        """Lose the responses in flight, and end the stream."""
        self._etcd.watches.pop(self, None)
        self._in_flight.clear()
        self._etcd.later(delay_s, self._arrive, error)

    def feed(self):
        """Send what the member has applied since the last response."""
        etcd, wanted, applied = self._etcd, self._request, self._member.applied
        if self not in etcd.watches:
            return
        if self._needs_leader and not etcd.has_quorum(self._member):
            self.fail(make_error("UNAVAILABLE", "no leader"))
        elif self._next < etcd.store.compacted <= applied and self._next == wanted.start_revision:
            del etcd.watches[self]
            self._send(rpc.WatchResponse(canceled=True, compact_revision=etcd.store.compacted))
        elif self._next <= applied:
            hidden = Event.DELETE if wanted.NODELETE in wanted.filters else None
            events, self._next = etcd.store.list_events(self._next, applied), applied + 1
            if events := [
                each for each in events if each.type != hidden and is_within(each.kv.key, wanted.key, wanted.range_end)
            ]:
                self._send(rpc.WatchResponse(events=events))

    def _send(self, response):
        etcd, channel = self._etcd, self._channel
        fate = etcd.choose_fate(channel.client, self._request)
        if fate.error or not etcd.links.reachable(self._member.name, channel.client):
            self.fail(grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, details="ping timeout"), GIVE_UP_S)
        else:
            self._in_flight.append(etcd.sign(response, self._member.applied))
            etcd.later(fate.response_s, self._deliver_oldest)

    def _deliver_oldest(self):
        if self._in_flight:
            self._arrive(self._in_flight.popleft())

    def _arrive(self, response):
        self._arrived.append(response)
        if self._waiting is not None and not self._waiting.done() and not self._etcd.loop.is_closed():
            self._waiting.set_result(None)
