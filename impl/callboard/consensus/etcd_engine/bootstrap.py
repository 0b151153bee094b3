"""Joins or creates the cluster under an etcd prefix."""

import uuid

from callboard.consensus.etcd_engine.client import (
    EtcdClient,
    compare_create,
    compare_empty,
    compare_modified,
    put,
    read,
)
from callboard.consensus.etcd_engine.directory import ENGINE, DirectoryIdentity, ReplicaDirectory
from callboard.consensus.etcd_engine.errors import EtcdRejected
from callboard.consensus.etcd_engine.layout import (
    FORMAT,
    EtcdIdentity,
    Head,
    Keys,
    decode,
    encode,
    end_of,
    find_clusters_of,
    is_identity,
)
from callboard.consensus.interface import EngineStartError
from callboard.protos.generated import etcd_rpc_pb2 as rpc


def check_directory(known: DirectoryIdentity | None, directory: ReplicaDirectory, replica_id: str, prefix: str) -> None:
    """Check that this replica may use the directory.

    Raises:
        EngineStartError: It belongs to another replica or prefix, or has recorded an etcd rollback.
    """
    if known is None:
        return
    if known.replica_id != replica_id:
        raise EngineStartError(
            f"directory {directory.path} belongs to replica {known.replica_id}, not {replica_id}: correct --id or "
            "--data-dir. A new replica needs a new directory"
        )
    if known.prefix != prefix:
        raise EngineStartError(
            f"directory {directory.path} belongs to etcd prefix {known.prefix}, not {prefix}: correct --etcd-prefix "
            "or --data-dir. To use the new prefix, as for a restore, move the directory aside"
        )
    if known.went_back:
        raise EngineStartError(
            f"directory {directory.path} cannot be used because of an earlier error: {known.went_back}. If "
            "--etcd-endpoints only named an old copy of etcd, correct it and move the directory aside"
        )


async def join_cluster(
    client: EtcdClient,
    keys: Keys,
    directory: ReplicaDirectory,
    replica_id: str,
    *,
    known: DirectoryIdentity | None,
    timeout_ms: int,
) -> str:
    """Register this replica, creating the cluster if the prefix is empty.

    `known` is the identity stored in the directory, or None if the directory is new.

    Returns:
        The cluster ID.

    Raises:
        EngineStartError: The data in etcd does not match the directory or this release.
        EtcdError: etcd is unreachable, rejected a request, or was rolled back.
        CorruptRecord: A key has an invalid value.
    """
    reply = await client.range(keys.identity, timeout_ms=timeout_ms)
    while not reply.kvs:
        if known is not None:
            raise EngineStartError(
                f"etcd has no cluster under prefix {keys.prefix}, but directory {directory.path} belongs to cluster "
                f"{known.cluster_id}: correct --etcd-endpoints. If etcd has lost its data, move the directory aside "
                "and restore a backup"
            )
        await bootstrap_cluster(client, keys, str(uuid.uuid4()), timeout_ms=timeout_ms)
        reply = await client.range(keys.identity, timeout_ms=timeout_ms)
    identity = decode(EtcdIdentity, keys.identity, reply.kvs[0].value)
    if identity.format != FORMAT:
        raise EngineStartError(
            f"etcd prefix {keys.prefix} has layout {identity.format}, this version reads {FORMAT}: run the version of "
            "callboard that wrote it"
        )
    if known is not None and known.cluster_id != identity.cluster_id:
        raise EngineStartError(
            f"the directory has cluster id {known.cluster_id}, but etcd prefix {keys.prefix} has {identity.cluster_id}"
            ": correct --etcd-endpoints or --data-dir. To join the cluster in etcd, move the directory aside"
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
    """Write the cluster's identity and the head of an empty log, unless a concurrent start gets in the way.

    Raises:
        EngineStartError: The prefix contains other keys, or is inside another cluster's prefix.
        EtcdError: etcd is unreachable or rejected a request.
    """
    start, end = keys.everything, end_of(keys.everything)
    seen = await client.txn([compare_create(keys.identity, 0)], [read(start, end, limit=1)], timeout_ms=timeout_ms)
    if not seen.succeeded:
        return
    unknown = seen.responses[0].response_range.kvs
    if unknown:
        name = unknown[0].key.decode(errors="replace")
        raise EngineStartError(
            f"etcd prefix {keys.prefix} holds {name}, but no cluster id: choose an unused --etcd-prefix, with no other "
            "cluster's prefix inside it"
        )
    await client.txn(
        [compare_empty(start, end), *await _check_outer_prefixes(client, keys, timeout_ms=timeout_ms)],
        [
            put(keys.identity, encode(EtcdIdentity(format=FORMAT, cluster_id=cluster_id))),
            put(keys.head, encode(Head(index=0, token=b""))),
        ],
        timeout_ms=timeout_ms,
    )


async def _check_outer_prefixes(client: EtcdClient, keys: Keys, *, timeout_ms: int) -> list[rpc.Compare]:
    """Check that no cluster's prefix contains this one: it could read or delete this one's keys as its own.

    Returns:
        The conditions under which that is still true.

    Raises:
        EngineStartError: One does, or this user cannot rule out one that would be harmed.
        EtcdRejected: etcd rejected a request.
    """
    conditions = []
    outer_prefixes = [keys.prefix[:end] for end, each in enumerate(keys.prefix) if each == "/"]
    for outer in (Keys(prefix) for prefix in outer_prefixes if prefix and not prefix.endswith("/")):
        try:
            found = (await client.range(outer.identity, timeout_ms=timeout_ms)).kvs
        except EtcdRejected as error:
            if "permission denied" not in str(error):
                raise
            if outer.identity in dict(find_clusters_of(keys.everything)):
                raise EngineStartError(
                    f"etcd prefix {keys.prefix} would be among the keys of a cluster under {outer.prefix}, and this "
                    "user cannot see whether there is one: choose another --etcd-prefix"
                ) from None
            continue
        if found and is_identity(found[0].value):
            raise EngineStartError(
                f"etcd prefix {keys.prefix} is inside {outer.prefix}, the prefix of another cluster: choose an "
                f"--etcd-prefix beside it, such as {outer.prefix}-2"
            )
        conditions.append(compare_modified(outer.identity, found[0].mod_revision if found else 0))
    return conditions
