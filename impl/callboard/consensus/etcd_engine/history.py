"""Compacts etcd's history. That affects every key, so by default it is skipped if other applications have any.

A replica that cannot compact keeps running and reports it, since etcd may compact by itself.
"""

import logging

from callboard.consensus.etcd_engine.client import EtcdClient
from callboard.consensus.etcd_engine.errors import EtcdRejected, EtcdUnreachable
from callboard.consensus.etcd_engine.layout import Keys, find_clusters_of, is_identity

logger = logging.getLogger(__name__)


class History:
    """etcd's history, as far as this replica may compact it. `compact` is the value of --etcd-compact-history."""

    def __init__(self, client: EtcdClient, keys: Keys, *, compact: bool | None, timeout_ms: int) -> None:
        self._client = client
        self._keys = keys
        self._compact = compact
        self._timeout_ms = timeout_ms
        self.obstacle = ""
        """Why the last compaction was skipped or rejected. Empty if it succeeded, or if compaction is off."""

    async def compact(self, revision: int) -> bool:
        """Discard the history before `revision`, if that is wanted and allowed.

        Returns:
            False if it is wanted and did not succeed.
        """
        if self._compact is False:
            return True
        try:
            obstacle = "" if self._compact else await self._find_neighbor()
            if not obstacle:
                await self._client.compact(revision, timeout_ms=self._timeout_ms)
        except (EtcdUnreachable, EtcdRejected) as error:
            if "permission denied" not in str(error):  # the election reports an outage or a wrong password
                return False
            obstacle = "this user may not compact it"
        if obstacle and not self.obstacle:
            remedy = "enable etcd's auto-compaction, and set --etcd-compact-history=false"
            logger.warning("not compacting etcd's history, because %s; %s", obstacle, remedy)
        self.obstacle = obstacle
        return not obstacle

    async def probe(self) -> bool:
        """Update `obstacle` without discarding anything, long before a snapshot needs to. Returns like `compact`."""
        return await self.compact(-1)

    async def _find_neighbor(self) -> str:
        """Return why etcd may be shared, or an empty string if all its keys belong to callboard clusters."""
        start, clusters = b"\0", {self._keys.identity}
        try:
            while key := await self._client.find_key(start, timeout_ms=self._timeout_ms):
                for identity, end in find_clusters_of(key):
                    if identity in clusters or await self._is_cluster(identity):
                        clusters.add(identity)
                        start = end
                        break
                else:
                    return f"another application has keys there, such as {key[:60].decode(errors='replace')!r}"
        except EtcdRejected as error:
            if "permission denied" not in str(error):
                raise
            return "this user cannot see whether other applications have keys there"
        return ""

    async def _is_cluster(self, identity: bytes) -> bool:
        return any(
            is_identity(kv.value) for kv in (await self._client.range(identity, timeout_ms=self._timeout_ms)).kvs
        )
