"""Tests both sides of the host protocol over gRPC with a real replica."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest
from attrs import evolve
from structlog.testing import capture_logs

from callboard.core.hosts.tables import TableDelta
from callboard.core.state.slot_records import HandoffSettings
from callboard.core.state.versions import Policy
from callboard.host import Host, HostRefusedError, MemoryStore, Router
from callboard.protos import convert
from callboard.protos.generated import admin_pb2, host_pb2
from callboard.server.hosts import driver
from callboard.server.hosts.stream import HostSender, HostStream, LeaderContact, LeaderRoute
from callboard.server.leader.epoch import NamespaceRejectedError
from callboard.server.replica import Replica
from callboard.server.settings import HostServiceSettings
from callboard.testing import ActorTestCluster
from callboard.testing.cluster import NAMESPACE
from callboard.transport import Code, ServerCall, Status, StatusError, StreamCall
from callboard.util.notifier import ChangeNotifier
from harness.cluster.processes import open_channel
from tests.support.cart import Cart
from tests.support.replicas import (
    LONG_TIMEOUTS,
    connect_sidecar,
    make_host,
    make_report,
    memory_settings,
    open_stream,
    read_status,
    run_replica,
    until,
)

PLACEMENT = "/callboard.host.v1.Placement"


@pytest.fixture
async def replica() -> AsyncIterator[Replica]:
    async with run_replica(
        evolve(memory_settings(), host_service=HostServiceSettings(slot_bits=4, handoff=LONG_TIMEOUTS))
    ) as replica:
        yield replica


def make_cart_host(replica: Replica, name: str, store_id: str = "store", **options: Any) -> Host:
    """Return a host of namespace carts, with its own memory store whose id is `store_id`."""
    store = MemoryStore()
    store.store_id = store_id
    return make_host(replica, name, Cart, store=store, namespace="carts", **options)


@pytest.mark.slow
async def test_removed_host_rejoins_as_new_incarnation() -> None:
    """A removed host that is still running must rejoin and get its slots back before its old lease would expire."""
    # Closing the old stream often loses the deregistration, so the host repeats it on the next stream.
    async with ActorTestCluster([Cart]) as cluster:
        began_ms, runner = cluster.clock.now_ms(), cluster.hosts["host-1"]._membership.runner
        for _ in range(5):
            before = runner.protocol.incarnation
            await cluster.operate("RemoveHost", admin_pb2.RemoveHostRequest(namespace=NAMESPACE, host="host-1"))
            await cluster.until(lambda old=before: runner.protocol.incarnation > old and cluster.settled())  # type: ignore[misc]
        assert cluster.clock.now_ms() - began_ms < HandoffSettings().lease_ms


@pytest.mark.parametrize("policy", [Policy.EXCLUSIVE, Policy.EVENTUAL])
async def test_first_hello_creates_namespace_from_settings(policy: Policy) -> None:
    service_settings = HostServiceSettings(policy=policy, slot_bits=5, handoff=LONG_TIMEOUTS)
    async with run_replica(evolve(memory_settings(), host_service=service_settings)) as replica:
        other = Policy.EVENTUAL if policy is Policy.EXCLUSIVE else Policy.EXCLUSIVE
        with pytest.raises(HostRefusedError, match=f"has policy {other}, but namespace carts has {policy}: set"):
            await make_cart_host(replica, "h1", policy=other).start()
        created = replica.state.host_namespaces["carts"]
        assert (created.policy, created.slot_bits, created.settings) == (policy, 5, LONG_TIMEOUTS)
        async with make_cart_host(replica, "h1", policy=policy) as joined:
            assert await joined.client.actor(Cart, "a").add() == 1


async def test_concurrent_joins_agree_on_one_store(replica: Replica) -> None:
    hosts = [make_cart_host(replica, f"h{number}", f"file-{number % 2}") for number in range(4)]
    replies = await asyncio.gather(*(each.start() for each in hosts), return_exceptions=True)
    rejected = [reply for reply in replies if isinstance(reply, HostRefusedError)]
    assert len(rejected) == 2
    assert all("hosts of one namespace need the same store" in str(reply) for reply in rejected)
    assert len({member.host.store_id for member in replica.state.host_namespaces["carts"].members.values()}) == 1
    await asyncio.gather(*(each.kill() for each in hosts))


@pytest.mark.slow
async def test_tables_are_encoded_once_for_all_recipients(monkeypatch: pytest.MonkeyPatch) -> None:
    encode, encoded = convert.encode_delta, Counter[tuple[int, int]]()

    def encode_and_count(delta: TableDelta) -> host_pb2.TableDelta:
        encoded[delta.from_version, delta.to_version] += 1
        return encode(delta)

    async with ActorTestCluster([Cart], hosts=5) as cluster, AsyncExitStack() as stack:
        system, address = cluster._simulated.make_system("more routers"), cluster._simulated.addresses
        routers = [Router(cluster=address, namespace=NAMESPACE, system=system) for _ in range(5)]
        for router in routers:
            await stack.enter_async_context(router)
        await cluster.until(
            lambda: all(router._watch.view is not None for router in routers), "every router has a table"
        )
        monkeypatch.setattr(convert, "encode_delta", encode_and_count)
        await cluster.add_host()
        await cluster.until(
            lambda: all(len(router._watch.view.hosts if router._watch.view else ()) == 6 for router in routers)
        )
    assert sorted(encoded.values()) == [1, 2], (
        "expected one snapshot for the new host, and one delta each for hosts and watchers"
    )


async def test_tables_that_are_too_large_are_not_sent(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(driver, "TABLE_BYTES_MAX", 10)
    async with make_cart_host(replica, "h1") as joined:
        await until(lambda: joined._membership.runner.connection.streams_ended > 0, "the host's stream is closed")
        assert joined._membership.view is None
        await until(lambda: bool(replica.failing.list_persistent()), "the failure is reported as persistent")
        assert "use fewer slot bits" in replica.failing.list_persistent()[0]
        monkeypatch.undo()
        assert await joined.client.actor(Cart, "a").add() == 1


async def test_python_hosts_and_sidecars_cannot_share_a_namespace(replica: Replica) -> None:
    report = make_report("10.0.0.1:50002", "Cart")
    async with connect_sidecar(replica.grpc_port, report) as dapr:
        await dapr.complete_round(report)
        with pytest.raises(HostRefusedError, match="namespace default is for Dapr sidecars: give this host another"):
            await make_host(replica, "h1", Cart, store=MemoryStore()).start()
    assert replica.leader_epoch is not None
    await replica.leader_epoch.leader_runner("shop")
    with pytest.raises(NamespaceRejectedError, match="namespace shop is for Python hosts: give this sidecar another"):
        await replica.leader_epoch.runner("shop")


async def test_the_log_names_a_sidecar_that_disconnects(replica: Replica) -> None:
    report = make_report("10.0.0.1:50002", "Cart")
    with capture_logs() as logs:
        async with connect_sidecar(replica.grpc_port, report) as dapr:
            await dapr.complete_round(report)
        line = {"event": "sidecars disconnected", "host": report.name}
        await until(lambda: any(line.items() <= each.items() for each in logs), "the leader logs the disconnect")


async def read_table(watch: StreamCall) -> TableDelta:
    """Read updates until one contains a table, and return that table."""
    while True:
        update = host_pb2.WatchUpdate.FromString(await watch.read() or b"")
        if update.HasField("table"):
            return convert.decode_delta(update.table)


async def test_leaderless_replica_does_not_report_missing_namespace(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A replica without a leader must not claim that a namespace is missing, because its own log may be incomplete."""
    request = host_pb2.WatchRequest(namespace="unknown", protocol_version=convert.PROTOCOL_VERSION)
    async with open_channel(f"127.0.0.1:{replica.grpc_port}") as channel:
        with monkeypatch.context() as patch:
            patch.setattr(replica.engine, "leadership", lambda: SimpleNamespace(leader=None))
            watch = await open_stream(channel, f"{PLACEMENT}/Watch", request.SerializeToString())
            with pytest.raises(StatusError, match="no leader is known"):
                await watch.read()
            assert replica.explain_not_ready() == "no leader is known: an election"


