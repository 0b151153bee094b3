"""Sweeps of the gRPC transport, the etcd client and both consensus engines. See sweep.py."""

import asyncio
from collections.abc import Iterator
from contextlib import AsyncExitStack, aclosing, closing
from itertools import count, product
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from callboard.consensus.etcd_engine.client import EtcdClient
from callboard.consensus.etcd_engine.errors import EtcdRejected, EtcdUnreachable
from callboard.consensus.interface import NotApplied, ProposalError, ReadFailed
from callboard.transport import OK, ServerCall, Service, Status, StatusError, grpc_client
from callboard.transport.identity import HostIdentity
from callboard.transport.tls import CertificateReloader
from harness.cluster.certificates import CertificateAuthority, replica_identity
from harness.cluster.etcd import EtcdCluster
from harness.seeded_bugs import BUGS, inject_bug
from tests.properties.races.sweep import LONG_MS, Adapter, Disruption, TcpAdapter, sweep
from tests.support.consensus.conformance import Cluster, wait_for_agreement
from tests.support.consensus.engine_cluster import EngineCluster
from tests.support.consensus.etcd_replicas import EtcdReplicas
from tests.support.transports import run_server

each_disruption = pytest.mark.parametrize("disruption", Disruption)


async def echo(request: bytes, _peer: object) -> bytes:
    return request


async def echo_stream(call: ServerCall) -> Status:
    while (message := await call.read()) is not None:
        await call.write(message)
    return OK


class GrpcAdapter(TcpAdapter):
    """A channel that has not connected yet, so its callers share the dial."""

    operations = ("unary", "stream")
    errors = (StatusError, TimeoutError)

    def __init__(self, tls_directory: Path | None) -> None:
        self.server_tls = self.client_tls = None
        if tls_directory is not None:
            authority = CertificateAuthority()
            self.server_tls = CertificateReloader(authority.write(tls_directory / "server", replica_identity("r1")))
            self.client_tls = CertificateReloader(authority.write(tls_directory / "client", HostIdentity("shop", "a")))

    async def open(self, stack: AsyncExitStack) -> None:
        stack.enter_context(pytest.MonkeyPatch.context()).setattr(grpc_client, "CONNECT_MS", LONG_MS)
        service = Service("S", {"Echo": echo}, streams={"Stream": echo_stream}, callers=(HostIdentity,))
        server = await stack.enter_async_context(run_server(service, certificates=self.server_tls))
        address = await self.start_proxy(stack, server.port)
        self.channel = grpc_client.GrpcChannel(address, message_bytes=1000, certificates=self.client_tls)

    async def close(self) -> None:
        await self.channel.close()

    async def unary(self, timeout_ms: int) -> None:
        assert await self.channel.unary("/S/Echo", b"ping", timeout_ms=timeout_ms) == b"ping"

    async def stream(self, timeout_ms: int) -> None:
        with closing(self.channel.stream("/S/Stream")) as call:
            async with asyncio.timeout(timeout_ms / 1000):
                await call.write(b"ping")
                await call.end_writing()
                assert await call.read() == b"ping"
                assert await call.read() is None


@pytest.mark.slow
@each_disruption
@pytest.mark.parametrize("tls", [False, True])
async def test_grpc_transport_recovers_from_a_disruption_at_any_await(
    disruption: Disruption, tls: bool, tmp_path: Path
) -> None:
    await sweep(GrpcAdapter(tmp_path if tls else None), disruption)


@pytest.mark.catches("shared_dial_is_not_shielded")
async def test_timeout_that_cancels_a_shared_dial_is_detected(tmp_path: Path) -> None:
    with (
        inject_bug(BUGS["shared_dial_is_not_shielded"]),
        pytest.raises(AssertionError, match="without being cancelled"),
    ):
        await sweep(GrpcAdapter(tmp_path), Disruption.TIMEOUT)


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    with EtcdCluster(tmp_path_factory.mktemp("etcd"), 1) as cluster:
        yield cluster


class EtcdClientAdapter(TcpAdapter):
    """A client that has not logged in yet, so its callers share the login."""

    operations = ("read", "keep_alive", "watch")
    errors = (EtcdRejected, EtcdUnreachable)

    def __init__(self, etcd: EtcdCluster) -> None:
        self.etcd = etcd

    async def open(self, stack: AsyncExitStack) -> None:
        address = await self.start_proxy(stack, self.etcd.members[0].port)
        self.client = EtcdClient([address], user="user", password="password", attempt_timeout_ms=LONG_MS)
        await self.client.open()

    async def close(self) -> None:
        await self.client.close()

    async def read(self, timeout_ms: int) -> None:
        assert not (await self.client.range(b"missing", timeout_ms=timeout_ms)).kvs

    async def keep_alive(self, timeout_ms: int) -> None:
        assert await self.client.keep_alive(1, timeout_ms=timeout_ms) == 0

    async def watch(self, _timeout_ms: int) -> None:
        async with aclosing(self.client.watch(b"a", b"b", 0, deletions=True)) as replies:
            assert (await anext(replies)).created


