"""Tests the etcd engine with members that are learners, frozen, slow to elect, or secretive about their alarms."""

import asyncio
import os
from contextlib import aclosing
from unittest.mock import AsyncMock
from urllib.error import HTTPError

import grpc
import pytest

from callboard.consensus.etcd_engine import engine as engine_module
from callboard.consensus.etcd_engine.client import EtcdClient
from callboard.consensus.etcd_engine.errors import EtcdRejected, EtcdUnreachable
from callboard.consensus.etcd_engine.layout import CorruptRecord, Keys, Manifest, encode
from callboard.consensus.etcd_engine.snapshots import read_snapshot
from harness.cluster.etcd import EtcdCluster
from harness.cluster.processes import wait_until
from tests.support.consensus.conformance import TIMEOUT_MS
from tests.support.consensus.etcd_replicas import EtcdReplicas

pytestmark = [pytest.mark.slow, pytest.mark.process]


@pytest.mark.parametrize("text", ["rpc not supported for learner", "not capable"])
async def test_request_that_one_member_cannot_serve_goes_to_the_next(etcd1, text):
    """The first member answers as etcd 3.6 does."""

    class Member(grpc.GenericRpcHandler):
        def service(self, _details):
            async def refuse(_requests, context):
                await context.abort(grpc.StatusCode.FAILED_PRECONDITION, f"etcdserver: {text}")

            return grpc.stream_stream_rpc_method_handler(refuse)

    member = grpc.aio.server(handlers=[Member()])
    client = EtcdClient([f"127.0.0.1:{member.add_insecure_port('127.0.0.1:0')}", *etcd1.endpoints])
    await member.start()
    await client.open()
    try:
        await client.range(b"x", timeout_ms=TIMEOUT_MS)
        assert client.endpoint == etcd1.endpoints[0]
    finally:
        await client.close()
        await member.stop(0)


async def test_watch_leaves_a_frozen_member(tmp_path):
    with EtcdCluster(tmp_path) as etcd:
        client = EtcdClient(etcd.endpoints, attempt_timeout_ms=TIMEOUT_MS)
        await client.open()
        async with aclosing(client.watch(b"/a/", b"/a0", 1, deletions=True)) as watch:
            await anext(watch)
            await etcd.members[0].suspend()
            with pytest.raises(EtcdUnreachable):
                await asyncio.wait_for(anext(watch), 45)  # gRPC's own timeout for a ping is a minute
        await client.close()


async def test_raised_lease_is_used_and_reported(tmp_path, caplog):
    with EtcdCluster(tmp_path / "etcd", arguments=("--election-timeout=2000",)) as etcd:
        async with EtcdReplicas(["a"], etcd, tmp_path) as cluster:
            status = cluster.engine(await cluster.leader()).status()
    assert (status.raised_lease_ms, status.peer_expiry_s) == (3000, 4.5)
    assert caplog.text.count("etcd has raised --etcd-lease to 3 s") == 1


async def test_alarm_is_found_if_only_root_may_read_the_status(tmp_path, monkeypatch):
    monkeypatch.setattr(engine_module, "ETCD_POLL_S", 0.05)
    monkeypatch.setattr(EtcdClient, "status", polls := AsyncMock(side_effect=EtcdRejected("permission denied")))
    with EtcdCluster(tmp_path / "etcd", arguments=("--quota-backend-bytes=1000000",)) as etcd:
        async with EtcdReplicas(["a"], etcd, tmp_path) as cluster:
            engine = cluster.engine(await cluster.leader())
            await wait_until(lambda: polls.call_count > 1, what="a whole poll")
            assert engine.status().alarms == ()
            try:
                while True:
                    await asyncio.to_thread(etcd.put, b"filler", os.urandom(200_000))
            except HTTPError as error:
                error.close()
            await wait_until(lambda: engine.status().alarms == ("NOSPACE",), what="the alarm is reported")


async def test_damaged_manifest_is_refused_at_the_first_missing_chunk(etcd1):
    keys = Keys("/damaged")
    etcd1.put(keys.manifest, encode(Manifest(index=9, name="n", chunks=10**9, size=1, sha256=b"")))
    client = EtcdClient(etcd1.endpoints)
    await client.open()
    with pytest.raises(CorruptRecord, match="incomplete or damaged"):
        await read_snapshot(client, keys, newer_than=0, timeout_ms=TIMEOUT_MS)
    await client.close()