@pytest.mark.slow
async def test_watch_sends_snapshot_then_deltas(replica: Replica) -> None:
    async with make_cart_host(replica, "h1"), open_channel(f"127.0.0.1:{replica.grpc_port}") as channel:
        unknown = host_pb2.WatchRequest(namespace="carts", protocol_version=9)
        watch = await open_stream(channel, f"{PLACEMENT}/Watch", unknown.SerializeToString())
        with pytest.raises(StatusError, match="protocol_version 9 is not supported; this replica supports 2"):
            await watch.read()
        request = host_pb2.WatchRequest(namespace="carts", protocol_version=convert.PROTOCOL_VERSION)
        watch = await open_stream(channel, f"{PLACEMENT}/Watch", request.SerializeToString())
        update = host_pb2.WatchUpdate.FromString(await watch.read() or b"")
        assert (update.leader_known, update.policy) == (True, "exclusive")
        assert 0 < update.applied_index <= replica.state.applied_index
        snapshot = convert.decode_delta(update.table) if update.HasField("table") else await read_table(watch)
        assert snapshot.is_snapshot
        async with make_cart_host(replica, "h2"):
            delta = await read_table(watch)
            assert delta.from_version == snapshot.to_version
            assert [entry.name for entry in delta.hosts] == ["h2"]


