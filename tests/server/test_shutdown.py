"""Tests that a stopping replica gives up leadership first, and that open streams do not delay it."""

import asyncio

import pytest
from attrs import evolve

from callboard.consensus.interface import Leadership
from callboard.host import MemoryStore, Router
from callboard.protos.generated import host_pb2
from callboard.server.replica import Replica
from callboard.transport import Code, Status
from harness.cluster.processes import DEADLINE_S, open_channel
from tests.support.cart import Cart
from tests.support.replicas import make_host, memory_settings, open_stream, read_status, run_replica, until

LONG_GRACE_MS = 600_000
"""A grace period longer than the test deadline, so that a stream that stays open fails the test."""


async def test_shutdown_closes_streams_with_unavailable() -> None:
    replica = Replica(evolve(memory_settings(), stop_grace_ms=LONG_GRACE_MS))
    await replica.start()
    address = f"127.0.0.1:{replica.grpc_port}"
    host = make_host(replica, "h1", Cart, store=MemoryStore(), namespace="carts")
    try:
        async with asyncio.timeout(DEADLINE_S):
            await host.start()
        async with open_channel(address) as channel, Router(cluster=address, namespace="carts") as router:
            request = host_pb2.WatchRequest(namespace="carts", protocol_version=2)
            watch = await open_stream(channel, "/callboard.host.v1.Placement/Watch", request.SerializeToString())
            assert await watch.read()
            await until(lambda: router._watch.watched is not None, "the router watches")
            async with asyncio.timeout(DEADLINE_S):
                await replica.stop()
                assert await read_status(watch) == Status(Code.UNAVAILABLE, "this replica is shutting down")
    finally:
        await host.kill()
        await replica.stop()


async def test_a_replica_gives_up_leadership_before_draining_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    """A stopping leader must step down first, or no replica would serve hosts until its open calls finish."""
    seen: list[Leadership] = []
    async with run_replica() as replica:
        assert replica._server is not None
        wait_for_calls = replica._server.stop

        async def record_leadership(grace: int) -> None:
            seen.append(replica.engine.leadership())
            await wait_for_calls(grace)

        monkeypatch.setattr(replica._server, "stop", record_leadership)
        await replica.stop()
    assert [leadership.is_local for leadership in seen] == [False]
