"""Tests the etcd engine's linearizable reads."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from callboard.consensus.etcd_engine.errors import EtcdUnreachable
from callboard.consensus.etcd_engine.follower import LogFollower
from callboard.consensus.etcd_engine.layout import Keys
from callboard.consensus.etcd_engine.reads import RETRY_PAUSE_S, LinearizableReads
from callboard.consensus.interface import ReadFailed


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