class EngineAdapter(Adapter):
    """The replicas of one consensus engine."""

    operations = ("propose", "read_at_leader", "read_at_follower")
    errors = (ProposalError, ReadFailed)
    cluster: Cluster
    numbers = count()

    async def find_roles(self) -> None:
        self.leader_id = await self.cluster.leader()
        self.follower_id = next(name for name in self.cluster.engines if name != self.leader_id)
        self.acknowledged: set[tuple[int, bytes]] = set()
        self.rejected: set[bytes] = set()

    async def close(self) -> None:
        await asyncio.gather(*(self.cluster.engines[name].stop() for name in (self.leader_id, self.follower_id)))

    async def propose(self, timeout_ms: int) -> None:
        name = next((name for name, each in self.cluster.engines.items() if each.leadership().is_local), self.leader_id)
        command = b"%d" % next(self.numbers)
        try:
            applied = await self.cluster.engines[name].propose(command, timeout_ms=timeout_ms)
        except NotApplied:
            self.rejected.add(command)
            raise
        assert (applied.index, command) in self.cluster.state_machines[name].entries
        self.acknowledged.add((applied.index, command))

    async def read(self, name: str, timeout_ms: int) -> None:
        acknowledged, state = set(self.acknowledged), self.cluster.state_machines[name]
        index = await self.cluster.engines[name].read_barrier(timeout_ms=timeout_ms)
        assert acknowledged <= {each for each in state.entries if each[0] <= index}, "a read misses a command"
        assert self.rejected.isdisjoint(state.commands), "a rejected command was applied"
        assert len(set(state.commands)) == len(state.commands), "a command was applied twice"

    async def read_at_leader(self, timeout_ms: int) -> None:
        await self.read(self.leader_id, timeout_ms)

    async def read_at_follower(self, timeout_ms: int) -> None:
        await self.read(self.follower_id, timeout_ms)


class EtcdEngineAdapter(EngineAdapter, TcpAdapter):
    isolated = ()  # on a busy machine the leader can lose its lease at any time

    def __init__(self, etcd: EtcdCluster) -> None:
        self.etcd = etcd

    async def open(self, stack: AsyncExitStack) -> None:
        replicas = EtcdReplicas(["a", "b"], self.etcd, Path(stack.enter_context(TemporaryDirectory())))
        self.cluster = await stack.enter_async_context(replicas)
        self.proxies = [link for links in replicas.links.values() for link in links]
        await self.find_roles()


@pytest.mark.slow
@pytest.mark.process
@each_disruption
@pytest.mark.parametrize("adapter", [EtcdClientAdapter, EtcdEngineAdapter])
async def test_etcd_adapters_recover_from_a_disruption_at_any_await(
    adapter: type[EtcdClientAdapter | EtcdEngineAdapter], disruption: Disruption, etcd: EtcdCluster
) -> None:
    await sweep(adapter(etcd), disruption)


class RaftAdapter(EngineAdapter):
    cluster: EngineCluster

    async def open(self, stack: AsyncExitStack) -> None:
        self.cluster = await stack.enter_async_context(EngineCluster())
        await self.find_roles()
        self.peers = [name for name in self.cluster.replica_ids if name != self.leader_id]

    def stall(self) -> None:
        for peer in self.peers:
            self.cluster.links.cut(self.leader_id, peer)

    def resume(self) -> None:
        self.cluster.links.heal_all()

    def disconnect(self) -> None:
        for peer in self.peers:
            self.cluster.tcp.reset(self.leader_id, peer)


@pytest.mark.slow
@pytest.mark.virtual_time
@each_disruption
async def test_raft_engine_recovers_from_a_disruption_at_any_await(disruption: Disruption) -> None:
    await sweep(RaftAdapter(), disruption)


@pytest.mark.slow
@pytest.mark.virtual_time
@each_disruption
async def test_replicas_reconnect_after_an_interrupted_handshake(disruption: Disruption) -> None:
    """Replicas must end up with one stable connection per pair, whichever handshake message is interrupted."""
    async with EngineCluster(handshake_ms=1000, silence_ms=1000, reconnect_ms=100) as cluster:
        await cluster.leader()
        # Replicas dial in background tasks, so this sweep counts messages instead of awaits. r2 dials r1.
        for messages, direction in product(range(5), (("r1", "r2"), ("r2", "r1"))):
            cluster.tcp.reset("r1", "r2")
            cluster.links.cut_after(messages, *direction)
            await asyncio.sleep(0.3)
            if disruption is Disruption.TIMEOUT:
                stalled = [end for end in cluster.tcp.ends if end.nodes == ("r2", "r1")]
                await asyncio.sleep(3)
                assert all(end.is_closing() for end in stalled), "a stalled connection has no timeout"
            elif disruption is Disruption.DISCONNECT:
                cluster.tcp.reset("r1", "r2")
            else:
                name = "r2" if disruption is Disruption.CANCEL else "r1"
                opened = [end for end in cluster.tcp.ends if end.nodes[0] == name and end._protocol]
                await cluster.engines[name].stop()
                assert all(end.is_closing() for end in opened), "a stopped replica keeps a connection"
                cluster.kill_replica(name)
            await cluster.heal()
            await cluster.start_all()
            await asyncio.sleep(2)
            link = set(cluster.tcp.ends)
            assert len(link) == 6, "each pair of replicas needs exactly one connection"
            await asyncio.sleep(2)
            await cluster.append(b"again")
            await wait_for_agreement(cluster)
            assert set(cluster.tcp.ends) == link, "a leftover timer closed a healthy connection"
