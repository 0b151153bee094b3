"""Runs replicas in the test's process, and connects hosts, commands and scripted sidecars to them."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from attrs import asdict, define, evolve
from click.testing import CliRunner, Result

from callboard.cli.main import main
from callboard.consensus.etcd_engine.settings import EtcdSettings
from callboard.consensus.interface import EngineStatus, Peer, StateMachine
from callboard.consensus.memory import MemoryEngine, MemorySettings
from callboard.consensus.pysyncobj_engine.settings import PysyncobjSettings
from callboard.core.state.commands import CommitHostBatch
from callboard.core.state.slot_records import HandoffSettings, HostRecord
from callboard.host import Actor, CallSettings, Host, HostSettings
from callboard.server.dapr.generated import placement_pb2
from callboard.server.replica import Replica
from callboard.server.settings import HostServiceSettings, ServerSettings, SidecarSettings
from callboard.transport import OK, Channel, Status, StatusError, StreamCall
from callboard.transport.tls import CertificateReloader
from harness.cluster.certificates import CertificateAuthority, replica_identity
from harness.cluster.processes import DEADLINE_S, Condition, PortLease, open_channel, wait_until

LONG_TIMEOUTS = HandoffSettings(
    lease_ms=600_000, drain_ms=60_000, margin_ms=60_000, tick_ms=100, failure_timeout_ms=1_200_000
)
"""Timeouts so long that a slow machine never causes a lost lease or a removal."""
METHOD = "/dapr.proto.placement.v1.Placement/ReportDaprStatus"
ACKNOWLEDGEMENT = {"lock": placement_pb2.LOCK, "update": placement_pb2.UPDATE, "unlock": placement_pb2.UNLOCK}


def memory_settings(**sidecar_settings: Any) -> ServerSettings:
    """Return the settings of a single in-memory replica on ephemeral ports.

    Timeouts are long enough for a slow machine, unless `sidecar_settings` override them.
    """
    long_timeouts = {"round_timeout_ms": 600_000, "member_grace_ms": 600_000}
    return ServerSettings(
        replica_id="r1",
        port=0,
        healthz_port=0,
        metrics_enabled=False,
        metadata_enabled=True,
        keepalive_timeout_ms=60_000,
        sidecars=SidecarSettings(**long_timeouts | sidecar_settings),
        host_service=HostServiceSettings(hello_timeout_ms=60_000),
        engine=MemorySettings(),
        stop_grace_ms=1000,
    )


def disk_settings(directory: Path) -> ServerSettings:
    """Return the settings of a single durable replica."""
    engine = PysyncobjSettings(data_dir=directory, listen_port=0)
    return evolve(memory_settings(), engine=engine)


async def until(condition: Condition, what: str) -> None:
    """Wait for a condition. `what` describes it in the timeout error."""
    await wait_until(condition, what=what)


class DurableMemoryEngine(MemoryEngine):
    """A memory engine that claims to be durable, for clusters that never restart.

    Otherwise, a new leader would wait for the next second to use as its generation, and then for any leases from before
    a restart to expire.
    """

    def status(self) -> EngineStatus:
        return evolve(super().status(), durable=True)


class DurableMemorySettings(MemorySettings):
    def build(self, replica_id: str, state_machine: StateMachine, **_: Any) -> DurableMemoryEngine:
        return DurableMemoryEngine(state_machine, replica_id=replica_id)


@asynccontextmanager
async def run_replica(settings: ServerSettings | None = None) -> AsyncIterator[Replica]:
    """Start a replica, and yield it once it is the leader."""
    settings = settings or memory_settings()
    if isinstance(settings.engine, MemorySettings):
        settings = evolve(settings, engine=DurableMemorySettings(**asdict(settings.engine, recurse=False)))
    replica = Replica(settings)
    await replica.start()
    try:
        await until(replica.leads, "the replica starts its epoch")
        yield replica
    finally:
        await replica.stop()


@asynccontextmanager
async def run_replica_group(
    directory: Path, ca: CertificateAuthority, etcd: EtcdSettings | None = None, shared_name: str = "", **more: Any
) -> AsyncIterator[list[Replica]]:
    """Start three replicas with TLS, and yield them once one is the leader.

    They must discover each other's service addresses. `etcd` replaces the embedded engine. `shared_name` gives all
    replicas one SPIFFE id, as Sentry does. `more` overrides each replica's settings.
    """
    lease = PortLease(3)
    peers = tuple(Peer(f"r{number}", "127.0.0.1", port) for number, port in enumerate(lease.ports, 1))
    replicas = []
    for peer in peers:
        tls = ca.write(directory / peer.replica_id, shared_name or replica_identity(peer.replica_id), "127.0.0.1")
        data_dir = directory / peer.replica_id / "data"
        engine = PysyncobjSettings(peers=peers, data_dir=data_dir, listen_port=peer.port, tls=tls)
        settings = evolve(memory_settings(), replica_id=peer.replica_id, tls=tls, engine=engine)
        if etcd is not None:
            settings = evolve(settings, engine=evolve(etcd, data_dir=data_dir))
        replicas.append(Replica(evolve(settings, **more)))
    try:
        for replica in replicas:
            await replica.start()
        await until(lambda: any(replica.leads() for replica in replicas), "a replica leads")
        yield replicas
    finally:
        for replica in replicas:
            await replica.stop()
        lease.release()


def make_host(replica: Replica, name: str, *actors: type[Actor], **options: Any) -> Host:
    """Build a host that joins the replica over real sockets. `options` are passed to `Host`."""
    long_timeouts = HostSettings(
        leave_timeout_ms=120_000, linger_ms=50, stop_grace_ms=200, calls=CallSettings(timeout_ms=120_000)
    )
    cluster = f"127.0.0.1:{replica.grpc_port}"
    defaults = {"listen": "127.0.0.1:0", "cluster": cluster, "actors": actors, "name": name, "settings": long_timeouts}
    return Host(**{**defaults, **options})


async def join(replica: Replica, *names: str, namespace: str = "carts", zone: str = "a") -> None:
    """Add members to an existing host namespace, without running any host."""
    leader_epoch = await replica.wait_for_leader_epoch()
    hosts = tuple(
        HostRecord(name, f"{name}:7301", ("Cart", "Lamp"), process="p", labels=(("disk", "ssd"), ("zone", zone)))
        for name in names
    )
    for first in range(0, len(hosts), 200):  # log entries have a size limit
        result = await leader_epoch.proposer.propose(
            CommitHostBatch(leader_epoch.number, namespace, hosts[first : first + 200])
        )
        assert result.succeeded, result


async def callboard(replica: Replica, *arguments: str, stdin: bytes = b"") -> Result:
    """Run a `callboard` command against the replica, in a thread so that the replica keeps serving."""
    command = [*arguments, f"--address=127.0.0.1:{replica.grpc_port}", f"--timeout={DEADLINE_S}s"]
    return await asyncio.to_thread(lambda: CliRunner().invoke(main, command, input=stdin, catch_exceptions=False))


async def open_stream(channel: Channel, method: str, *messages: bytes) -> StreamCall:
    """Open a stream and send the given messages."""
    stream = channel.stream(method)
    for message in messages:
        await stream.write(message)
    return stream


async def read_status(stream: StreamCall) -> Status:
    """Discard a stream's remaining messages, and return its final status."""
    try:
        while await stream.read() is not None:
            pass
    except StatusError as error:
        return error.status
    return OK