def make_hello(address: str = "h:1", **changes: Any) -> host_pb2.HostMessage:
    description = host_pb2.HostDescription(address=address, actor_types=["Cart"], weight=100)
    usual = {"name": "h", "namespace": "n", "protocol_version": 2, "connection": 1, "policy": "exclusive"}
    return host_pb2.HostMessage(hello=host_pb2.Hello(**{**usual, **changes}, process="p", host=description))


async def test_replicas_preserve_unknown_host_fields(replica: Replica) -> None:
    """Fields that a newer host adds to its description must be stored in the log and returned unchanged."""
    unknown = b"\xfa\x7f\x03new"  # field 2047, three bytes
    newer = make_hello().hello
    newer.host.MergeFromString(unknown)
    async with open_channel(f"127.0.0.1:{replica.grpc_port}") as channel:
        stream = await open_stream(
            channel, f"{PLACEMENT}/Session", host_pb2.HostMessage(hello=newer).SerializeToString()
        )
        await stream.read()
    record = replica.state.host_namespaces["n"].members["h"].host
    assert convert.build_description(record) == newer.host
    assert record.carried == unknown


@pytest.mark.parametrize(
    ("messages", "text"),
    [
        ([b"\xff\xff"], "malformed message: 2 bytes are not a valid HostMessage"),
        (
            [host_pb2.HostMessage(deregistration=host_pb2.Deregistration(incarnation=1))],
            "must be a hello, not deregistration",
        ),
        ([make_hello(protocol_version=7)], "protocol_version 7"),
        ([make_hello(address="")], "'' is not host:port"),
        ([make_hello(address="unix:/run/socket")], "'unix:/run/socket' is not host:port"),
        ([make_hello(), make_hello(name="h2")], "host name changed from h to h2 on one stream"),
        ([make_hello(), make_hello(namespace="m")], "host namespace changed from n to m on one stream"),
    ],
)
async def test_invalid_hello_is_rejected(
    replica: Replica, messages: list[bytes | host_pb2.HostMessage], text: str
) -> None:
    encoded = [message if isinstance(message, bytes) else message.SerializeToString() for message in messages]
    async with open_channel(f"127.0.0.1:{replica.grpc_port}") as channel:
        status = await read_status(await open_stream(channel, f"{PLACEMENT}/Session", *encoded))
    assert status.code == Code.INVALID_ARGUMENT
    assert text in status.text


async def test_name_change_is_rejected_without_leader() -> None:
    renamed = host_pb2.HostMessage(hello=host_pb2.Hello(namespace="n", name="h2")).SerializeToString()
    call = SimpleNamespace(read=AsyncMock(return_value=renamed))

    async def never_attach(_: host_pb2.Hello, _to_host: HostSender) -> LeaderRoute:
        await asyncio.Event().wait()
        raise AssertionError

    runner = HostStream(cast("ServerCall", call), 1, LeaderContact(), ChangeNotifier(), directory=Mock())
    hello = host_pb2.Hello(namespace="n", name="h")
    status = await runner.serve(hello, check=lambda _: None, attach=never_attach, large_messages=asyncio.Lock())
    assert status == Status(Code.INVALID_ARGUMENT, "host name changed from h to h2 on one stream")
