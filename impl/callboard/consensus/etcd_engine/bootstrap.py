"""Lets a replica join the cluster under its prefix in etcd, or create the cluster."""

from __future__ import annotations

import uuid

from callboard.consensus.etcd_engine.client import EtcdClient, compare_create, put, read
from callboard.consensus.etcd_engine.directory import ENGINE, DirectoryIdentity, ReplicaDirectory
from callboard.consensus.etcd_engine.layout import FORMAT, EtcdIdentity, Head, Keys, decode, encode, end_of
from callboard.consensus.interface import EngineStartError


def check_directory(known: DirectoryIdentity | None, directory: ReplicaDirectory, replica_id: str, prefix: str) -> None:
    """Refuse a directory of another replica or prefix, or one whose data in etcd went back. Raises EngineStartError."""
    if known is None:
        return
    if known.replica_id != replica_id:
        raise EngineStartError(f"directory {directory.path} belongs to replica {known.replica_id}, not {replica_id}")
    if known.prefix != prefix:
        raise EngineStartError(f"directory {directory.path} belongs to etcd prefix {known.prefix}, not {prefix}")
    if known.went_back:
        raise EngineStartError(f"directory {directory.path} cannot be used since this error: {known.went_back}")


async def join_cluster(
    client: EtcdClient,
    keys: Keys,
    directory: ReplicaDirectory,
    replica_id: str,
    *,
    known: DirectoryIdentity | None,
    timeout_ms: int,
) -> str:
    """Create the cluster if the prefix is empty, check that the directory belongs to it, and add this replica.

    `known`: the identity in the directory, None if it is new. Returns the cluster id.

    Raises:
        EngineStartError: they do not fit together.
        EtcdError, CorruptRecord: etcd refuses or cannot be reached, or holds foreign or older data.
    """
    reply = await client.range(keys.identity, timeout_ms=timeout_ms)
    if not reply.kvs:
        if known is not None:
            raise EngineStartError(
                f"etcd has no cluster under prefix {keys.prefix}, but directory {directory.path} belongs to cluster "
                f"{known.cluster_id}: wrong endpoints, or etcd lost its data (then restore a backup)"
            )
        await bootstrap_cluster(client, keys, str(uuid.uuid4()), timeout_ms=timeout_ms)
        reply = await client.range(keys.identity, timeout_ms=timeout_ms)
    identity = decode(EtcdIdentity, keys.identity, reply.kvs[0].value)
    if identity.format != FORMAT:
        raise EngineStartError(f"etcd prefix {keys.prefix} has layout {identity.format}, this version reads {FORMAT}")
    if known is not None and known.cluster_id != identity.cluster_id:
        raise EngineStartError(
            f"cluster id: directory says {known.cluster_id}, etcd prefix {keys.prefix} says {identity.cluster_id}"
        )
    if known is None:
        directory.write_identity(DirectoryIdentity(ENGINE, identity.cluster_id, replica_id, keys.prefix))
    else:
        for head in (await client.range(keys.head, timeout_ms=timeout_ms)).kvs:
            decode(Head, head.key, head.value).check(known.applied_index)
    name = keys.replica(replica_id)
    await client.txn([compare_create(name, 0)], [put(name, b"")], timeout_ms=timeout_ms)
    return identity.cluster_id


async def bootstrap_cluster(client: EtcdClient, keys: Keys, cluster_id: str, *, timeout_ms: int) -> None:
    """Write the cluster's identity and the head of an empty log, unless another replica was quicker.

    Raises:
        EngineStartError: there are keys under the prefix that do not belong to a cluster.
        EtcdError: etcd refuses or cannot be reached.
    """
    everything = read(keys.everything, end_of(keys.everything), limit=1)
    seen = await client.txn([compare_create(keys.identity, 0)], [everything], timeout_ms=timeout_ms)
    if not seen.succeeded:
        return
    unknown = seen.responses[0].response_range.kvs
    if unknown:
        name = unknown[0].key.decode(errors="replace")
        raise EngineStartError(f"etcd prefix {keys.prefix} holds {name}, but no cluster id: choose an unused prefix")
    await client.txn(
        [compare_create(keys.identity, 0)],
        [
            put(keys.identity, encode(EtcdIdentity(format=FORMAT, cluster_id=cluster_id))),
            put(keys.head, encode(Head(index=0, token=b""))),
        ],
        timeout_ms=timeout_ms,
    )
