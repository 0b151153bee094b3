"""Linearizable reads: fetch the log head with a quorum read, then wait until it is applied locally.

Concurrent callers share one read. `wait` always joins the *next* read, so that it starts after the call did.
"""

import asyncio

from callboard.consensus.etcd_engine.client import EtcdClient, read
from callboard.consensus.etcd_engine.election import Election
from callboard.consensus.etcd_engine.errors import EtcdRejected, EtcdUnreachable, WrongEtcd
from callboard.consensus.etcd_engine.follower import LogFollower
from callboard.consensus.etcd_engine.layout import Head, Keys, decode, end_of
from callboard.consensus.interface import ReadFailed
from callboard.util.futures import await_shielded, fail

READ_TIMEOUT_MS = 2000
"""How long the client retries one read of the head. Its callers then join the next."""
RETRY_PAUSE_S = 0.05


class LinearizableReads:
    """Batches one replica's linearizable reads."""

    def __init__(self, client: EtcdClient, keys: Keys, election: Election, follower: LogFollower) -> None:
        self._client = client
        self._keys = keys
        self._election = election
        self._follower = follower
        self._next: asyncio.Future[int] | None = None
        self._wanted = asyncio.Event()
        self._closed: str | None = None

    async def wait(self, *, timeout_ms: int) -> int:
        """See `Engine.read_barrier`."""
        failure = "no response to reading the log head"
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                while True:
                    if self._closed is not None:
                        raise ReadFailed(self._closed)
                    try:
                        await self._follower.catch_up(await await_shielded(self._join_next()))
                    except (EtcdUnreachable, EtcdRejected) as error:
                        failure = str(error)
                        await asyncio.sleep(RETRY_PAUSE_S)
                        continue
                    return self._follower.applied_index
        except TimeoutError:
            raise ReadFailed(f"not confirmed within {timeout_ms} ms: {failure}") from None

    def close(self, why: str) -> None:
        """Fail all waiting and later reads."""
        self._closed = why
        waiting, self._next = self._next, None
        if waiting is not None:
            fail(waiting, EtcdUnreachable(why))

    async def run(self) -> None:
        """Serve waiting reads until cancelled.

        Raises:
            CorruptRecord: A key has an invalid value.
            WrongEtcd: An endpoint belongs to another cluster, or etcd was rolled back.
        """
        while True:
            await self._wanted.wait()
            self._wanted.clear()
            waiting, self._next = self._next, None
            if waiting is None:
                continue
            try:
                waiting.set_result(await self._read_head())
            except (EtcdUnreachable, EtcdRejected) as error:
                fail(waiting, error)
            finally:
                fail(waiting, EtcdUnreachable("the engine is stopping"))

    def _join_next(self) -> asyncio.Future[int]:
        if self._next is None:
            self._next = asyncio.get_running_loop().create_future()
            self._wanted.set()
        return self._next

    async def _read_head(self) -> int:
        start, applied_before = self._keys.election, self._follower.applied_index
        steps = [read(start, end_of(start)), read(self._keys.head)]
        reply = await self._client.txn([], steps, timeout_ms=READ_TIMEOUT_MS)
        self._election.apply_reply(reply, applied_before)
        kvs = reply.responses[1].response_range.kvs
        if not kvs:
            raise WrongEtcd(
                f"etcd has no log head under prefix {self._keys.prefix}: its data was rolled back or deleted"
            )
        return decode(Head, kvs[0].key, kvs[0].value).index
