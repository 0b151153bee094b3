"""An in-memory model of etcd's key space: transactions, leases and history. test_model.py compares it with etcd."""

import operator
from bisect import bisect_left

import grpc
from attrs import define, field

from callboard.consensus.etcd_engine.layout import Keys, LogEntry, decode, end_of
from callboard.protos.generated import etcd_rpc_pb2 as rpc
from callboard.protos.generated.etcd_kv_pb2 import Event, KeyValue

KEYS = Keys("/model")
RELATIONS = {
    rpc.Compare.EQUAL: operator.eq,
    rpc.Compare.GREATER: operator.gt,
    rpc.Compare.LESS: operator.lt,
    rpc.Compare.NOT_EQUAL: operator.ne,
}
TARGETS = {
    rpc.Compare.VERSION: "version",
    rpc.Compare.CREATE: "create_revision",
    rpc.Compare.MOD: "mod_revision",
    rpc.Compare.VALUE: "value",
    rpc.Compare.LEASE: "lease",
}


def make_error(code, text):
    """Return the error that a gRPC client raises for one of etcd's answers."""
    return grpc.aio.AioRpcError(grpc.StatusCode[code], details=f"etcdserver: {text}")


def is_within(name, key, range_end):
    """Return whether a request for `key` and `range_end` covers `name`."""
    return key <= name and (range_end == b"\0" or name < range_end) if range_end else name == key


def is_serializable(request):
    """Return whether a member answers this transaction by itself, without a quorum."""
    return all(step.request_range.serializable for step in (*request.success, *request.failure))


@define
class Store:
    """Keys with their revisions, and transactions over them."""

    revision: int = 1
    keys: dict[bytes, KeyValue] = field(factory=dict)
    leases: dict[int, int] = field(factory=dict)
    """The TTL of each lease, in seconds."""
    events: list[Event] = field(factory=list)
    """All changes, including compacted ones."""
    compacted: int = -1

    def put(self, key, value):
        """Write a key in a revision of its own."""
        self.txn(rpc.TxnRequest(success=[{"request_put": {"key": key, "value": value}}]))

    def delete(self, key):
        """Delete a key in a revision of its own."""
        self.txn(rpc.TxnRequest(success=[{"request_delete_range": {"key": key}}]))

    def range(self, key, range_end=b""):
        """Read a key, or a range in key order."""
        if not range_end:
            return [self.keys[key]] if key in self.keys else []
        end = b"\xff" * 8 if range_end == b"\0" else range_end
        return [self.keys[name] for name in sorted([name for name in self.keys if key <= name < end])]

    def read(self, request):
        """Answer a RangeRequest."""
        found = self.range(request.key, request.range_end)
        page = found[: request.limit or None]
        response = rpc.RangeResponse(header={"revision": self.revision}, kvs=page, more=len(page) < len(found))
        for kv in response.kvs if request.keys_only else ():
            kv.ClearField("value")
        return response

    def holds(self, compare):
        """Return whether a comparison is true."""
        found, target = self.range(compare.key, compare.range_end), TARGETS[compare.target]
        if not found and target == "value":
            return False
        relation, wanted = RELATIONS[compare.result], getattr(compare, target)
        return all(relation(getattr(kv, target), wanted) for kv in found or [KeyValue()])

    def txn(self, request):
        """Run a transaction."""
        succeeded = all(self.holds(compare) for compare in request.compare)
        steps = request.success if succeeded else request.failure
        if any(step.request_put.lease and step.request_put.lease not in self.leases for step in steps):
            raise make_error("NOT_FOUND", "requested lease not found")
        response, revision = rpc.TxnResponse(succeeded=succeeded), self.revision + 1
        for step in steps:
            reply, kind = response.responses.add(), step.WhichOneof("request")
            if kind == "request_range":
                reply.response_range.CopyFrom(self.read(step.request_range))
            elif kind == "request_delete_range":
                self._remove(self.range(step.request_delete_range.key, step.request_delete_range.range_end), revision)
            else:
                put = step.request_put
                old = self.keys.get(put.key) or KeyValue(create_revision=revision)
                revisions = {"create_revision": old.create_revision, "mod_revision": revision}
                new = KeyValue(key=put.key, value=put.value, lease=put.lease, version=old.version + 1, **revisions)
                self._apply(Event(kv=new))
        response.header.revision = self.revision
        return response

    def grant(self, lease_id, ttl_s):
        """Create a lease."""
        if lease_id in self.leases:
            raise make_error("FAILED_PRECONDITION", "lease already exists")
        self.leases[lease_id] = ttl_s

    def revoke(self, lease_id):
        """End a lease, and delete its keys."""
        if self.leases.pop(lease_id, None) is None:
            raise make_error("NOT_FOUND", "requested lease not found")
        self._remove([kv for kv in self.range(b"\0", b"\0") if kv.lease == lease_id], self.revision + 1)

    def compact(self, revision):
        """Discard the history before `revision`."""
        if revision <= self.compacted:
            raise make_error("OUT_OF_RANGE", "mvcc: required revision has been compacted")
        if revision > self.revision:
            raise make_error("OUT_OF_RANGE", "mvcc: required revision is a future revision")
        self.compacted = revision

    def list_events(self, first, last):
        """Return the changes from revision `first` through `last`."""
        start, stop = (
            bisect_left(self.events, each, key=lambda one: one.kv.mod_revision) for each in (first, last + 1)
        )
        return self.events[start:stop]

    def at(self, revision):
        """Return the keys as they were at `revision`, without leases."""
        past = Store()
        for event in self.list_events(0, revision):
            past._apply(event)
        return past

    def _remove(self, kvs, revision):
        for kv in kvs:
            self._apply(Event(type=Event.DELETE, kv={"key": kv.key, "mod_revision": revision}))

    def _apply(self, event):
        self.events.append(event)
        self.revision = event.kv.mod_revision
        if event.type == Event.DELETE:
            del self.keys[event.kv.key]
        else:
            self.keys[event.kv.key] = event.kv

    def log(self):
        """Return all committed commands in order."""
        entries = [decode(LogEntry, kv.key, kv.value) for kv in self.range(KEYS.log, end_of(KEYS.log))]
        return [command for entry in entries for command in entry.commands]
