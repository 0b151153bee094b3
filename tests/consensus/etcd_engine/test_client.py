"""Tests how the etcd client selects an endpoint, and which errors it retries."""

import asyncio
from unittest.mock import AsyncMock

import grpc
import pytest

from callboard.consensus.etcd_engine.client import EtcdClient
from callboard.consensus.etcd_engine.errors import EtcdUnreachable


async def test_failed_call_switches_endpoint_for_all_calls() -> None:
    client = EtcdClient(["127.0.0.1:1", "127.0.0.1:2"])
    await client.open()
    failing = AsyncMock(side_effect=EtcdUnreachable("down"))
    pausing = asyncio.ensure_future(client._repeat("a read", failing, 1000, linearizable=False))
    await asyncio.sleep(0)
    assert client.endpoint == "127.0.0.1:2"
    pausing.cancel()
    await client.close()


@pytest.mark.parametrize("text", ["request timed out", "leader changed", "no leader", "server stopped"])
async def test_proxied_timeouts_and_leader_changes_stay_unknown(text: str) -> None:
    client = EtcdClient(["127.0.0.1:1"])
    await client.open()
    error = grpc.aio.AioRpcError(grpc.StatusCode.UNKNOWN, details=f"etcdserver: {text}")
    with pytest.raises(EtcdUnreachable, match=text) as raised:
        await client._repeat("a write", AsyncMock(side_effect=error), 100, linearizable=False)
    assert raised.value.may_have_run
    await client.close()
