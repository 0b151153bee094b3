"""Bugs of the etcd engine."""

from collections.abc import Iterable
from typing import Any

import pytest

from callboard.consensus.etcd_engine import client, reads, snapshots
from callboard.consensus.etcd_engine.client import EtcdClient
from callboard.consensus.etcd_engine.follower import LogFollower
from callboard.consensus.etcd_engine.layout import Head, LogEntry
from callboard.consensus.etcd_engine.proposer import EtcdProposer
from callboard.consensus.etcd_engine.snapshots import Fence
from callboard.consensus.interface import NotApplied
from callboard.protos.generated import etcd_rpc_pb2 as rpc
from harness.seeded_bugs.registry import Bug, Registrar

BUGS: list[Bug] = []
bug = Registrar(BUGS)


@bug("LinearizableMembership")
def etcd_head_is_read_locally(patched: pytest.MonkeyPatch) -> None:
    """The log's head is read without a quorum, so a member in a minority confirms a read."""

    def read(key: bytes, range_end: bytes = b"") -> rpc.RequestOp:
        return rpc.RequestOp(request_range=rpc.RangeRequest(key=key, range_end=range_end, serializable=True))

    patched.setattr(reads, "read", read)


@bug("LinearizableMembership")
def etcd_timeout_is_a_rejection(patched: pytest.MonkeyPatch) -> None:
    """Every error from etcd is taken to mean that the request had no effect."""
    patched.setattr(client, "_is_rejection", lambda error: error.details().startswith("etcdserver: "))


@bug("LinearizableMembership", "DurableMembership")
def etcd_append_ignores_the_head(patched: pytest.MonkeyPatch) -> None:
    """An append does not compare the head, so a late copy of it can overwrite the log."""
    original = EtcdClient.txn

    async def txn(self: EtcdClient, compare: Iterable[rpc.Compare], *steps: Any, timeout_ms: int) -> rpc.TxnResponse:
        kept = [each for each in compare if not (each.key.endswith(b"/head") and each.mod_revision > 0)]
        return await original(self, kept, *steps, timeout_ms=timeout_ms)

    patched.setattr(EtcdClient, "txn", txn)


@bug("ElectionSafety")
def etcd_writes_are_not_fenced(patched: pytest.MonkeyPatch) -> None:
    """A deposed leader can still write."""
    patched.setattr(Fence, "compare", lambda self: client.compare_create(self.key + b"/absent", 0))


@bug("ElectionSafety")
def etcd_lease_is_overestimated(patched: pytest.MonkeyPatch) -> None:
    """A leader counts on a longer lease than etcd has granted."""
    original = EtcdClient.keep_alive

    async def keep_alive(self: EtcdClient, lease_id: int, *, timeout_ms: int) -> int:
        return 2 * await original(self, lease_id, timeout_ms=timeout_ms)

    patched.setattr(EtcdClient, "keep_alive", keep_alive)


@bug("ReplicaAgreement")
def etcd_log_gaps_are_skipped(patched: pytest.MonkeyPatch) -> None:
    """A replica applies an entry although it lacks earlier ones."""
    original = LogFollower.offer

    def offer(self: LogFollower, entry: LogEntry) -> bool:
        self.applied_index = max(self.applied_index, entry.first_index - 1)
        return original(self, entry)

    patched.setattr(LogFollower, "offer", offer)


@bug("DurableMembership")
def etcd_snapshot_deletes_newer_entries(patched: pytest.MonkeyPatch) -> None:
    """A snapshot deletes the whole log, including the entries that were appended while it was written."""

    def delete(key: bytes, range_end: bytes) -> rpc.RequestOp:
        return client.delete(key, range_end.replace(b"/log/0", b"/log/9"))

    patched.setattr(snapshots, "delete", delete)


@bug("DurableMembership")
def etcd_rollback_goes_unnoticed(patched: pytest.MonkeyPatch) -> None:
    """Replicas serve on after etcd was restored from an old backup, with a higher revision."""
    patched.setattr(Head, "check", lambda *_: None)


@bug("LinearizableMembership")
def etcd_shutdown_rejects_sent_commands(patched: pytest.MonkeyPatch) -> None:
    """A replica that stops reports the commands in flight as not applied."""

    def abandon(self: EtcdProposer, why: str) -> None:
        self.close()
        if self._batch is not None:
            self._batch.reject(NotApplied(why))

    patched.setattr(EtcdProposer, "abandon", abandon)
