"""Clusters of the etcd engine without servers: real engines on virtual time, against a model of etcd."""

from contextlib import suppress
from random import Random

from callboard.consensus.etcd_engine.engine import EtcdEngine
from callboard.consensus.etcd_engine.errors import EtcdUnreachable
from callboard.consensus.etcd_engine.settings import EtcdSettings
from callboard.testing.links import Links
from tests.support.consensus.conformance import LIMITS
from tests.support.consensus.etcd_model import EtcdModel
from tests.support.consensus.etcd_store import KEYS
from tests.support.consensus.processes import ProcessCluster


class ModelEtcdCluster(ProcessCluster):
    """Replicas with the etcd engine, which run inside `with cluster.etcd.serve()`. `settings` go to `EtcdSettings`."""

    def __init__(self, replica_ids, directory, *, members=3, limits=LIMITS, **settings):
        super().__init__(replica_ids, Links(Random(0)))
        self.etcd = EtcdModel(self.links, members)
        self._directory = directory
        self._limits = limits
        self._settings = {"prefix": KEYS.prefix, "allow_plaintext": True, **settings}
        self._newest = {}

    def build(self, replica_id, state_machine):
        """See `Cluster`. Each replica tries another member first."""
        first = self.replica_ids.index(replica_id) % len(self.etcd.endpoints)
        endpoints = ",".join(self.etcd.endpoints[first:] + self.etcd.endpoints[:first])
        settings = EtcdSettings(data_dir=self._directory / replica_id, endpoints=endpoints, **self._settings)
        engine = self._newest[replica_id] = EtcdEngine(
            state_machine, replica_id=replica_id, settings=settings, limits=self._limits, clock=self.loop.time
        )
        return engine

    def kill_replica(self, name):
        """See `ProcessCluster`."""
        super().kill_replica(name)
        self._newest[name]._directory.unlock()

    async def isolate(self, replica_id):
        """See `Cluster`."""
        for member in self.etcd.members:
            self.links.cut(replica_id, member)

    async def compact(self, replica_id):
        """Have the leader write the shared snapshot, then compact etcd's history."""
        while True:
            leader = await self.leader()
            with suppress(EtcdUnreachable):
                if await self.replicas[leader].start(self.engines[leader].write_snapshot()):
                    break
        self.etcd.store.compacted = self.etcd.store.revision
