"""Tests how the etcd client selects an endpoint."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from callboard.consensus.etcd_engine.client import EtcdClient
from callboard.consensus.etcd_engine.errors import EtcdUnreachable


@pytest.mark.virtual_time
async def test_failed_call_switches_endpoint_for_all_calls() -> None:
    client = EtcdClient([])
    client._endpoints = [Mock(), working := Mock()]
    failing = AsyncMock(side_effect=EtcdUnreachable("down"))
    pausing = asyncio.ensure_future(client._repeat("a read", failing, 1000, linearizable=False))
    await asyncio.sleep(0)
    assert client._get_endpoint() is working
    pausing.cancel()
