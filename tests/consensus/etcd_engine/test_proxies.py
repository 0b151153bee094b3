"""Tests the etcd client behind etcd's gRPC proxy, and behind a TCP load balancer."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from callboard.consensus.etcd_engine.client import REDIAL_INTERVAL_S, EtcdClient, put
from callboard.consensus.etcd_engine.errors import EtcdRejected, EtcdUnreachable
from harness.cluster.etcd import EtcdCluster
from tests.support.consensus.conformance import TIMEOUT_MS, eventually
from tests.support.consensus.etcd_replicas import EtcdReplicas
from tests.support.transports import Relay

pytestmark = [pytest.mark.slow, pytest.mark.process]


@asynccontextmanager
async def connect(address: str, **options: Any) -> AsyncIterator[EtcdClient]:
    client = EtcdClient([address], **options)
    await client.open()
    try:
        yield client
    finally:
        await client.close()


@asynccontextmanager
async def connect_to_balancer(etcd: EtcdCluster, **options: Any) -> AsyncIterator[tuple[EtcdClient, Relay, Relay]]:
    """Yield a connected client, its load balancer, and the link that only its first connection uses."""
    first_link = Relay(etcd.members[0].port)
    balancer = Relay(await first_link.start())
    try:
        async with connect(f"127.0.0.1:{await balancer.start()}", attempt_timeout_ms=TIMEOUT_MS, **options) as client:
            await client.range(b"x", timeout_ms=TIMEOUT_MS)
            balancer.port = etcd.members[0].port
            yield client, balancer, first_link
    finally:
        await balancer.close()
        await first_link.close()


async def test_replica_behind_proxy_recovers_from_lost_lease(etcd1: EtcdCluster, tmp_path: Path) -> None:
    with etcd1.run_proxy() as proxy:
        async with EtcdReplicas(["a"], etcd1, tmp_path, via=proxy) as cluster:
            engine = cluster.engine(await cluster.leader())
            term = engine.leadership().term
            await engine._client.revoke_lease(engine._election.lease_id, timeout_ms=TIMEOUT_MS)
            await eventually(lambda: engine.leadership().term > term, "a new term")
            await cluster.append(b"after the loss")
            await cluster.stop("a")
            await cluster.start("a")
            await cluster.append(b"after a restart")


async def test_rejections_behind_proxy_are_definite(tmp_path: Path) -> None:
    with EtcdCluster(tmp_path) as etcd, etcd.run_proxy() as proxy:
        etcd.add_user("keeper", "secret", prefix="/ours/", root_password="secret")
        async with (
            connect(proxy, user="keeper", password="secret") as client,
            connect(proxy, user="keeper", password="wrong") as impostor,
            connect(proxy) as anonymous,
        ):
            for caller, write, text in (
                (client, put(b"/theirs", b""), "permission denied"),
                (client, put(b"/ours/a", b"", lease_id=7), "lease not found"),
                (impostor, put(b"/ours/a", b""), "authentication failed"),
                (anonymous, put(b"/ours/a", b""), "user name is empty"),
            ):
                with pytest.raises(EtcdRejected, match=text) as raised:
                    await caller.txn([], [write], timeout_ms=TIMEOUT_MS)
                assert not raised.value.may_have_run


async def test_repeated_compaction_behind_proxy_succeeds(etcd1: EtcdCluster) -> None:
    with etcd1.run_proxy() as proxy:
        async with connect(proxy) as client:
            written = await client.txn([], [put(b"x", b"")], timeout_ms=TIMEOUT_MS)
            for _ in range(2):
                await client.compact(written.header.revision, timeout_ms=TIMEOUT_MS)


async def test_hung_member_is_left_while_its_calls_finish(etcd1: EtcdCluster) -> None:
    async with (
        connect_to_balancer(etcd1) as (client, balancer, first_link),
        aclosing(client.watch(b"a", b"b", 0, deletions=True)) as watch,
    ):
        assert (await anext(watch)).created
        first_link.passing.clear()
        slow = asyncio.ensure_future(client.grant_lease(11, 600, timeout_ms=TIMEOUT_MS))
        with pytest.raises(EtcdUnreachable) as raised:
            await client.txn([], [put(b"late", b"")], timeout_ms=100)
        assert raised.value.may_have_run
        with pytest.raises(EtcdUnreachable, match="was replaced"):
            await anext(watch)
        await client.range(b"x", timeout_ms=TIMEOUT_MS)
        first_link.passing.set()
        assert await slow == 600
        await eventually(lambda: sum(not each.done() for each in balancer.connections) == 1, "the old one closes")


async def test_rejection_on_new_connection_leaves_first_attempt_unknown(etcd1: EtcdCluster) -> None:
    async with connect_to_balancer(etcd1) as (client, _, first_link):
        first_link.passing.clear()
        write = asyncio.ensure_future(client.txn([], [put(b"x", b"", lease_id=7)], timeout_ms=TIMEOUT_MS))
        with pytest.raises(EtcdUnreachable):
            await client.range(b"x", timeout_ms=100)
        first_link.reset()
        with pytest.raises(EtcdRejected, match="lease not found") as raised:
            await write
        assert raised.value.may_have_run


async def test_login_on_hung_member_does_not_block_the_new_connection(etcd1: EtcdCluster) -> None:
    async with connect_to_balancer(etcd1, user="keeper", password="secret") as (client, _, first_link):
        hung = client._get_endpoint()
        hung.login = client._spawn(asyncio.sleep(3600))  # a real one would time out before this test does
        first_link.passing.clear()
        client._token = None
        with pytest.raises(EtcdUnreachable, match="login as keeper timed out"):
            await client.range(b"x", timeout_ms=100)
        await eventually(lambda: hung.is_retired, "the client has redialed")
        await client.range(b"x", timeout_ms=TIMEOUT_MS)


async def test_connection_is_kept_if_no_new_one_can_be_made(etcd1: EtcdCluster) -> None:
    async with connect_to_balancer(etcd1) as (client, balancer, first_link):
        balancer.port = 1
        first_link.passing.clear()
        with pytest.raises(EtcdUnreachable):
            await client.range(b"x", timeout_ms=100)
        await eventually(lambda: len(balancer.connections) > 1, "the client redials")
        first_link.passing.set()
        await client.range(b"x", timeout_ms=TIMEOUT_MS)


async def test_redials_are_rate_limited(tmp_path: Path) -> None:
    """A member without a quorum accepts connections, but answers no read."""
    clock = asyncio.get_running_loop().time
    with EtcdCluster(tmp_path, 2) as etcd:
        async with connect_to_balancer(etcd) as (client, balancer, _):
            etcd.members[1].kill()
            began_s = clock()
            while len(balancer.connections) < 6:
                assert clock() - began_s < TIMEOUT_MS / 1000, "the client does not redial"
                with pytest.raises(EtcdUnreachable):
                    await client.range(b"x", timeout_ms=10)
            assert clock() - began_s >= 2 * REDIAL_INTERVAL_S
