"""Tests the etcd engine's linearizable reads."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from callboard.consensus.etcd_engine.errors import EtcdUnreachable
from callboard.consensus.etcd_engine.follower import LogFollower
from callboard.consensus.etcd_engine.layout import Keys, LogEntry, Manifest, compute_checksum, encode
from callboard.consensus.etcd_engine.reads import RETRY_PAUSE_S, LinearizableReads
from callboard.consensus.interface import ReadFailed
from callboard.protos.generated import etcd_rpc_pb2 as rpc
from tests.support.consensus.etcd_store import KEYS, Store


@pytest.mark.virtual_time
async def test_a_linearizable_read_pauses_between_its_attempts() -> None:
    client = Mock(txn=AsyncMock(side_effect=[EtcdUnreachable("down")] * 100))
    reads = LinearizableReads(client, Keys("/test"), Mock(), Mock())
    running = asyncio.ensure_future(reads.run())
    with pytest.raises(ReadFailed, match="down"):
        await reads.wait(timeout_ms=round(9.5 * RETRY_PAUSE_S * 1000))
    assert client.txn.call_count == 10
    running.cancel()


@pytest.mark.virtual_time
async def test_a_follower_reads_the_log_itself_if_its_watch_is_slow() -> None:
    follower = Mock(applied_index=0, _progress=asyncio.Event(), _loading=asyncio.Lock())
    follower.load = AsyncMock(side_effect=lambda: setattr(follower, "applied_index", 5))
    await LogFollower.catch_up(follower, 5)
    assert follower.load.call_count == 1


async def test_a_follower_catches_up_although_snapshots_keep_overtaking_it() -> None:
    """Each read of the log or of a chunk finds that a newer snapshot has just replaced what it wanted."""
    store, state_machine, last = Store(), Mock(), 20

    def write_snapshot(index: int) -> None:
        content, name = b"%d" % index, f"snapshot-{index}"
        for key in [each for each in store.keys if each != KEYS.manifest]:
            store.delete(key)
        store.put(KEYS.chunk(name, 0), content)
        manifest = Manifest(index=index, name=name, chunks=1, size=len(content), sha256=compute_checksum(content))
        store.put(KEYS.manifest, encode(manifest))
        store.put(KEYS.entry(index + 1), encode(LogEntry(first_index=index + 1, token=b"", commands=(b"",))))

    indexes, spared = iter(range(2, last + 1)), iter([False] * 6 + [True, False] * last)

    async def read(key: bytes, end: bytes = b"", **_: int) -> rpc.RangeResponse:
        if key != KEYS.manifest and not next(spared) and (index := next(indexes, None)):
            write_snapshot(index)
        return store.read(rpc.RangeRequest(key=key, range_end=end))

    write_snapshot(1)
    follower = LogFollower(Mock(range=read), KEYS, state_machine, Mock())
    await follower.load()
    assert follower.applied_index == last + 1
    state_machine.restore.assert_called_with(b"%d" % last)