@define
class ScriptedSidecar:
    """A sidecar that sends only the messages that the test asks for."""

    call: StreamCall

    async def send(self, host: placement_pb2.Host | bytes) -> None:
        """Send a message, or raw bytes in its place."""
        await self.call.write(host if isinstance(host, bytes) else host.SerializeToString())

    async def order(self) -> placement_pb2.PlacementOrder:
        """Return the next order. Fail if the stream ends first."""
        async with asyncio.timeout(DEADLINE_S):
            message = await self.call.read()
        assert message is not None, "the stream ended before the next order"
        return placement_pb2.PlacementOrder.FromString(message)

    async def acknowledge(self, order: placement_pb2.PlacementOrder, report: placement_pb2.Host) -> None:
        """Acknowledge an order like Dapr 1.17 and later, which omit the name and actor types."""
        operation = ACKNOWLEDGEMENT[order.operation]
        await self.send(
            placement_pb2.Host(id=report.id, namespace=report.namespace, operation=operation, version=order.version)
        )

    async def complete_round(self, report: placement_pb2.Host) -> placement_pb2.PlacementOrder:
        """Receive and acknowledge lock, update and unlock, and return the update."""
        orders = []
        for operation in ("lock", "update", "unlock"):
            order = await self.order()
            assert order.operation == operation, f"expected {operation}, got {order.operation}"
            await self.acknowledge(order, report)
            orders.append(order)
        assert len({order.version for order in orders}) == 1, f"the orders of one round differ in version: {orders}"
        return orders[1]

    async def read_status(self) -> tuple[str, str]:
        """Discard the remaining orders, and return the stream's final status code and text."""
        async with asyncio.timeout(DEADLINE_S):
            status = await read_status(self.call)
        return status.code, status.text


@asynccontextmanager
async def connect_sidecar(
    port: int, report: placement_pb2.Host | None = None, certificates: CertificateReloader | None = None
) -> AsyncIterator[ScriptedSidecar]:
    """Open a sidecar stream, and send `report` if one is given."""
    async with open_channel(f"127.0.0.1:{port}", certificates) as channel:
        sidecar = ScriptedSidecar(channel.stream(METHOD))
        if report is not None:
            with suppress(StatusError):  # `read_status` returns the error
                await sidecar.send(report)
        yield sidecar


def make_report(name: str = "10.0.0.1:50002", *types: str, **fields: Any) -> placement_pb2.Host:
    """Build an initial report in the format of Dapr 1.17 and later."""
    defaults: dict[str, Any] = {
        "id": "shop",
        "namespace": "default",
        "operation": placement_pb2.REPORT,
        "api_level": 20,
    }
    return placement_pb2.Host(name=name, entities=types, **(defaults | fields))
