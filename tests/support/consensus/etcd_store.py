"""An in-memory model of etcd's key space and transactions."""

from __future__ import annotations

from attrs import define, field

from callboard.consensus.etcd_engine.layout import Keys, LogEntry, decode, end_of
from callboard.protos.generated import etcd_kv_pb2 as kv_messages
from callboard.protos.generated import etcd_rpc_pb2 as rpc

KEYS = Keys("/model")


@define
class Store:
    """Keys with their revisions, and transactions over them."""

    revision: int = 1
    keys: dict[bytes, kv_messages.KeyValue] = field(factory=dict)

    def put(self, key: bytes, value: bytes) -> None:
        """Write a key in a revision of its own."""
        self.txn(rpc.TxnRequest(success=[rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=value))]))

    def delete(self, key: bytes) -> None:
        """Delete a key in a revision of its own."""
        self.revision += 1
        self.keys.pop(key, None)

    def range(self, key: bytes, range_end: bytes = b"") -> list[kv_messages.KeyValue]:
        """Read a key, or a range in key order."""
        return [kv for name, kv in sorted(self.keys.items()) if name == key or key < name < range_end]

    def holds(self, compare: rpc.Compare) -> bool:
        """Return whether a comparison (for equality of a revision) is true."""
        found = self.keys.get(compare.key, kv_messages.KeyValue())
        if compare.target == rpc.Compare.CREATE:
            return found.create_revision == compare.create_revision
        return found.mod_revision == compare.mod_revision

    def txn(self, request: rpc.TxnRequest) -> rpc.TxnResponse:
        """Run a transaction."""
        succeeded = all(self.holds(compare) for compare in request.compare)
        steps = request.success if succeeded else request.failure
        if any(step.WhichOneof("request") != "request_range" for step in steps):
            self.revision += 1
        response = rpc.TxnResponse(succeeded=succeeded, header=rpc.ResponseHeader(revision=self.revision))
        for step in steps:
            reply = response.responses.add()
            if step.WhichOneof("request") == "request_range":
                found = self.keys.get(step.request_range.key)
                reply.response_range.CopyFrom(rpc.RangeResponse(kvs=[found] if found else []))
                continue
            if step.WhichOneof("request") == "request_delete_range":
                for kv in self.range(step.request_delete_range.key, step.request_delete_range.range_end):
                    del self.keys[kv.key]
                continue
            put = step.request_put
            old = self.keys.get(put.key)
            self.keys[put.key] = kv_messages.KeyValue(
                key=put.key,
                value=put.value,
                create_revision=old.create_revision if old else self.revision,
                mod_revision=self.revision,
            )
        return response

    def log(self) -> list[bytes]:
        """Return all committed commands in order."""
        start, end = KEYS.log, end_of(KEYS.log)
        entries = [decode(LogEntry, key, kv.value) for key, kv in sorted(self.keys.items()) if start <= key < end]
        return [command for entry in entries for command in entry.commands]
