"""In-process replicas of the etcd engine, each with its own breakable link to a real etcd cluster."""

import asyncio
import itertools
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

from callboard.consensus.etcd_engine.engine import EtcdEngine
from callboard.consensus.etcd_engine.errors import EtcdUnreachable
from callboard.consensus.etcd_engine.settings import EtcdSettings
from callboard.consensus.interface import Engine
from callboard.util.addresses import parse_host_port
from harness.cluster.etcd import EtcdCluster
from tests.support.consensus.conformance import LIMITS, Ability, Cluster
from tests.support.consensus.state_machine import ListMachine
from tests.support.transports import Relay

_numbers = itertools.count(1)


class EtcdReplicas(Cluster):
    """Replicas that share one etcd cluster, under a new key prefix. `via` replaces its members' addresses."""

    abilities = frozenset({Ability.DURABLE, Ability.ISOLATE, Ability.COMPACT, Ability.HANG})

    def __init__(
        self,
        replica_ids: Sequence[str],
        etcd: EtcdCluster,
        directory: Path,
        *,
        clock: Callable[[], float] | None = None,
        via: str = "",
        **settings: Any,
    ) -> None:
        super().__init__(replica_ids)
        self.etcd = etcd
        self.prefix = f"/callboard/test-{next(_numbers)}"
        self.directory = directory
        self.links: dict[str, list[Relay]] = {}
        self.endpoints: dict[str, tuple[str, ...]] = {}
        self._clock = clock
        self._targets = (via,) if via else etcd.endpoints
        self._settings = settings

    async def prepare(self) -> None:
        """Start a relay from each replica to each etcd endpoint."""
        for replica_id in self.replica_ids:
            links = [Relay(parse_host_port(endpoint)[1]) for endpoint in self._targets]
            self.links[replica_id] = links
            self.endpoints[replica_id] = tuple([f"127.0.0.1:{await link.start()}" for link in links])

    def build(self, replica_id: str, state_machine: ListMachine) -> Engine:
        """See `Cluster`."""
        more = {} if self._clock is None else {"clock": self._clock}
        settings = EtcdSettings(
            data_dir=self.directory / replica_id,
            endpoints=",".join(self.endpoints[replica_id]),
            prefix=self.prefix,
            **self._settings,
        )
        return EtcdEngine(state_machine, replica_id=replica_id, settings=settings, limits=LIMITS, **more)

    def engine(self, replica_id: str) -> EtcdEngine:
        """Return the running engine as an `EtcdEngine`."""
        engine = self.engines[replica_id]
        assert isinstance(engine, EtcdEngine)
        return engine

    async def kill(self, replica_id: str) -> None:
        """Stop a replica without resigning. As after a crash, its etcd lease remains until it expires."""
        engine = self.engine(replica_id)
        del self.engines[replica_id]
        await engine._shut_down(deregistration=False)

    async def isolate(self, replica_id: str) -> None:
        """Cut the replica off from etcd."""
        for link in self.links[replica_id]:
            link.passing.clear()

    async def heal(self) -> None:
        """Undo every `isolate`."""
        for link in itertools.chain.from_iterable(self.links.values()):
            if not link.passing.is_set():
                link.reset()
                link.passing.set()

    async def compact(self, replica_id: str) -> None:
        """Have the leader write the shared snapshot, then compact etcd's history."""
        written = False
        while not written:  # on a busy machine, a lease can expire or etcd can respond late
            with suppress(EtcdUnreachable):
                written = await self.engine(await self.leader()).write_snapshot()
        await asyncio.to_thread(self.etcd.compact)

    async def __aenter__(self) -> Self:
        await self.prepare()
        try:
            await self.start_all()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Stop the replicas, then their links."""
        await self.heal()
        await super().close()
        for link in itertools.chain.from_iterable(self.links.values()):
            await link.close()
